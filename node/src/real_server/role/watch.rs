//! Detects and repairs outside changes to the server role. Network managers remove addresses when
//! they restart, and `sysctl --system` resets settings. Clients would then get no reply although
//! the health checks still pass.

use std::time::Duration;

use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use tokio::net::UnixDatagram;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::warn;

use super::host::{HostNetwork, set_up};
use super::{LOOPBACK, Method, ServerRole, ServerRoleError, sysctl, tunnel};
use crate::host::changes::subscribe;

/// Polling interval, needed because the kernel sends no notification for most sysctls.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// Delay after a notification. A network manager often removes several addresses, and may restore
/// them.
const SETTLE: Duration = Duration::from_millis(200);

/// The maximum number of netlink notifications discarded in one pass. Any left over trigger another
/// check.
const NOTIFICATIONS_MAX: usize = 16_384;

const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    // A change of `rp_filter`, which can make the host drop every tunnel packet.
    MulticastGroup::Ipv4Netconf,
];

/// An external change that the owner of the role must repair, because the repair writes the journal
/// and must not be cancelled.
#[derive(Debug, Eq, PartialEq)]
pub enum Drift {
    /// Calls for [`ServerRole::repair_sysctls`].
    Sysctls,
    /// The named item can only be restored by restarting the role.
    NeedsRestart(String),
}

/// Says when the next check is due. It outlives [`watch`], which every message from an ATM cancels.
#[derive(Debug)]
pub(super) struct Schedule {
    changes: Option<UnixDatagram>,
    due: Mutex<Instant>,
}

impl Schedule {
    pub(super) fn new() -> Self {
        let groups = GROUPS.map(|group| 1 << (group as u32 - 1));
        Self {
            // If subscribing fails, fall back to polling.
            changes: subscribe(None, groups.into_iter().sum()).ok(),
            due: Mutex::new(Instant::now()),
        }
    }

    /// Brings the next check forward after a change, and returns its time.
    pub(super) fn note_change(&self) -> Instant {
        let mut due = self.due.lock();
        *due = (Instant::now() + SETTLE).min(*due);
        *due
    }

    /// Waits until a check is due. Cancel-safe.
    async fn wait(&self) {
        let (due, changes) = (*self.due.lock(), self.changes.as_ref());
        if timeout_at(due, changed(changes)).await.is_ok() {
            sleep_until(self.note_change()).await;
        }
        discard(changes);
    }
}

/// Watches the server setup and restores anything that goes missing. Returns the first change
/// that it cannot repair itself.
pub(super) async fn watch(role: &ServerRole) -> Drift {
    if role.plan.method == Method::Nat {
        // The role makes no changes for NAT.
        return std::future::pending().await;
    }
    let mut failing = false;
    loop {
        role.schedule.wait().await;
        match repair(role).await {
            Ok(None) => failing = false,
            Ok(Some(drift)) => return drift,
            Err(error) if !failing => {
                warn!(%error, "cannot repair the server setup");
                failing = true;
            }
            Err(_) => {}
        }
        *role.schedule.due.lock() = Instant::now() + POLL_EVERY;
    }
}

async fn changed(changes: Option<&UnixDatagram>) {
    match changes {
        // Socket errors surface at the next read.
        Some(changes) => drop(changes.readable().await),
        None => std::future::pending().await,
    }
}

fn discard(changes: Option<&UnixDatagram>) {
    for _ in 0..NOTIFICATIONS_MAX {
        if changes.is_none_or(|changes| changes.try_recv(&mut [0]).is_err()) {
            return;
        }
    }
}

/// Checks the server setup once and restores anything missing, up to the first [`Drift`].
async fn repair(role: &ServerRole) -> Result<Option<Drift>, ServerRoleError> {
    let restart = |item| Ok(Some(Drift::NeedsRestart(item)));
    let host = HostNetwork::read(&role.plan.interface).await?;
    host.filter_arp(&role.tables.arp, &role.plan.vips).await;
    if role.journal.table && host.mss(&role.plan).is_err() {
        // Request a restart of the role. The restart will fail, and its error is reported to the
        // ATMs.
        return restart(format!("the MTU of {}", role.plan.interface));
    }
    // Restart the role if the tunnel's local address has changed, because a kernel tunnel is bound
    // to one address. This happens if the address is assigned late during boot.
    if role.plan.method == Method::Tunnel
        && role.local != Some(role.plan.address)
        && let Some(local) = host.local(role.plan.address)
        && role.local != Some(local)
    {
        return restart(format!("the tunnel's address, which is now {local}"));
    }
    for device in role.tunnel.names() {
        let Some(link) = host.link(device) else {
            return restart(format!("the tunnel device {device}"));
        };
        let is_ready = link.up
            && link.mtu == host.tunnel_mtu(&role.plan)
            && tunnel::addresses(&role.plan).all(|address| host.has_address(link, address));
        if !is_ready || !sysctl::is_tunnel_ready(device) {
            warn!(device, "tunnel device was changed externally: restoring it");
            tunnel::prepare(&[device], &role.plan, &host)?;
            set_up(device)?;
        }
    }
    if !sysctl::plan(&role.plan, &role.journal.addresses)?.is_empty() {
        return Ok(Some(Drift::Sysctls));
    }
    if !host.loopback.up {
        warn!("loopback interface was set down externally: restoring it");
        set_up(LOOPBACK)?;
    }
    for vip in host.missing(&role.plan.local_vips())? {
        if !role.journal.addresses.contains(&vip) {
            return restart(format!(
                "the VIP {vip}, which was there before this server started"
            ));
        }
        warn!(%vip, "VIP was removed externally: restoring it");
        host.add_vip(vip).await?;
    }
    if role.journal.table {
        // Reinstall the rules, because their MSS depends on the interface's MTU. Nothing is written
        // if they are unchanged.
        host.install_rules(&role.tables.tunnel, &role.plan, role.tunnel.in_kernel())
            .await?;
    }
    Ok(None)
}
