//! Finds VIPs that are announced by ARP but lie outside the ATMs' networks.
//!
//! Such a VIP can work if the router has an on-link route for it, but only if the ATMs share a
//! link.

use std::net::IpAddr;

use super::dataplane::{Dataplane, ServerRoute};
use crate::cluster::Node;
use crate::cluster::monitor::Finding;

/// Returns true if `address` is on a directly connected network or belongs to this ATM.
pub(crate) async fn is_on_link(dataplane: &Dataplane, address: IpAddr) -> bool {
    match dataplane.route_to(address).await {
        ServerRoute::Local => true,
        ServerRoute::Via(next_hop) => next_hop == address,
        ServerRoute::Unreachable => false,
    }
}

/// Returns a finding if another ATM and an ARP-announced VIP are both outside this ATM's networks.
pub(crate) async fn find(node: &Node, dataplane: &Dataplane) -> Option<Finding> {
    let atms: Vec<(String, IpAddr)> = node.read(|state| {
        let Some(current) = state.current() else {
            return Vec::new();
        };
        let atms = current.config.atm_pool.atms.iter();
        let atms = atms.filter_map(|it| Some((it.name(), current.address(&it.host)?)));
        let atms = atms.filter(|(name, _)| state.ineligibility(name).is_none());
        atms.collect()
    });
    let own = &node.local.name;
    // Do not warn if this ATM has a fault, such as a lost link or address. The self-check reports
    // the real cause.
    if !atms.iter().any(|(name, _)| name == own) || node.fault().is_some() {
        return None;
    }
    for (other, configured) in atms.into_iter().filter(|(name, _)| name != own) {
        let addresses = node.read(|state| state.addresses_of(&other));
        let mut shares_link = addresses.is_empty();
        for address in addresses.into_iter().chain([configured]) {
            let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
            shares_link |= !is_link_local && is_on_link(dataplane, address).await;
        }
        if shares_link {
            continue;
        }
        for (vip, _) in dataplane.announced().await {
            if !is_on_link(dataplane, vip).await {
                return Some(Finding::new(vip, other));
            }
        }
    }
    None
}
