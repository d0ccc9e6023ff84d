//! The routes by which the kernel sends the replies of NAT servers to their clients.

use std::net::{IpAddr, Ipv4Addr};

use dataplane_maps::{Egress, Maps};
use model::Prefix;

use super::cache::{Cache, uniform_length};
use crate::flow::Flow;
use crate::routing::Routing;

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// Keyed by the next hop, the VIP and the clients' network.
    pub(super) cache: Cache<(IpAddr, IpAddr, Prefix), Egress>,
}

impl Routes {
    /// Gives the kernel the route to a connection's client, if its next hop is resolved.
    pub(super) fn add(&mut self, routing: &Routing, flow: Flow, maps: &impl Maps) -> Option<()> {
        let (routes, client) = (&routing.table.next_hop, flow.client());
        let vip = routing.vip_of(flow).ok()?;
        let hop = routes.lookup_from(vip, client)?;
        let prefixes = routes.prefixes().filter(|_| hop.address != client);
        let length = prefixes.map_or(u8::MAX, |all| uniform_length(all, client));
        let network = Prefix::new(client, length);
        let key = (hop.address, vip, network);
        (!self.cache.entries.contains_key(&key)).then_some(())?;
        let nic = routing.ifaces.get(hop.iface);
        let mac = nic.neighbours.known_mac(hop.address);
        let route = Egress {
            link: [
                mac.filter(|it| !routing.ifaces.is_own_mac(*it))?.0,
                nic.interface.mac.0,
            ],
            mtu: nic.interface.mtu,
            iface: hop.iface.0,
            zero: 0,
        };
        let write = |key: &_, route: Option<&_>| maps.set_route(key, route);
        self.cache.add(key, (vip, 0, 0), network, route, write);
        Some(())
    }

    pub(super) fn remove_through(&mut self, hop: IpAddr, maps: &impl Maps) {
        let lowest = Ipv4Addr::UNSPECIFIED.into();
        let from = self
            .cache
            .entries
            .range((hop, lowest, Prefix::new(lowest, 0))..);
        for key in Vec::from_iter(from.map(|(key, _)| *key).take_while(|key| key.0 == hop)) {
            if let Some((clients, _)) = self.cache.entries.remove(&key) {
                maps.set_route(&clients, None);
            }
        }
    }
}
