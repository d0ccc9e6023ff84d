//! Allocates addresses and networks for a configuration. No I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use conf::{Config, HostAddr, Nat};

use super::super::error::PlanError;
use super::super::place::{Network, twin_of};
use super::Surroundings;

/// Network used when the file names no address at all.
pub(super) const DEFAULT_NETWORK: Network = Network([10, 1, 0]);

/// Candidate networks for clients behind a router. The first free one is used.
const CLIENT_NETWORKS: [Network; 3] = [
    Network([10, 2, 0]),
    Network([10, 3, 0]),
    Network([10, 4, 0]),
];

/// Returns the address of the host with this number in a routed lab: 10.1.`number`.1.
pub(crate) fn routed_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, number, 1)
}

/// The networks of the lab, and which addresses are taken.
pub(super) struct Addresses {
    /// The /24 of the cluster.
    pub(super) network: Network,
    /// The last octets that are in use. In a routed lab, these are the numbers passed to
    /// [`routed_address`] instead.
    taken: Vec<u8>,
    routed: bool,
    /// `Gateway` of the NAT block.
    pub(super) gateway: Option<Ipv4Addr>,
    /// The network of clients behind a router.
    pub(super) clients: Option<Network>,
    /// The network of servers behind a router.
    pub(super) servers: Option<Network>,
    /// Configured addresses outside the cluster's network.
    pub(super) elsewhere: Vec<Ipv4Addr>,
}

impl Addresses {
    /// Reserves every literal address in the configuration, so that none is assigned to a name.
    pub(super) fn of_literals(
        config: &Config,
        surroundings: &Surroundings,
    ) -> Result<Self, PlanError> {
        let mut gateways = config.nat.iter().flat_map(Nat::gateways);
        let gateway = gateways.find_map(|gateway| lab_address(gateway).ok());
        let mut ours = Vec::new();
        for atm in &config.atm_pool.atms {
            ours.extend(literal(&atm.host)?);
        }
        let mut servers = Vec::new();
        for server in &config.servers {
            servers.extend(literal(&server.host)?);
        }
        let mut vips = Vec::new();
        for virtual_host in &config.virtual_hosts {
            vips.extend(virtual_host.addresses.iter().filter_map(ipv4));
            if let (HostAddr::Address(IpAddr::V4(v4)), true) =
                (&virtual_host.host, virtual_host.addresses.is_empty())
            {
                vips.push(*v4);
            }
        }
        if surroundings.routed {
            if gateway.is_some() {
                return Err(PlanError::NotRouted("NAT gateway"));
            }
            return Self::for_routed_lab(&[ours, servers, vips].concat(), surroundings);
        }
        let private = gateway.map(Network::containing);
        let is_private = |address: &&Ipv4Addr| private == Some(Network::containing(**address));
        let is_public = |address: &&Ipv4Addr| !is_private(address);
        // If the ATMs have their own network, their addresses are outside the clients' network.
        let apart = surroundings.ifaces > 2;
        let first = ours
            .iter()
            .filter(|_| !apart)
            .chain(servers.iter().filter(is_public))
            .chain(&vips)
            .next();
        let network = first.map_or(DEFAULT_NETWORK, |first| Network::containing(*first));
        let elsewhere: Vec<Ipv4Addr> = servers
            .iter()
            .copied()
            .filter(|address| Network::containing(*address) != network)
            .collect();
        let beyond = || elsewhere.iter().filter(is_public);
        let servers_network = match surroundings.server_router {
            Some(_) => beyond().next().map(|first| Network::containing(*first)),
            None => None,
        };
        let mut unknown_hosts = beyond()
            .filter(|address| Some(Network::containing(**address)) != servers_network)
            .chain(
                ours.iter()
                    .filter(|_| !apart)
                    .chain(&vips)
                    .filter(|a| Network::containing(**a) != network),
            );
        if let Some(&other) = unknown_hosts.next() {
            return Err(PlanError::TwoNetworks {
                address: first.copied().unwrap_or(other),
                other,
            });
        }
        let clients = match surroundings.client_router {
            Some(_) => CLIENT_NETWORKS
                .into_iter()
                .find(|free| ![Some(network), private, servers_network].contains(&Some(*free))),
            None => None,
        };
        let gateway_here = gateway.filter(|address| Network::containing(*address) == network);
        let taken = ours
            .iter()
            .chain(&servers)
            .chain(&vips)
            .chain(&gateway_here)
            .filter(|address| Network::containing(**address) == network)
            .map(|address| address.octets()[3])
            .collect();
        Ok(Self {
            network,
            taken,
            routed: false,
            gateway,
            clients,
            servers: servers_network,
            elsewhere,
        })
    }

    /// Reserves the networks of `literals`.
    fn for_routed_lab(
        literals: &[Ipv4Addr],
        surroundings: &Surroundings,
    ) -> Result<Self, PlanError> {
        if surroundings.client_router.is_some() || surroundings.server_router.is_some() {
            return Err(PlanError::NotRouted("second router"));
        }
        if surroundings.ifaces > 1 {
            return Err(PlanError::NotRouted("ATMs with several interfaces"));
        }
        let is_taken = |network| literals.iter().any(|a| Network::containing(*a) == network);
        let numbers = 0..=u8::MAX;
        Ok(Self {
            network: DEFAULT_NETWORK,
            taken: numbers
                .filter(|number| is_taken(Network::containing(routed_address(*number))))
                .collect(),
            routed: true,
            gateway: None,
            clients: CLIENT_NETWORKS.into_iter().find(|free| !is_taken(*free)),
            servers: None,
            elsewhere: Vec::new(),
        })
    }

    /// Returns the NAT gateway if `network` is the NAT servers' subnet and not the cluster's
    /// network.
    pub(super) fn gateway_of(&self, network: Network) -> Option<Ipv4Addr> {
        self.gateway
            .filter(|gateway| Network::containing(*gateway) == network && network != self.network)
    }

    /// Returns the address of `host`. A literal address is used as is. A name keeps the address
    /// already assigned to it, or gets the next free one starting at `first`.
    pub(super) fn resolve(
        &mut self,
        host: &HostAddr,
        first: u8,
        names: &mut BTreeMap<String, Ipv4Addr>,
    ) -> Result<Ipv4Addr, PlanError> {
        match host {
            HostAddr::Address(address) => lab_address(*address),
            HostAddr::Name(name) => {
                if let Some(&known) = names.get(name) {
                    return Ok(known);
                }
                let address = self.free_from(first)?;
                names.insert(name.clone(), address);
                Ok(address)
            }
        }
    }

    pub(super) fn free_from(&mut self, first: u8) -> Result<Ipv4Addr, PlanError> {
        let host = (first..=254)
            .find(|h| !self.taken.contains(h))
            .ok_or(PlanError::NetworkFull)?;
        self.taken.push(host);
        if self.routed {
            return Ok(routed_address(host));
        }
        Ok(self.network.host(host))
    }
}

/// Returns the IPv4 address of a host that is written as a literal of either IP version.
fn literal(host: &HostAddr) -> Result<Option<Ipv4Addr>, PlanError> {
    match host {
        HostAddr::Address(address) => lab_address(*address).map(Some),
        HostAddr::Name(_) => Ok(None),
    }
}

fn lab_address(address: IpAddr) -> Result<Ipv4Addr, PlanError> {
    match address {
        IpAddr::V4(v4) => Ok(v4),
        IpAddr::V6(v6) => twin_of(v6).ok_or_else(|| PlanError::Ipv6Host(v6.to_string())),
    }
}

pub(super) fn ipv4(address: &IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(v4) => Some(*v4),
        IpAddr::V6(_) => None,
    }
}
