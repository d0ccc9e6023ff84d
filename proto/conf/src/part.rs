//! The `Part` block, which delegates addresses and networks to a program (ADR-0041).

use std::fmt;
use std::net::IpAddr;

use super::announce::Announce;
use super::bounds::{NUM_SERVERS_DEFAULT, NUM_SERVICES_DEFAULT};
use super::placement::Active;
use super::prefix::Prefix;
use super::types::{Config, ServerPool};
use super::values;
use super::verify::Verify;

/// A `Part` block: the permissions of a program that manages virtual hosts and servers via the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub name: String,
    /// The `announce=` option, which applies to all of the part's VIPs.
    pub announce: Announce,
    /// The `active=` option, which applies to all of the part's virtual hosts.
    pub active: Active,
    /// The `verify=` option, which applies to all of the part's virtual hosts.
    pub verify: Verify,
    /// The `Addresses` lines, in file order. No two ranges in a file overlap.
    pub addresses: Vec<AddressRange>,
    /// The `ServerNetwork` lines, in file order.
    pub server_networks: Vec<ServerNetwork>,
    /// `NumServices`: the maximum number of services in all of the part's virtual hosts.
    pub num_services: u32,
    /// `NumServers`: the maximum number of servers in all of the part's pools.
    pub num_servers: u32,
    /// The health check settings, stored as a pool without a name or servers.
    pub checks: ServerPool,
    /// True if the part's program has declared that its servers translate the VIPs. It is set only
    /// in the effective configuration, and never in a file.
    pub dnat_on_servers: bool,
}

/// An `Addresses` line: an inclusive range of VIPs, all of one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRange {
    pub first: IpAddr,
    pub last: IpAddr,
    /// The interface on which to announce the VIPs, if the line has `dev <interface>`.
    pub device: Option<String>,
}

/// A line of the form `ServerNetwork <network> [source=<address>] [noping]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerNetwork {
    pub network: Prefix,
    /// `source=` for the `nat` servers in the network.
    pub source: Option<IpAddr>,
    /// `noping` for the servers in the network.
    pub noping: bool,
}

impl Part {
    /// Creates a part with default settings, and without addresses or networks.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            announce: Announce::default(),
            active: Active::default(),
            verify: Verify::default(),
            addresses: Vec::new(),
            server_networks: Vec::new(),
            num_services: NUM_SERVICES_DEFAULT,
            num_servers: NUM_SERVERS_DEFAULT,
            checks: ServerPool::named(""),
            dnat_on_servers: false,
        }
    }

    /// Returns the range that contains `vip`.
    #[must_use]
    pub fn range_of(&self, vip: IpAddr) -> Option<&AddressRange> {
        self.addresses.iter().find(|range| range.contains(vip))
    }

    /// Returns the smallest network that contains `server`.
    #[must_use]
    pub fn network_of(&self, server: IpAddr) -> Option<&ServerNetwork> {
        let lines = self.server_networks.iter();
        let lines = lines.filter(|line| line.network.contains(server));
        lines.max_by_key(|line| line.network.length())
    }
}

impl AddressRange {
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

impl fmt::Display for AddressRange {
    /// Formats the address range without its interface.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            return write!(f, "{}", self.first);
        }
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl Config {
    /// Returns true if the servers translate `vip`. This goes by the part's ranges, so that it
    /// still holds for the VIP of a deleted virtual host while its connections drain.
    #[must_use]
    pub fn has_dnat_on_servers(&self, vip: IpAddr) -> bool {
        let mut parts = self.parts.iter();
        parts.any(|part| part.dnat_on_servers && part.range_of(vip).is_some())
    }

    /// Looks up a `Part` block by name.
    #[must_use]
    pub fn part(&self, name: &str) -> Option<&Part> {
        self.parts.iter().find(|part| part.name == name)
    }

    /// Returns true if the replies of `nat` servers in this network pass through an ATM.
    #[must_use]
    pub fn allows_nat(&self, line: &ServerNetwork) -> bool {
        let (nat, address) = (self.nat.as_ref(), line.network.address());
        line.source.is_some() || nat.is_some_and(|nat| nat.gateway_of(address).is_some())
    }
}

/// Returns true if `address` is a unicast address, and not a loopback address.
#[must_use]
pub fn is_host_address(address: IpAddr) -> bool {
    values::unicast(address).is_ok() && !address.is_loopback()
}
