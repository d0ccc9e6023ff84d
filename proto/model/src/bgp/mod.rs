//! Announcement of addresses by BGP (ADR-0035): which addresses get a route, and the session that
//! passes them to the routing daemon.

mod message;
mod session;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Announce, Replication};

use crate::SharedList;
use crate::health::Rotation;
use crate::ids::{ServerId, VirtualServiceId};
use crate::state::{ServiceEntry, State};
pub use message::Notification;
pub use session::{Session, SessionConfig, SessionError, SessionState};

/// The addresses that are announced by BGP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The VIPs that are not floating.
    pub balanced: BTreeSet<IpAddr>,
    /// The subset of `balanced` that is announced only while it has a healthy server.
    anycast: BTreeSet<IpAddr>,
    pub floating: BTreeSet<IpAddr>,
    /// The full-NAT source addresses of the servers behind these VIPs.
    pub sources: BTreeSet<IpAddr>,
}

impl Addresses {
    /// Collects the BGP addresses from the current configuration in `state`.
    #[must_use]
    pub fn from_state(state: &State) -> Self {
        let mut found = Self::default();
        if !state.current().is_some_and(|it| it.config.uses_bgp()) {
            return found;
        }
        for (vip, (announce, is_floating)) in configured_vips(state) {
            match (announce, is_floating) {
                (Announce::Arp | Announce::Claim, _) => {}
                (Announce::Bgp | Announce::Anycast, true) => found.floating.extend([vip]),
                (Announce::Bgp, false) => found.balanced.extend([vip]),
                (Announce::Anycast, false) => {
                    found.balanced.insert(vip);
                    found.anycast.insert(vip);
                }
            }
        }
        if found.is_empty() || state.servers().values().all(|it| it.source.is_none()) {
            return found;
        }
        let is_routed = |id: &VirtualServiceId| {
            let vip = state.services().get(id).map(|service| service.vip);
            vip.is_some_and(|vip| found.balanced.contains(&vip) || found.floating.contains(&vip))
        };
        let groups = state
            .catalog()
            .server_groups()
            .iter()
            .filter(|it| it.services.iter().any(is_routed));
        let mut servers: BTreeSet<ServerId> = groups.flat_map(|it| &it.servers).copied().collect();
        let outbound = state
            .services()
            .iter()
            .filter(|(id, it)| it.is_outbound() && is_routed(id));
        servers.extend(outbound.flat_map(|(id, _)| state.catalog().offering(*id)));
        let recorded = state
            .connections()
            .counts()
            .keys()
            .filter(|(id, _)| is_routed(id));
        servers.extend(recorded.map(|(_, server)| *server));
        let hashing = state
            .usage()
            .hashed_servers_in_use()
            .filter(|(id, _)| is_routed(id));
        servers.extend(
            SharedList::distinct(hashing.map(|(_, set)| set))
                .flatten()
                .map(|it| it.server),
        );
        let servers = servers.iter().filter_map(|id| state.servers().get(id));
        found.sources = servers.filter_map(|server| server.source).collect();
        found
    }

    /// Returns true if the cluster needs no BGP session.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.balanced.is_empty() && self.floating.is_empty()
    }

    /// Returns all addresses, whatever their kind.
    pub fn all(&self) -> impl Iterator<Item = IpAddr> {
        let vips = self.balanced.iter().chain(&self.floating);
        vips.chain(&self.sources).copied()
    }

    /// Returns the balanced VIPs that need a route. An anycast VIP needs one only while it has a
    /// healthy server that is in rotation or may still have connections. Any other VIP keeps its
    /// route, because a server that fails its checks may still serve its open connections (P8).
    #[must_use]
    pub fn routable(&self, state: &State) -> BTreeSet<IpAddr> {
        let services = state
            .availability()
            .rotations()
            .take_while(|_| !self.anycast.is_empty());
        let served = services.filter(|(id, service, rotation)| {
            self.anycast.contains(&service.vip) && needs_route(state, *id, service, rotation)
        });
        let mut routable = &self.balanced - &self.anycast;
        routable.extend(served.map(|(_, service, _)| service.vip));
        routable
    }
}

fn needs_route(
    state: &State,
    id: VirtualServiceId,
    service: &ServiceEntry,
    rotation: &Rotation,
) -> bool {
    let healthy = &rotation.serving;
    // The state does not show whether an unreplicated service has connections.
    let is_unreplicated = || {
        state
            .catalog()
            .settings(id)
            .is_some_and(|it| it.replication == Replication::None)
    };
    !healthy.is_empty()
        && (service.is_outbound()
            || !rotation.share.is_empty()
            || is_unreplicated()
            || state
                .usage()
                .servers_used_by(id)
                .any(|server| healthy.binary_search(&server).is_ok()))
}

/// Returns each VIP of the current version, with its `announce=` and whether it is floating.
#[must_use]
pub fn configured_vips(state: &State) -> BTreeMap<IpAddr, (Announce, bool)> {
    let mut vips = BTreeMap::new();
    let Some(current) = state.current() else {
        return vips;
    };
    for host in &current.config.virtual_hosts {
        let addresses = host.virtual_addresses();
        for vip in addresses.filter_map(|name| current.address(&name)) {
            let (_, is_floating) = vips.entry(vip).or_insert((host.announce_of(vip), false));
            *is_floating |= host.is_floating;
        }
    }
    vips
}
