//! A host's place in the network (segment, extra addresses and routes), and the IPv6 twin of each
//! IPv4 address. No I/O.
//!
//! Invariant: a host's IPv6 addresses are the twins of its IPv4 addresses, so one layout serves
//! both versions.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Prefix length of the lab's IPv6 networks.
pub const PREFIX_LENGTH_V6: u8 = 64;

/// The first 16 bits of the lab's IPv6 unique local addresses (RFC 4193 section 3.1, L = 1).
const ULA: u16 = 0xfd00;

/// Smallest path MTU of a lab's router: the IPv6 minimum (RFC 8200 section 5).
pub const PATH_MTU_MIN: u16 = 1280;
/// Largest path MTU of a lab's router: the standard Ethernet MTU.
pub const PATH_MTU_MAX: u16 = 1500;

/// An Ethernet network of the lab: one bridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Segment {
    /// The network of the ATMs and of all servers that are not behind a router, including NAT
    /// servers.
    #[default]
    Cluster,
    /// Clients behind a router.
    Clients,
    /// The network of the servers that are behind a router or behind the ATMs.
    Servers,
    /// The ATMs' own network for Raft.
    Peers,
    /// A dedicated network between the ATMs and their default gateway.
    Uplink,
    /// In a routed lab, the network between one host and the router interface with this number.
    Routed(usize),
}

impl Segment {
    pub(crate) fn bridge(self) -> String {
        let number = match self {
            Self::Cluster => 0,
            Self::Clients => 1,
            Self::Servers => 2,
            Self::Peers => 3,
            Self::Uplink => 4,
            Self::Routed(interface) => 5 + interface,
        };
        format!("br{number}")
    }
}

/// An IPv4 /24 network of the lab, and the corresponding IPv6 /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network(pub [u8; 3]);

impl Network {
    /// The network of `address`.
    pub fn containing(address: Ipv4Addr) -> Self {
        let [a, b, c, _] = address.octets();
        Self([a, b, c])
    }

    /// Returns the address with the host part `host`.
    pub fn host(self, host: u8) -> Ipv4Addr {
        let [a, b, c] = self.0;
        Ipv4Addr::new(a, b, c, host)
    }

    /// Returns both prefixes, such as `10.1.0.0/24` and `fd00:10:1::/64`.
    pub fn prefixes(self) -> [String; 2] {
        let first = self.host(0);
        [
            format!("{first}/24"),
            format!("{}/{PREFIX_LENGTH_V6}", twin(first)),
        ]
    }
}

/// A route through a host on the same network, for both IP versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The destination, or `None` for the default route.
    pub to: Option<Network>,
    /// The next hop. The IPv6 route uses the IPv6 twin of this address.
    pub via: Ipv4Addr,
}

/// A host's network settings, apart from the address of `eth0`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Place {
    /// The segment of `eth0`.
    pub segment: Segment,
    /// Additional addresses of `eth0`.
    pub further: Vec<Ipv4Addr>,
    /// Segments and addresses of `eth1` and so on.
    pub others: Vec<(Segment, Ipv4Addr)>,
    /// Whether the host forwards packets.
    pub router: bool,
    pub routes: Vec<Route>,
    /// The largest packet that a router forwards, in bytes. Larger ones get an ICMP error. `None`
    /// sets no extra limit.
    pub path_mtu: Option<u16>,
    /// Whether the host has only the IPv6 twins of its addresses and routes.
    pub ipv6_only: bool,
}

impl Place {
    /// Returns `address` if the host has IPv4, and otherwise the corresponding IPv6 address.
    pub(crate) fn assigned(&self, address: Ipv4Addr) -> IpAddr {
        if self.ipv6_only {
            twin(address).into()
        } else {
            address.into()
        }
    }

    /// In a routed lab, returns the name of the router's interface on the network of `eth0`.
    pub(crate) fn router_interface(&self) -> Option<String> {
        match self.segment {
            Segment::Routed(number) => Some(format!("eth{number}")),
            Segment::Cluster
            | Segment::Clients
            | Segment::Servers
            | Segment::Peers
            | Segment::Uplink => None,
        }
    }

    /// Returns the name and segment of each interface.
    pub(crate) fn interfaces(&self) -> impl Iterator<Item = (String, Segment)> {
        let others = self.others.iter().map(|(segment, _)| *segment);
        let all = std::iter::once(self.segment).chain(others);
        (0..).map(|number| format!("eth{number}")).zip(all)
    }
}

/// Returns whether the kernel has IPv6. Without it, the lab uses only IPv4.
pub fn has_ipv6() -> bool {
    Path::new("/proc/net/if_inet6").exists()
}

/// Returns the IPv6 twin of `address`, which keeps its decimal digits: `fd00:10:1::11` for
/// `10.1.0.11`.
pub fn twin(address: Ipv4Addr) -> Ipv6Addr {
    let [a, b, c, d] = address.octets().map(spelled);
    Ipv6Addr::new(ULA, a, b, c, 0, 0, 0, d)
}

/// Returns the IPv4 address that has `address` as its twin, if any.
pub fn twin_of(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let [ULA, a, b, c, 0, 0, 0, d] = address.segments() else {
        return None;
    };
    let mut octets = [0; 4];
    for (octet, part) in octets.iter_mut().zip([a, b, c, d]) {
        *octet = format!("{part:x}").parse().ok()?;
    }
    let found = Ipv4Addr::from(octets);
    (octets[0] != 0 && twin(found) == address).then_some(found)
}

/// Reinterprets decimal digits as hexadecimal: `11` becomes `0x11`.
fn spelled(byte: u8) -> u16 {
    let byte = u16::from(byte);
    ((byte / 100) << 8) | ((byte / 10 % 10) << 4) | (byte % 10)
}
