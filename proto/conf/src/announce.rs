//! The `announce=` option, which selects how a VIP is advertised to the network (ADR-0035).

use std::net::IpAddr;

use super::types::{Config, Program, VirtualHost};

/// A `Claim` line: the program that has a provider route an address to its owner
/// (docs/design/addresses.md).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub program: Program,
    /// The arguments before `take ADDRESS` or `check ADDRESS`.
    pub args: Vec<String>,
}

/// The protocol that the active ATM uses to advertise an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Announce {
    /// ARP, or neighbour discovery for IPv6.
    #[default]
    Arp,
    /// A BGP host route, advertised through the routing daemon on the ATM's host.
    Bgp,
    /// Like [`Bgp`](Self::Bgp), but the route of a balanced VIP is withdrawn while it has no
    /// healthy server, so that the routers send its clients to another site.
    Anycast,
    /// The virtual host has a [`Claim`] line. This is no value of `announce=`.
    Claim,
}

impl Announce {
    /// All values of `announce=`, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("arp", Self::Arp),
        ("bgp", Self::Bgp),
        ("anycast", Self::Anycast),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Arp => "arp",
            Self::Bgp => "bgp",
            Self::Anycast => "anycast",
            Self::Claim => "claim",
        }
    }

    /// Returns true if the address is announced by BGP.
    #[must_use]
    pub const fn uses_bgp(self) -> bool {
        matches!(self, Self::Bgp | Self::Anycast)
    }
}

impl Config {
    /// Returns true if some VIP or part is announced by BGP.
    #[must_use]
    pub fn uses_bgp(&self) -> bool {
        if self.parts.iter().any(|part| part.announce.uses_bgp()) {
            return true;
        }
        self.virtual_hosts.iter().any(|host| {
            let mut vips = host.addresses.iter();
            vips.any(|vip| host.announce_of(*vip).uses_bgp())
                || (host.addresses.is_empty() && host.announce.uses_bgp())
        })
    }
}

impl VirtualHost {
    /// Returns how `vip`, which is one of this virtual host's addresses, is announced.
    #[must_use]
    pub fn announce_of(&self, vip: IpAddr) -> Announce {
        let own = self.announce_overrides.get(&vip);
        match self.claim {
            Some(_) => Announce::Claim,
            None => own.copied().unwrap_or(self.announce),
        }
    }
}
