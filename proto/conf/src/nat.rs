//! The `NAT` block, which describes the servers' private network.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::types::PrefixLength;

/// The contents of the `NAT` block: at most one subnet and one gateway per address family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nat {
    /// The private IPv4 network, from `Subnet <network> <mask>`.
    pub subnet: Option<(Ipv4Addr, PrefixLength)>,
    /// The private IPv6 network, from `Subnet <network>/<length>`.
    pub subnet6: Option<Network6>,
    /// The servers' IPv4 gateway, from `Gateway <ip>`. The active ATM owns this address.
    pub gateway: Option<Ipv4Addr>,
    /// The servers' IPv6 gateway, from `Gateway <ip>`.
    pub gateway6: Option<Ipv6Addr>,
    /// The `Outbound <server>... from <ip>` lines.
    pub outbound: Vec<Outbound>,
}

/// An `Outbound` line, which lets servers connect to outside hosts through the gateway, using a VIP
/// as their source address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outbound {
    /// The names of the servers.
    pub servers: Vec<String>,
    /// The VIP that outside hosts see as the source of the connections.
    pub from: IpAddr,
}

impl Nat {
    /// Returns the gateways, at most one per address family.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        let v4 = self.gateway.map(IpAddr::V4);
        v4.into_iter().chain(self.gateway6.map(IpAddr::V6))
    }

    /// Returns the gateway in the same address family as `server`.
    #[must_use]
    pub fn gateway_of(&self, server: IpAddr) -> Option<IpAddr> {
        self.gateways()
            .find(|gateway| gateway.is_ipv4() == server.is_ipv4())
    }
}

/// An IPv6 network. The host bits of the address are zero, and the prefix length is at most 128.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network6 {
    address: Ipv6Addr,
    length: u8,
}

impl Network6 {
    /// Returns the network of the given length that contains `address`. `length` is capped at 128.
    #[must_use]
    pub const fn new(address: Ipv6Addr, length: u8) -> Self {
        let length = if length > 128 { 128 } else { length };
        let mask = match u128::MAX.checked_shl(128 - length as u32) {
            Some(bits) => bits,
            None => 0,
        };
        Self {
            address: Ipv6Addr::from_bits(address.to_bits() & mask),
            length,
        }
    }

    #[must_use]
    pub const fn address(self) -> Ipv6Addr {
        self.address
    }

    /// Returns the prefix length in bits.
    #[must_use]
    pub const fn length(self) -> u8 {
        self.length
    }

    #[must_use]
    pub fn contains(self, address: Ipv6Addr) -> bool {
        Self::new(address, self.length) == self
    }
}

impl fmt::Display for Network6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_of_ipv6() {
        let address: Ipv6Addr = "2001:db8:1:2:3:4:5:6".parse().unwrap();
        for (length, shown, other, contains) in [
            (0, "::/0", "ffff::", true),
            (64, "2001:db8:1:2::/64", "2001:db8:1:2:ffff::", true),
            (64, "2001:db8:1:2::/64", "2001:db8:1:3::", false),
            (
                127,
                "2001:db8:1:2:3:4:5:6/127",
                "2001:db8:1:2:3:4:5:7",
                true,
            ),
            (
                128,
                "2001:db8:1:2:3:4:5:6/128",
                "2001:db8:1:2:3:4:5:7",
                false,
            ),
        ] {
            let network = Network6::new(address, length);
            assert_eq!(network.to_string(), shown);
            assert_eq!(
                network.contains(other.parse().unwrap()),
                contains,
                "{shown} {other}"
            );
        }
    }
}
