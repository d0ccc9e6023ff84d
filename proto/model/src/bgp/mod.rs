//! Announcement of addresses by BGP (ADR-0035): which addresses get a route, and the session that
//! passes them to the routing daemon.

mod message;
mod session;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{Announce, Replication};

use crate::ids::VirtualServiceId;
use crate::state::{ServiceEntry, State};
pub use message::Notification;
pub use session::{Session, SessionConfig, SessionError, SessionState};

/// The addresses that are announced by BGP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The VIPs that are not floating. Each needs a healthy server.
    pub balanced: BTreeSet<IpAddr>,
    pub floating: BTreeSet<IpAddr>,
    /// The source addresses of full NAT whose servers serve one of the VIPs.
    pub sources: BTreeSet<IpAddr>,
}

impl Addresses {
    /// Finds the addresses in the current version of `state`.
    #[must_use]
    pub fn from_state(state: &State) -> Self {
        let mut found = Self::default();
        for (vip, (announce, is_floating)) in configured_vips(state) {
            match (announce, is_floating) {
                (Announce::Arp, _) => {}
                (Announce::Bgp, true) => found.floating.extend([vip]),
                (Announce::Bgp, false) => found.balanced.extend([vip]),
            }
        }
        if found.is_empty() || state.servers().values().all(|it| it.source.is_none()) {
            return found;
        }
        let offered = state.services().keys().flat_map(|service| {
            let servers = state.offering(*service).into_iter();
            servers.map(|server| (*service, server))
        });
        for (service, server) in offered.chain(state.in_use()) {
            if let Some(service) = state.services().get(&service)
                && (found.balanced.contains(&service.vip) || found.floating.contains(&service.vip))
            {
                let server = state.servers().get(&server);
                found.sources.extend(server.and_then(|it| it.source));
            }
        }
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

    /// Returns those of the balanced VIPs at which a service has a healthy server that is in
    /// rotation, or that may still have connections.
    #[must_use]
    pub fn with_server(&self, state: &State) -> BTreeSet<IpAddr> {
        let mut served = BTreeSet::new();
        for (id, service) in state.services() {
            if self.balanced.contains(&service.vip)
                && !served.contains(&service.vip)
                && needs_route(state, *id, service)
            {
                served.insert(service.vip);
            }
        }
        served
    }
}

fn needs_route(state: &State, id: VirtualServiceId, service: &ServiceEntry) -> bool {
    let healthy = state.serving(id);
    // The state cannot tell whether such a service has connections.
    let is_unreplicated = || {
        let mut services = state
            .current()
            .into_iter()
            .flat_map(|it| &it.config.services);
        services.any(|it| it.name == service.name && it.replication == Replication::None)
    };
    let mut in_use = state.in_use();
    !healthy.is_empty()
        && (service.is_outbound()
            || !state.share(id).is_empty()
            || is_unreplicated()
            || in_use.any(|(used, server)| used == id && healthy.contains(&server)))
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
