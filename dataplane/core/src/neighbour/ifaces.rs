//! The interfaces of one ATM, and who is on the network of each.

use std::net::IpAddr;

use crate::neighbour::Neighbours;
use crate::neighbour::atms::AtmNeighbours;
use crate::{Interface, MacAddr};

/// One of an ATM's interfaces, by its place in `interfaces` of atmd.toml.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IfaceId(pub u8);

impl IfaceId {
    /// Most ATMs have no other.
    pub const FIRST: Self = Self(0);
}

/// Where packets to an address go next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hop {
    /// They leave here.
    pub iface: IfaceId,
    /// The address itself, or a router's.
    pub address: IpAddr,
}

impl From<IpAddr> for Hop {
    /// On the first interface.
    fn from(address: IpAddr) -> Self {
        let iface = IfaceId::FIRST;
        Self { iface, address }
    }
}

/// An Ethernet address, and the interface on whose network it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct L2Peer {
    pub(crate) mac: MacAddr,
    pub(crate) iface: IfaceId,
}

/// How a frame of ours leaves: from our address on an interface to somebody there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct L2Hop {
    pub(crate) iface: IfaceId,
    pub(crate) ours: MacAddr,
    pub(crate) to: MacAddr,
}

/// An interface, and who is on its network.
#[derive(Debug)]
pub(crate) struct Nic {
    pub(crate) interface: Interface,
    /// Next hops towards servers and clients.
    pub(crate) neighbours: Neighbours,
    /// The other ATMs.
    pub(crate) atms: AtmNeighbours,
}

/// All of them; there is always a first.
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
        }
    }

    /// Whether the interface has this address.
    pub(crate) fn has(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(v4) => v4 == self.interface.address,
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

    /// The side of an interface. One that there is not counts as the first: nobody names one.
    #[inline]
    pub(crate) fn is_multihomed(&self) -> bool {
        self.iter().nth(1).is_some()
    }

    pub(crate) fn get(&self, iface: IfaceId) -> &Nic {
        match usize::from(iface.0).checked_sub(1) {
            None => &self.first,
            Some(at) => self.others.get(at).unwrap_or(&self.first),
        }
    }

    /// As [`get`](Self::get).
    #[inline]
    pub(crate) fn get_mut(&mut self, iface: IfaceId) -> &mut Nic {
        match usize::from(iface.0).checked_sub(1) {
            None => &mut self.first,
            Some(at) => self.others.get_mut(at).unwrap_or(&mut self.first),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (IfaceId, &Nic)> {
        let all = std::iter::once(&self.first).chain(&self.others);
        (0..).map(IfaceId).zip(all)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (IfaceId, &mut Nic)> {
        let all = std::iter::once(&mut self.first).chain(&mut self.others);
        (0..).map(IfaceId).zip(all)
    }

    /// Our Ethernet address on an interface.
    pub(crate) fn mac(&self, iface: IfaceId) -> MacAddr {
        self.get(iface).interface.mac
    }

    /// Ourselves, as the network of an interface sees us.
    pub(crate) fn ours(&self, iface: IfaceId) -> L2Peer {
        L2Peer {
            mac: self.mac(iface),
            iface,
        }
    }

    /// The largest MTU of any interface.
    pub(crate) fn mtu_max(&self) -> u16 {
        let mtus = self.iter().map(|(_, nic)| nic.interface.mtu);
        mtus.max().unwrap_or(self.first.interface.mtu)
    }

    /// Whether an Ethernet address is ours on any interface.
    pub(crate) fn is_own_mac(&self, mac: MacAddr) -> bool {
        self.iter().any(|(_, nic)| nic.interface.mac == mac)
    }

    /// The interface that has this address itself.
    pub(crate) fn find_by_address(&self, address: IpAddr) -> Option<IfaceId> {
        let mut having = self.iter().filter(|(_, nic)| nic.has(address));
        having.next().map(|(iface, _)| iface)
    }

    /// The way of a frame of ours to a station.
    pub(crate) fn hop(&self, L2Peer { mac, iface }: L2Peer) -> L2Hop {
        L2Hop {
            iface,
            ours: self.mac(iface),
            to: mac,
        }
    }
}
