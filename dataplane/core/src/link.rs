//! Interfaces, and the next hops on them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane_wire::MacAddr;

/// The index of an interface in `interfaces` of atmd.toml.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IfaceId(pub u8);

impl IfaceId {
    /// The first interface, and on most ATMs the only one.
    pub const FIRST: Self = Self(0);

    /// Returns all IDs in order. The range `0..` would overflow when it is zipped with a full list.
    #[inline]
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        #[expect(clippy::cast_possible_truncation, reason = "the limit is 256")]
        (0..conf::INTERFACES_MAX).map(|at| Self(at as u8))
    }
}

/// The next hop towards an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Hop {
    /// The egress interface.
    pub iface: IfaceId,
    /// The next hop's IP address: the destination itself if it is on-link, and otherwise a router.
    pub address: IpAddr,
}

impl From<IpAddr> for Hop {
    /// Treats `address` as on-link on the first interface.
    fn from(address: IpAddr) -> Self {
        let iface = IfaceId::FIRST;
        Self { iface, address }
    }
}

/// A MAC address, and the interface on which it is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct L2Peer {
    pub(crate) mac: MacAddr,
    pub(crate) iface: IfaceId,
}

/// The interface and the source and destination MAC addresses for sending a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct L2Hop {
    pub(crate) iface: IfaceId,
    pub(crate) ours: MacAddr,
    pub(crate) to: MacAddr,
}

/// The addresses and the MTU of a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub mac: MacAddr,
    /// The source address of ARP requests and of IPv4 tunnel headers. `None` on an IPv6-only
    /// network.
    pub address: Option<Ipv4Addr>,
    /// The prefix length of the connected IPv4 network, 0..=32.
    pub prefix_len: u8,
    /// The global IPv6 address, if any. It is the source of IPv6 tunnel headers.
    pub address6: Option<Ipv6Addr>,
    /// The source address of neighbour solicitations. `None` if IPv6 is disabled.
    pub link_local: Option<Ipv6Addr>,
    /// The MTU in bytes, excluding the Ethernet header.
    pub mtu: u16,
}

impl Interface {
    /// Returns the interface's IPv4 address and then its global IPv6 address, if present.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let (v4, v6) = (self.address.map(IpAddr::V4), self.address6.map(IpAddr::V6));
        v4.into_iter().chain(v6)
    }

    /// Returns whether an address is on the connected network. IPv6 networks are assumed to be /64.
    pub(crate) fn is_near(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(v4) => self.address.is_some_and(|own| {
                let differs = v4.to_bits() ^ own.to_bits();
                differs.leading_zeros() >= self.prefix_len.into()
            }),
            IpAddr::V6(v6) => self
                .address6
                .is_some_and(|own| own.octets()[..8] == v6.octets()[..8]),
        }
    }

    /// Returns whether `address` is the broadcast address of the connected network (RFC 919).
    pub(crate) fn is_broadcast(&self, address: IpAddr) -> bool {
        let IpAddr::V4(v4) = address else {
            return false;
        };
        // A /31 has no broadcast address (RFC 3021).
        let hosts = u32::MAX.checked_shr(self.prefix_len.into()).unwrap_or(0);
        hosts > 1 && self.is_near(address) && v4.to_bits() & hosts == hosts
    }
}
