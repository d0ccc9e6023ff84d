//! The interfaces of an ATM, each with its neighbour tables.

use std::net::IpAddr;

use model::Instant;

use crate::link::{L2Hop, L2Peer};
use crate::neighbour::Neighbours;
use crate::neighbour::atms::AtmNeighbours;
use crate::neighbour::budget::ArpBudget;
use crate::neighbour::loss::LossMeter;
use crate::neighbour::probe::LinkProbe;
use crate::{IfaceId, Interface, MacAddr};

/// An interface with its neighbour tables.
#[derive(Debug)]
pub(crate) struct Nic {
    pub(crate) interface: Interface,
    /// The next hops towards servers and clients.
    pub(crate) neighbours: Neighbours,
    pub(crate) atms: AtmNeighbours,
    pub(crate) probe: LinkProbe,
    pub(crate) loss: LossMeter,
    pub(crate) budget: ArpBudget,
}

/// All interfaces of an ATM. There is always at least one.
#[derive(Debug)]
pub(crate) struct Ifaces {
    first: Nic,
    others: Vec<Nic>,
}

impl Nic {
    fn new(interface: Interface) -> Self {
        Self {
            interface,
            neighbours: Neighbours::default(),
            atms: AtmNeighbours::default(),
            probe: LinkProbe::default(),
            loss: LossMeter::default(),
            budget: ArpBudget::default(),
        }
    }

    pub(crate) fn has(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(v4) => Some(v4) == self.interface.address,
            IpAddr::V6(v6) => Some(v6) == self.interface.address6,
        }
    }
}

impl Ifaces {
    pub(crate) fn new(first: Interface) -> Self {
        Self {
            first: Nic::new(first),
            others: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, interface: Interface) {
        self.others.push(Nic::new(interface));
    }

    /// Returns whether there is more than one interface.
    #[inline]
    pub(crate) fn is_multihomed(&self) -> bool {
        self.iter().nth(1).is_some()
    }

    /// Returns the interface with this ID, or the first interface if the ID is unknown.
    pub(crate) fn get(&self, iface: IfaceId) -> &Nic {
        match usize::from(iface.0).checked_sub(1) {
            None => &self.first,
            Some(at) => self.others.get(at).unwrap_or(&self.first),
        }
    }

    /// The mutable form of [`get`](Self::get).
    #[inline]
    pub(crate) fn get_mut(&mut self, iface: IfaceId) -> &mut Nic {
        match usize::from(iface.0).checked_sub(1) {
            None => &mut self.first,
            Some(at) => self.others.get_mut(at).unwrap_or(&mut self.first),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (IfaceId, &Nic)> {
        let all = std::iter::once(&self.first).chain(&self.others);
        IfaceId::all().zip(all)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (IfaceId, &mut Nic)> {
        let all = std::iter::once(&mut self.first).chain(&mut self.others);
        IfaceId::all().zip(all)
    }

    pub(crate) fn mac(&self, iface: IfaceId) -> MacAddr {
        self.get(iface).interface.mac
    }

    /// Returns this ATM's own MAC address on an interface.
    pub(crate) fn ours(&self, iface: IfaceId) -> L2Peer {
        L2Peer {
            mac: self.mac(iface),
            iface,
        }
    }

    /// Applies [`ArpBudget::delay`] to all interfaces, and returns the longest delay.
    pub(crate) fn arp_delay(
        &self,
        frames: usize,
        deadline: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let delay = |(_, nic): (_, &Nic)| nic.budget.delay(frames, deadline, now);
        self.iter().filter_map(delay).max()
    }

    pub(crate) fn mtu_max(&self) -> u16 {
        let mtus = self.iter().map(|(_, nic)| nic.interface.mtu);
        mtus.max().unwrap_or(self.first.interface.mtu)
    }

    pub(crate) fn is_own_mac(&self, mac: MacAddr) -> bool {
        self.iter().any(|(_, nic)| nic.interface.mac == mac)
    }

    /// Records an ARP reply or a neighbour advertisement from `address`. Ignores it unless the
    /// frame's destination `to` is the interface's own MAC address.
    pub(crate) fn record_reply(
        &mut self,
        address: IpAddr,
        from: L2Peer,
        to: MacAddr,
        now: Instant,
    ) {
        if to != self.mac(from.iface) {
            return;
        }
        let nic = self.get_mut(from.iface);
        nic.probe.record_reply(address, from.mac);
        nic.loss.record_reply(address, from.mac, now);
    }

    /// Returns the interface to which `address` is assigned.
    pub(crate) fn find_by_address(&self, address: IpAddr) -> Option<IfaceId> {
        let mut having = self.iter().filter(|(_, nic)| nic.has(address));
        having.next().map(|(iface, _)| iface)
    }

    /// Returns the interface and MAC addresses to use for a frame to this neighbour.
    pub(crate) fn hop(&self, L2Peer { mac, iface }: L2Peer) -> L2Hop {
        L2Hop {
            iface,
            ours: self.mac(iface),
            to: mac,
        }
    }
}
