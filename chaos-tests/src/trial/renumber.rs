//! Renumbers a configuration with lab addresses, preserving its topology. No I/O.
//!
//! An operator's networks can have any size and address, while a lab consists of a few /24s.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use conf::{Config, ForwardingMethod, HostAddr, Network6, Prefix, PrefixLength, TieBreaker};

use crate::lab::{Network, PREFIX_LENGTH, PREFIX_LENGTH_V6, Segment, routed_address, twin};

const CLIENTS: Network = Network([10, 1, 0]);
const PEERS: Network = Network([10, 3, 0]);
const SERVERS: Network = Network([172, 16, 0]);

/// The last octets of the first server address, the first VIP and the first SNAT address.
const FIRST_SERVER: u8 = 11;
const FIRST_VIP: u8 = 100;
const FIRST_SOURCE: u8 = 210;

/// The maximum number of VIPs, and of SNAT addresses. It keeps both ranges from overlapping the
/// hosts' addresses.
pub(super) const ADDRESSES_MAX: usize = 30;

/// An address of the clients' network that [`renumber`] never assigns.
pub(super) const SPARE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 99);

/// The networks that a configuration needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Topology {
    /// Whether each host has a network of its own, behind a router with BGP.
    pub(super) is_routed: bool,
    /// Whether servers are behind a NAT gateway, on a network of their own.
    pub(super) has_server_network: bool,
    /// Whether the ATMs' own addresses are on a different network from the VIPs.
    pub(super) has_peer_network: bool,
    /// The segment of the tie-breaker, if there is one.
    pub(super) gateway: Option<Segment>,
}

impl Topology {
    /// Infers the topology from the addresses. A host given by name is assumed to be on the VIPs'
    /// network.
    pub(super) fn new(config: &Config) -> Self {
        let is_routed = config.uses_bgp();
        let atm = config
            .atm_pool
            .atms
            .first()
            .and_then(|it| literal(&it.host));
        let is_apart = |address: IpAddr| {
            let mut networks = vip_networks(config);
            networks.retain(|network| network.address().is_ipv4() == address.is_ipv4());
            !networks.is_empty() && !networks.iter().any(|network| network.contains(address))
        };
        let has_peer_network = !is_routed && atm.is_some_and(is_apart);
        let is_beside_atm = |host| atm.is_some_and(|it| network(config, it, None).contains(host));
        let gateway = match config.atm_pool.tie_breaker {
            TieBreaker::None => None,
            TieBreaker::Address(host) if has_peer_network && is_beside_atm(host) => {
                Some(Segment::Peers)
            }
            TieBreaker::Address(host) if is_apart(host) => Some(Segment::Uplink),
            TieBreaker::Gateway | TieBreaker::Address(_) => Some(Segment::Cluster),
        };
        Self {
            is_routed,
            has_server_network: config.nat.iter().any(|nat| nat.gateways().next().is_some()),
            has_peer_network,
            gateway: gateway.filter(|_| !is_routed),
        }
    }
}

/// Returns a note for each set of networks that the lab merges into one.
pub(super) fn merged_networks(config: &Config) -> Vec<String> {
    let atms = config.atm_pool.atms.iter();
    let atms = atms.filter_map(|atm| Some(network(config, literal(&atm.host)?, None)));
    let are_several = |networks: &[Prefix]| {
        let differ =
            |a: &Prefix, b: &Prefix| a.address().is_ipv4() == b.address().is_ipv4() && a != b;
        networks
            .iter()
            .any(|a| networks.iter().any(|b| differ(a, b)))
    };
    [("VIPs", vip_networks(config)), ("ATMs", atms.collect())]
        .into_iter()
        .filter(|(_, networks)| !config.uses_bgp() && are_several(networks))
        .map(|(what, _)| format!("all {what} share one network, so theirs do not fail one by one"))
        .collect()
}

/// Returns the network of each VIP that is written as an address.
fn vip_networks(config: &Config) -> Vec<Prefix> {
    let mut networks = Vec::new();
    for host in &config.virtual_hosts {
        for vip in host.virtual_addresses().filter_map(|it| literal(&it)) {
            networks.push(network(config, vip, host.prefix_lengths.get(&vip).copied()));
        }
    }
    networks
}

/// Returns the network of `address`. The prefix length is `length` if set, then `NetworkMask`, and
/// otherwise the default.
fn network(config: &Config, address: IpAddr, length: Option<u8>) -> Prefix {
    let (usual, of_host) = match address {
        IpAddr::V4(_) => (config.network_mask.map_or(PREFIX_LENGTH, |it| it.0), 32),
        IpAddr::V6(_) => (PREFIX_LENGTH_V6, 128),
    };
    Prefix::new(address, length.filter(|it| *it < of_host).unwrap_or(usual))
}

const fn literal(host: &HostAddr) -> Option<IpAddr> {
    match host {
        HostAddr::Address(address) => Some(*address),
        HostAddr::Name(_) => None,
    }
}

/// Maps each host and address, as written in the configuration, to its lab address.
#[derive(Clone, Debug, Default)]
pub(super) struct Numbering(BTreeMap<HostAddr, IpAddr>);

impl Numbering {
    /// Returns the original name or address that was renumbered to `address`.
    pub(super) fn written(&self, address: IpAddr) -> String {
        let found = self.0.iter().find(|(_, new)| **new == address);
        found.map_or_else(|| address.to_string(), |(old, _)| old.to_string())
    }

    /// Returns the lab address of the host called `name` in the configuration.
    pub(super) fn find(&self, name: &str) -> Option<IpAddr> {
        let mut all = self.0.iter();
        let found = all.find(|(old, _)| old.to_string().eq_ignore_ascii_case(name));
        found.map(|(_, new)| *new)
    }

    /// Returns a note on the hosts and addresses that have changed, if any.
    pub(super) fn describe(&self) -> Option<String> {
        let changed = self
            .0
            .iter()
            .filter(|(old, new)| literal(old) != Some(**new));
        let pairs: Vec<_> = changed
            .map(|(old, new)| format!("{old} is {new}"))
            .collect();
        (!pairs.is_empty()).then(|| format!("in the lab, {}", pairs.join(", ")))
    }

    /// Gives `host` the address `new` or its IPv6 twin, unless it already has an address.
    fn assign(&mut self, host: &HostAddr, new: Ipv4Addr) -> IpAddr {
        let is_ipv6 = literal(host).is_some_and(|old| old.is_ipv6());
        let new = if is_ipv6 {
            twin(new).into()
        } else {
            new.into()
        };
        *self.0.entry(host.clone()).or_insert(new)
    }

    fn get(&self, old: IpAddr) -> IpAddr {
        self.0.get(&HostAddr::Address(old)).copied().unwrap_or(old)
    }
}

/// Replaces every host and address in `config` with a lab address. The configuration must have at
/// most 64 servers and at most [`ADDRESSES_MAX`] VIPs.
pub(super) fn renumber(config: &mut Config, topology: Topology) -> Numbering {
    let mut numbering = Numbering::default();
    let place = |network: Network, host: u8| match topology.is_routed {
        true => routed_address(host),
        false => network.host(host),
    };
    let peers = if topology.has_peer_network {
        PEERS
    } else {
        CLIENTS
    };
    for (atm, n) in config.atm_pool.atms.iter_mut().zip(1..) {
        atm.host = HostAddr::Address(numbering.assign(&atm.host, place(peers, n)));
    }
    renumber_virtual_hosts(config, &mut numbering);
    for (server, n) in config.servers.iter_mut().zip(0..) {
        let is_behind_gateway =
            server.method == ForwardingMethod::Nat && topology.has_server_network;
        let network = if is_behind_gateway { SERVERS } else { CLIENTS };
        let address = numbering.assign(&server.host, place(network, FIRST_SERVER + n));
        server.host = HostAddr::Address(address);
        if let Some(source) = &mut server.source {
            let taken = numbering.0.values().filter(|it| is_source(**it)).count();
            let host = FIRST_SOURCE + u8::try_from(taken.min(ADDRESSES_MAX - 1)).unwrap_or(0);
            *source = numbering.assign(&HostAddr::Address(*source), network.host(host));
        }
    }
    if let Some(nat) = &mut config.nat {
        let (subnet, gateway) = (SERVERS.host(0), SERVERS.host(1));
        nat.subnet = nat.gateway.map(|_| (subnet, PrefixLength(PREFIX_LENGTH)));
        nat.subnet6 = nat
            .gateway6
            .map(|_| Network6::new(twin(subnet), PREFIX_LENGTH_V6));
        nat.gateway = nat.gateway.map(|_| gateway);
        nat.gateway6 = nat.gateway6.map(|_| twin(gateway));
        for line in &mut nat.outbound {
            line.from = numbering.get(line.from);
        }
    }
    config.network_mask = None;
    if let TieBreaker::Address(_) = config.atm_pool.tie_breaker {
        config.atm_pool.tie_breaker = TieBreaker::Gateway;
    }
    numbering
}

fn is_source(address: IpAddr) -> bool {
    let ipv4 = match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => crate::lab::twin_of(address),
    };
    ipv4.is_some_and(|address| address.octets()[3] >= FIRST_SOURCE)
}

fn renumber_virtual_hosts(config: &mut Config, numbering: &mut Numbering) {
    let mut numbers = FIRST_VIP..;
    for host in &mut config.virtual_hosts {
        let vips: Vec<_> = host.virtual_addresses().zip(&mut numbers).collect();
        for (vip, n) in vips {
            numbering.assign(&vip, CLIENTS.host(n));
        }
        if let Some(address) = numbering.0.get(&host.host)
            && (host.addresses.is_empty() || literal(&host.host).is_some())
        {
            host.host = HostAddr::Address(*address);
        }
        for address in &mut host.addresses {
            *address = numbering.get(*address);
        }
        let overrides = host.announce_overrides.iter();
        let overrides = overrides.map(|(vip, announce)| (numbering.get(*vip), *announce));
        host.announce_overrides = overrides.collect();
        let length = |vip: &IpAddr| {
            if vip.is_ipv4() {
                PREFIX_LENGTH
            } else {
                PREFIX_LENGTH_V6
            }
        };
        let with_length = host.prefix_lengths.keys();
        let with_length = with_length.map(|vip| (numbering.get(*vip), length(vip)));
        host.prefix_lengths = with_length.collect();
        host.devices.clear();
        for name in &mut host.prefer {
            if let Some(address) = numbering.find(name) {
                *name = address.to_string();
            }
        }
    }
}
