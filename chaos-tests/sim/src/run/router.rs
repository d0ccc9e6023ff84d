//! The router between the clients and the ATMs. It learns addresses by ARP and by BGP.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use rand::prelude::*;
use rand_pcg::Pcg64;

use super::{Cluster, World, mix};
use crate::configuration;
use crate::fault::Fault;
use crate::frames::{self, Segment};

/// The longest time that the router keeps a stale route to an ATM, as with BFD at 3 x 100 ms.
const LAG_MS_MAX: u64 = 300;
/// The interval between the gateway's ARP requests.
const ASKING_MS: u64 = 4000;

pub(super) struct Router {
    /// The number of times that the router has changed its hash.
    pub(super) rehashes: u64,
    lag_ms: u64,
    /// The last time at which each address had a route to each ATM.
    routed_ms: BTreeMap<(Ipv4Addr, usize), u64>,
    /// The ATM that last announced each address. As in many routers, entries stay valid for hours.
    /// The `nat` servers use the same cache for their gateway.
    arp_cache: BTreeMap<Ipv4Addr, usize>,
}

impl Router {
    pub(super) fn new(rng: &mut Pcg64) -> Self {
        Self {
            rehashes: rng.next_u32().into(),
            lag_ms: rng.random_range(0..LAG_MS_MAX),
            routed_ms: BTreeMap::new(),
            arp_cache: BTreeMap::new(),
        }
    }

    pub(super) fn learn(&mut self, address: Ipv4Addr, atm: usize) {
        self.arp_cache.insert(address, atm);
    }

    pub(super) fn neighbour(&self, address: Ipv4Addr) -> Option<usize> {
        self.arp_cache.get(&address).copied()
    }

    /// Updates the router's routes from the ATMs' routing daemons.
    pub(super) fn follow_routes(&mut self, cluster: &Cluster) {
        for atm in 0..cluster.atms.len() {
            if cluster.faults.has_link(atm, 0) && !cluster.faults.has(Fault::NoUplink { atm }) {
                let routes = cluster.atms[atm].machine.routes().into_iter();
                self.routed_ms
                    .extend(routes.map(|it| ((it, atm), cluster.now_ms)));
            }
        }
    }

    /// Returns the ATMs to which the router sends the packets for a virtual host.
    pub(super) fn next_hops(&self, cluster: &Cluster, host: usize) -> Vec<usize> {
        let address = configuration::vip(host);
        if !cluster.shape.hosts[host].is_routed() {
            return Vec::from_iter(self.neighbour(address));
        }
        let is_routed = |atm: &usize| {
            let routed_ms = self.routed_ms.get(&(address, *atm));
            cluster.faults.has(Fault::Spray)
                || routed_ms.is_some_and(|at| cluster.now_ms <= at + self.lag_ms)
        };
        (0..cluster.atms.len()).filter(is_routed).collect()
    }

    /// Returns the ATM to which the router sends `segment`, if any.
    pub(super) fn next_hop(&self, cluster: &Cluster, segment: Segment) -> Option<usize> {
        let hops = self.next_hops(cluster, segment.host);
        let mut hash = self.rehashes;
        let is_sprayed = cluster.faults.has(Fault::Spray);
        mix(&mut hash, u64::from(is_sprayed) * cluster.now_ms);
        mix(&mut hash, segment.client.1.into());
        mix(&mut hash, 0);
        let index = (hash >> 24).checked_rem(hops.len() as u64)?;
        hops.get(usize::try_from(index).ok()?).copied()
    }
}

impl World<'_> {
    /// Makes the gateway send periodic ARP requests for the first VIP. This gives the ATMs a known
    /// neighbour, like a real default gateway, with which to determine whose link has failed.
    pub(super) fn ask_for_vip(&mut self) {
        if self.cluster.now_ms % ASKING_MS == ASKING_MS / 2 {
            let request = frames::arp_request(configuration::TIE_BREAKER, configuration::vip(0));
            (0..self.cluster.atms.len()).for_each(|atm| self.deliver(atm, 0, request.clone()));
        }
    }

    /// Sends a packet of a connection. Unless the address is routed, every ATM receives the packet,
    /// as on a hub. This exposes any ATM that forwards when it must not.
    pub(super) fn send(&mut self, segment: Segment) {
        let receivers = match self.cluster.shape.hosts[segment.host].is_routed() {
            true => self
                .router
                .next_hop(&self.cluster, segment)
                .map_or(0..0, |atm| atm..atm + 1),
            false => 0..self.cluster.atms.len(),
        };
        receivers.for_each(|atm| self.send_to(atm, segment));
    }

    pub(super) fn send_to(&mut self, atm: usize, segment: Segment) {
        let is_udp = self.cluster.shape.hosts[segment.host].is_udp;
        let frame = frames::to_vip(configuration::atm_mac(atm), segment, is_udp);
        self.deliver(atm, 0, frame);
    }
}
