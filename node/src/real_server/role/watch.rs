//! Detects and repairs outside changes to the server role. Network managers remove addresses when
//! they restart, and `sysctl --system` resets settings. Clients would then get no reply although
//! the health checks still pass.

use std::time::Duration;

use rtnetlink::MulticastGroup;
use tokio::time::Instant;
use tracing::warn;

use super::host::{HostNetwork, set_up};
use super::{LOOPBACK, Method, ServerRole, ServerRoleError, sysctl, tunnel};
use crate::host::changes::Schedule;

/// Polling interval, needed because the kernel sends no notification for most sysctls.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// Delay after a notification. A network manager often removes several addresses, and may restore
/// them.
const SETTLE: Duration = Duration::from_millis(200);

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
    /// The named item can only be restored by a new [`start`](super::start).
    NeedsRestart(String),
}

/// Returns the schedule of the checks, the first of which is due at once. It outlives [`watch`],
/// which every message from an ATM cancels.
pub(super) fn schedule() -> Schedule {
    let schedule = Schedule::default();
    let _polled_anyway = schedule.subscribe(&GROUPS);
    schedule.finish(Instant::now(), SETTLE, Some(Duration::ZERO));
    schedule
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
        role.schedule.take();
        let begun = Instant::now();
        match repair(role).await {
            Ok(None) => failing = false,
            Ok(Some(drift)) => return drift,
            Err(error) if !failing => {
                warn!(%error, "cannot repair the server setup");
                failing = true;
            }
            Err(_) => {}
        }
        role.schedule.finish(begun, SETTLE, Some(POLL_EVERY));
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
        let kernel = role.tunnel.in_kernel();
        role.tables
            .tunnel
            .install(&role.plan, &host, kernel)
            .await?;
    }
    Ok(None)
}
