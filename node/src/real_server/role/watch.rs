//! Whether this host still is what the role made of it. Network managers take addresses away when
//! they restart, and `sysctl --system` writes every setting anew: clients would get no answer, and
//! every check would pass.

use std::time::Duration;

use dataplane::network;
use rtnetlink::MulticastGroup;
use tokio::net::UnixDatagram;
use tracing::warn;

use super::error::refused;
use super::host::Host;
use super::{LOOPBACK, Method, ServerRole, ServerRoleError, sysctl, tunnel};
use crate::host::changes::subscribe;

/// The kernel does not report changed settings.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Whoever takes addresses away takes several, and may put them back.
const SETTLE: Duration = Duration::from_millis(200);

/// Reports that are thrown away at once; more lead to another look.
const REPORTS_MAX: usize = 16_384;

const GROUPS: [MulticastGroup; 3] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
];

/// Repairs the role whenever something of it is missing. Returns what cannot be repaired.
pub(super) async fn watch(role: &ServerRole) -> String {
    if role.plan.method == Method::Nat {
        // It has changed nothing.
        return std::future::pending().await;
    }
    let groups = GROUPS.map(|group| 1 << (group as u32 - 1));
    // Without reports it looks every few seconds.
    let changes = subscribe(None, groups.into_iter().sum()).ok();
    let mut failing = false;
    loop {
        let looked = repair(role).await;
        match &looked {
            Ok(None) => {}
            Ok(Some(gone)) => return gone.clone(),
            Err(error) if !failing => {
                warn!(%error, "this server cannot restore what was changed on it")
            }
            Err(_) => {}
        }
        failing = looked.is_err();
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = changed(changes.as_ref()) => tokio::time::sleep(SETTLE).await,
        }
        discard(changes.as_ref());
    }
}

async fn changed(changes: Option<&UnixDatagram>) {
    match changes {
        // An error of the socket shows when it is read.
        Some(changes) => drop(changes.readable().await),
        None => std::future::pending().await,
    }
}

fn discard(changes: Option<&UnixDatagram>) {
    for _ in 0..REPORTS_MAX {
        if changes.is_none_or(|changes| changes.try_recv(&mut [0]).is_err()) {
            return;
        }
    }
}

/// Looks once, and puts back what is missing. Returns what cannot be put back.
async fn repair(role: &ServerRole) -> Result<Option<String>, ServerRoleError> {
    let host = Host::read(&role.plan.interface).await?;
    for device in role.tunnel.names() {
        let Some(link) = host.link(device) else {
            return Ok(Some(format!("the tunnel device {device}")));
        };
        let is_ready = link.up && link.mtu == host.tunnel_mtu(&role.plan);
        if !is_ready || !sysctl::is_tunnel_ready(device) {
            warn!(device, "somebody changed the tunnel: restoring it");
            tunnel::prepare(&[device], &role.plan, &host)?;
            network::set_up(device).map_err(refused(format!("set the link {device} up")))?;
        }
    }
    // Each is put back and planned anew: what somebody else has set may have to go to every
    // interface.
    if let Some(setting) = sysctl::plan(&role.plan.interface, role.plan.method)?.first() {
        return Ok(Some(format!("the setting {}", setting.path().display())));
    }
    if !host.loopback.up {
        warn!("somebody set {LOOPBACK} down: setting it up");
        network::set_up(LOOPBACK).map_err(refused(format!("set the link {LOOPBACK} up")))?;
    }
    for vip in host.missing(&role.plan.vips)? {
        if !role.journal.addresses.contains(&vip) {
            return Ok(Some(format!(
                "the VIP {vip}, which was there before this server started"
            )));
        }
        warn!(%vip, "somebody took a VIP away: putting it back");
        host.add_vip(vip).await?;
    }
    Ok(None)
}
