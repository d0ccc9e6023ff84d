//! Plans, applies and restores the sysctls under `/proc/sys/net/ipv4/conf` that a server needs.
//!
//! IPv6 needs no equivalents. Linux answers neighbour solicitations only for addresses of the
//! receiving interface, never uses a VIP on `lo` as their source, and has no IPv6 reverse path
//! filter. Only the tunnel device gets IPv6 settings, and they disappear with it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use model::server::{
    ARP_ANNOUNCE, ARP_IGNORE, ARP_IGNORE_HOST_SCOPE, ARP_IGNORE_SILENT, TUNNEL_IPV6,
};
use serde::{Deserialize, Serialize};

use super::{LOOPBACK, Method, Plan, ServerRoleError, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4};

/// A change to one sysctl.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Setting {
    /// An interface name, `all` or `default`.
    pub(super) interface: String,
    pub(super) key: SysctlKey,
    pub(super) before: i32,
    pub(super) after: i32,
}

/// The sysctls that the role may change (see the kernel's `ip-sysctl.rst`). The effective value is
/// the larger of the interface's value and the value for `all`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SysctlKey {
    /// When set to 1, the host only answers ARP requests for addresses of the receiving interface.
    /// When set to 3, it answers for all addresses but those with host scope.
    ArpIgnore,
    /// When set to 2, the host's ARP requests use the best local address for the target, and never
    /// a VIP on `lo`.
    ArpAnnounce,
    /// The reverse path filter. It would drop tunnel packets, because the route to the client uses
    /// another interface.
    RpFilter,
    /// Accepts packets with a local source address. The active ATM may schedule a server's own
    /// connection back to that server.
    AcceptLocal,
    /// Makes ARP treat host scope as link scope. kube-proxy sets it, and the role only reads it.
    RouteLocalnet,
}

impl SysctlKey {
    fn file_name(self) -> &'static str {
        match self {
            Self::ArpIgnore => "arp_ignore",
            Self::ArpAnnounce => "arp_announce",
            Self::RpFilter => "rp_filter",
            Self::AcceptLocal => "accept_local",
            Self::RouteLocalnet => "route_localnet",
        }
    }
}

impl Setting {
    /// Returns whether `interface` is a valid interface name, so that the path stays under `conf`.
    pub(super) fn is_sound(&self) -> bool {
        // IFNAMSIZ minus the terminating zero. `default` and `all` also fit.
        const NAME_MAX: usize = 15;
        let name = self.interface.as_str();
        !name.is_empty()
            && name.len() <= NAME_MAX
            && name != "."
            && name != ".."
            && !name.contains(['/', '\0'])
    }

    /// Returns whether a role with this plan may have made the change.
    pub(super) fn is_needed_by(&self, plan: &Plan) -> bool {
        let is_of_plan = self.interface == plan.interface;
        match self.key {
            SysctlKey::ArpIgnore | SysctlKey::ArpAnnounce => is_of_plan || self.interface == "all",
            SysctlKey::AcceptLocal => is_of_plan && plan.method == Method::Direct,
            SysctlKey::RpFilter => plan.method == Method::Tunnel,
            SysctlKey::RouteLocalnet => false,
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        path(&self.interface, self.key)
    }
}

/// Returns the sysctl changes that `plan` needs, in an order that is safe to apply. `added` lists
/// the VIPs that the role itself adds to `lo`.
pub(super) fn plan(plan: &Plan, added: &[IpAddr]) -> Result<Vec<Setting>, ServerRoleError> {
    let (interface, method) = (plan.interface.as_str(), plan.method);
    let mut settings = Vec::new();
    if method == Method::Nat {
        return Ok(settings);
    }
    let (mut vips, is_added) = (plan.local_vips().into_iter(), BTreeSet::from_iter(added));
    let by_scope = vips.all(|vip| vip.is_ipv6() || is_added.contains(&vip))
        && read("all", SysctlKey::RouteLocalnet)? == 0
        && read(LOOPBACK, SysctlKey::RouteLocalnet)? == 0
        && can_hide_by_scope(&read_all(SysctlKey::ArpIgnore)?);
    for name in ["all", interface] {
        for key in [SysctlKey::ArpIgnore, SysctlKey::ArpAnnounce] {
            settings.extend(raised(name, key, read(name, key)?, by_scope));
        }
    }
    if method == Method::Direct {
        let key = SysctlKey::AcceptLocal;
        settings.extend(raised(interface, key, read(interface, key)?, by_scope));
    }
    if method == Method::Tunnel {
        settings.extend(open_reverse_path(read_all(SysctlKey::RpFilter)?));
    }
    Ok(settings)
}

/// Returns the value of `key` for every interface, `all` and `default`.
fn read_all(key: SysctlKey) -> Result<Vec<(String, i32)>, ServerRoleError> {
    let directory = Path::new("/proc/sys/net/ipv4/conf");
    let failed = |source| ServerRoleError::Sysctl {
        path: directory.to_path_buf(),
        source,
    };
    let mut values = Vec::new();
    for entry in directory.read_dir().map_err(failed)? {
        // Skip interface names that are not UTF-8, because the journal cannot store them.
        if let Ok(name) = entry.map_err(failed)?.file_name().into_string()
            // The interface may have been removed after the directory was read.
            && let Some(value) = unless_missing(read(&name, key))?
        {
            values.push((name, value));
        }
    }
    Ok(values)
}

/// Returns whether it is safe to set `arp_ignore` to 3 on `all`. The kernel uses the larger value,
/// so 3 would override a stricter setting of 1 or 2 on an interface.
fn can_hide_by_scope(values: &[(String, i32)]) -> bool {
    let is_set = |(name, value): &(String, i32)| name == "all" && *value == ARP_IGNORE_HOST_SCOPE;
    values.iter().any(is_set) || !values.iter().any(|(_, value)| matches!(value, 1 | 2))
}

/// Returns the change that a server needs for `key`, or `None` if the value `before` is sufficient.
/// If `by_scope` is true, only host-scope addresses such as the VIPs are hidden from ARP.
fn raised(interface: &str, key: SysctlKey, before: i32, by_scope: bool) -> Option<Setting> {
    let after = match key {
        SysctlKey::ArpIgnore if ARP_IGNORE_SILENT.contains(&before) => return None,
        SysctlKey::ArpIgnore if by_scope && before == ARP_IGNORE_HOST_SCOPE => return None,
        SysctlKey::ArpIgnore if by_scope => ARP_IGNORE_HOST_SCOPE,
        SysctlKey::ArpIgnore => ARP_IGNORE,
        SysctlKey::ArpAnnounce if before >= ARP_ANNOUNCE => return None,
        SysctlKey::ArpAnnounce => ARP_ANNOUNCE,
        SysctlKey::AcceptLocal if before != 0 => return None,
        SysctlKey::AcceptLocal => 1,
        SysctlKey::RpFilter | SysctlKey::RouteLocalnet => return None,
    };
    Some(Setting {
        interface: interface.to_owned(),
        key,
        before,
        after,
    })
}

/// Moves the reverse path filter from `all` to the individual interfaces and to `default`, so that
/// the tunnel device can turn it off. `all` is changed last, so no interface is ever left
/// unfiltered.
fn open_reverse_path(mut values: Vec<(String, i32)>) -> Vec<Setting> {
    values.sort();
    let all = values.iter().find(|(name, _)| name == "all");
    let everywhere = all.map_or(0, |(_, value)| *value);
    if everywhere == 0 {
        return Vec::new();
    }
    let key = SysctlKey::RpFilter;
    let unfiltered = ["all", TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4];
    let mut settings: Vec<Setting> = values
        .into_iter()
        .filter(|(name, value)| !unfiltered.contains(&name.as_str()) && *value < everywhere)
        .map(|(interface, before)| Setting {
            interface,
            key,
            before,
            after: everywhere,
        })
        .collect();
    settings.push(Setting {
        interface: "all".to_owned(),
        key,
        before: everywhere,
        after: 0,
    });
    settings
}

/// Turns off the reverse path filter on the tunnel device and lets it accept local source
/// addresses. If `ipv6` is true, the device accepts IPv6 packets but gets no address. Otherwise
/// IPv6 is disabled on the device.
pub(super) fn prepare_tunnel(device: &str, ipv6: bool) -> Result<(), ServerRoleError> {
    write_path(&path(device, SysctlKey::RpFilter), 0)?;
    write_path(&path(device, SysctlKey::AcceptLocal), 1)?;
    let set = |key: &str, value| {
        let path = Path::new("/proc/sys/net/ipv6/conf").join(device).join(key);
        write_path(&path, value)
    };
    if ipv6 {
        return TUNNEL_IPV6
            .into_iter()
            .try_for_each(|(key, value)| set(key, value));
    }
    // A kernel without IPv6 has nothing to switch off.
    unless_missing(set("disable_ipv6", 1)).map(drop)
}

/// Returns whether IPv6 is available and enabled on `interface`.
pub(super) fn has_ipv6(interface: &str) -> bool {
    let path = Path::new("/proc/sys/net/ipv6/conf")
        .join(interface)
        .join("disable_ipv6");
    std::fs::read_to_string(path).is_ok_and(|value| value.trim() == "0")
}

/// Returns whether the tunnel device's sysctls let it accept packets from any client.
pub(super) fn is_tunnel_ready(device: &str) -> bool {
    let is = |key, wanted| read(device, key).is_ok_and(|value| value == wanted);
    is(SysctlKey::RpFilter, 0) && is(SysctlKey::AcceptLocal, 1)
}

/// Appends `setting` to the `journal`, which is undone in reverse. Drops the earlier changes of the
/// same sysctl if another program has overridden them.
pub(super) fn record(journal: &mut Vec<Setting>, setting: &Setting) {
    let is_same = |it: &Setting| it.interface == setting.interface && it.key == setting.key;
    let latest = journal.iter().rfind(|it| is_same(it));
    if latest.is_some_and(|it| it.after != setting.before) {
        journal.retain(|it| !is_same(it));
    }
    journal.push(setting.clone());
}

/// Writes the new value of `setting`.
pub(super) fn apply(setting: &Setting) -> Result<(), ServerRoleError> {
    write_path(&setting.path(), setting.after)
}

/// Restores the sysctl's original value, unless it no longer has the value that the role set.
/// Returns true if it was restored.
pub(super) fn restore(setting: &Setting) -> Result<bool, ServerRoleError> {
    // The change may never have been applied, another program may have overridden it, or the
    // interface may have been removed.
    if unless_missing(read(&setting.interface, setting.key))? != Some(setting.after) {
        return Ok(false);
    }
    write_path(&setting.path(), setting.before).map(|()| true)
}

/// Turns the error for a sysctl that does not exist into `None`.
fn unless_missing<T>(result: Result<T, ServerRoleError>) -> Result<Option<T>, ServerRoleError> {
    match result {
        Err(ServerRoleError::Sysctl { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn path(interface: &str, key: SysctlKey) -> PathBuf {
    Path::new("/proc/sys/net/ipv4/conf")
        .join(interface)
        .join(key.file_name())
}

fn read(interface: &str, key: SysctlKey) -> Result<i32, ServerRoleError> {
    let path = path(interface, key);
    let value = std::fs::read_to_string(&path).and_then(|text| {
        text.trim()
            .parse()
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    });
    value.map_err(|source| ServerRoleError::Sysctl { path, source })
}

fn write_path(path: &Path, value: i32) -> Result<(), ServerRoleError> {
    std::fs::write(path, format!("{value}\n")).map_err(|source| ServerRoleError::Sysctl {
        path: path.to_path_buf(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, i32)]) -> Vec<(String, i32)> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), *value))
            .collect()
    }

    #[test]
    fn arp_settings_are_raised_only_where_they_would_speak_for_a_vip() {
        let after = |key, before| raised("all", key, before, false).map(|setting| setting.after);
        for (before, expected) in [(0, Some(1)), (1, None), (2, None), (3, Some(1)), (8, None)] {
            assert_eq!(
                after(SysctlKey::ArpIgnore, before),
                expected,
                "arp_ignore {before}"
            );
        }
        for (before, expected) in [(0, Some(2)), (1, Some(2)), (2, None)] {
            assert_eq!(
                after(SysctlKey::ArpAnnounce, before),
                expected,
                "arp_announce {before}"
            );
        }
    }

    #[test]
    fn hiding_by_scope_never_overrides_a_stricter_interface() {
        for (all, eth1, expected) in [
            (0, 0, true),
            (0, 8, true),
            (0, 1, false),
            (2, 0, false),
            (3, 1, true),
        ] {
            let found = can_hide_by_scope(&values(&[("all", all), ("eth1", eth1)]));
            assert_eq!(found, expected, "all {all}, eth1 {eth1}");
        }
    }

    #[test]
    fn a_filter_on_all_moves_to_each_interface_and_all_is_last() {
        let found = open_reverse_path(values(&[
            ("lo", 0),
            ("all", 1),
            ("eth0", 2),
            ("default", 0),
            ("eth1", 1),
            (TUNNEL_DEVICE, 0),
            (TUNNEL_DEVICE_6IN4, 0),
        ]));
        let changes: Vec<_> = found
            .iter()
            .map(|s| (s.interface.as_str(), s.before, s.after))
            .collect();
        assert_eq!(changes, [("default", 0, 1), ("lo", 0, 1), ("all", 1, 0)]);
        let effective = |name: &str, own: i32| {
            let own = changes
                .iter()
                .find(|(changed, ..)| *changed == name)
                .map_or(own, |(.., after)| *after);
            own.max(0)
        };
        assert_eq!(
            (
                effective("eth0", 2),
                effective("eth1", 1),
                effective("lo", 0)
            ),
            (2, 1, 1)
        );
    }

    #[test]
    fn repeated_repairs_do_not_grow_the_journal() {
        let mut journal = Vec::new();
        for (all, eth0) in [(1, 0), (1, 0), (2, 1), (2, 2)] {
            for setting in open_reverse_path(values(&[("all", all), ("eth0", eth0)])) {
                record(&mut journal, &setting);
            }
        }
        let changes = Vec::from_iter(journal.iter().map(|it| (&*it.interface, it.before)));
        assert_eq!(changes, [("eth0", 0), ("eth0", 1), ("all", 2)]);
    }

    #[test]
    fn without_a_filter_on_all_nothing_changes() {
        assert_eq!(open_reverse_path(values(&[("all", 0), ("eth0", 1)])), []);
    }
}
