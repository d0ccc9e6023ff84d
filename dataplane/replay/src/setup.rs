//! Builds the replicated state and the interfaces of the simulated ATM.
//!
//! The configuration is applied as a committed command, just as in the daemon.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use conf::{INTERFACES_MAX, Severity};
use dataplane_core::{Hop, IfaceId, Interface, MacAddr, NextHop};
use model::Prefix;
use model::command::{Command, Control, Refusal, Response};
use model::ids::{Epoch, NodeId};
use model::state::State;

use crate::network::SimulatedHosts;

/// The MTU of Ethernet (RFC 894).
const MTU: u16 = 1500;
/// The default prefix lengths of an ATM's networks. `NetworkMask` overrides the one for IPv4.
const PREFIX_LEN: u8 = 24;
const PREFIX_LEN6: u8 = 64;

/// The lease duration recorded when the simulated ATM becomes active. The replay never waits for
/// the lease to expire.
const LEASE: Duration = Duration::from_secs(1);

/// The settings of the simulated ATM.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// The text of clusterserver.conf.
    pub source: String,
    /// The addresses of the host names in the configuration.
    pub hosts: BTreeMap<String, IpAddr>,
    /// The names of the ATM's interfaces. An empty list means a single unnamed interface. Addresses
    /// outside every interface's network are reached through the first interface.
    pub interfaces: Vec<String>,
    /// The ATM's addresses, at most one per address family on each interface. The first interface
    /// defaults to the address in the first `AddAtm` line. An interface's first address determines
    /// its MAC address.
    pub own: Vec<OwnAddress>,
    /// MAC addresses of hosts, including the ATM itself. Any other host has 02:00 followed by the
    /// last four bytes of its IP address.
    pub neighbours: BTreeMap<IpAddr, MacAddr>,
    /// The MTU of the ATM's interfaces in bytes. The default is 1500.
    pub mtu: Option<u16>,
    /// The VLAN of the ATM's interfaces, 1 to 4094, or `None` for untagged interfaces.
    pub vlan: Option<u16>,
}

/// One of the ATM's own addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnAddress {
    /// The name of the interface, or `None` for the first interface.
    pub interface: Option<String>,
    pub address: IpAddr,
    /// The prefix length in bits. For IPv4 it defaults to `NetworkMask`, or to 24 if that is not
    /// set. For IPv6 it defaults to 64.
    pub prefix_len: Option<u8>,
}

impl From<IpAddr> for OwnAddress {
    /// Puts the address on the first interface.
    fn from(address: IpAddr) -> Self {
        Self {
            interface: None,
            address,
            prefix_len: None,
        }
    }
}

/// An error in the settings of the simulated ATM.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The configuration is invalid. Holds the line number and message of the first error.
    #[error("line {0}: {1}")]
    Invalid(usize, String),
    /// A cluster would refuse this configuration.
    #[error("the configuration is refused: {0}")]
    Refused(Refusal),
    #[error("the first ATM of the configuration has no address: give it with --own")]
    NoOwn,
    #[error("{0} interfaces: an ATM has {INTERFACES_MAX} at most")]
    TooMany(usize),
    /// An interface other than the first has no address.
    #[error("the ATM's address on {0} is not known: give it with --own {0}=IP/PREFIX")]
    NoOwnOn(String),
    /// An address was given for an interface that has no capture.
    #[error(
        "{0}={1}: there is no capture of {0}: correct the name, or add the capture with --pcap {0}=FILE"
    )]
    UnknownInterface(String, IpAddr),
    #[error(
        "{0} and {1} have the same IP version: an ATM has one address for each on an interface"
    )]
    TwoOwn(IpAddr, IpAddr),
    #[error("{0} is a virtual address, it cannot be the ATM's own")]
    OwnIsVirtual(IpAddr),
}

/// Returns the state of a one-node cluster that has applied the configuration and is active.
pub(crate) fn replicated(
    source: String,
    hosts: BTreeMap<String, IpAddr>,
) -> Result<(State, Epoch), SetupError> {
    let mut state = State::default();
    let mut apply = |control| {
        if let Response::Refused(refusal) = state.apply(Command::Control(control)) {
            return Err(SetupError::Refused(refusal));
        }
        Ok(())
    };
    let by = "offline".to_owned();
    let config = Control::apply_text(source, hosts, None, &by).map_err(|found| {
        let mut errors = found.into_iter();
        let first = errors.find(|found| found.severity == Severity::Error);
        first.map_or(SetupError::Invalid(0, String::new()), |first| {
            SetupError::Invalid(first.line, first.message)
        })
    })?;
    apply(config)?;
    apply(Control::BeginEpoch {
        node: NodeId(1),
        name: by,
        term: 1,
        lease: LEASE,
        above: Default::default(),
    })?;
    let epoch = state
        .leader_epoch()
        .map_or(Epoch(0), |leader_epoch| leader_epoch.epoch);
    Ok((state, epoch))
}

pub(crate) struct ReplayIface {
    pub(crate) interface: Interface,
    /// The IP address that determines the interface's MAC address.
    pub(crate) own: IpAddr,
    networks: Vec<Prefix>,
}

/// Builds the ATM's interfaces with their addresses.
pub(crate) fn sides(
    interfaces: &[String],
    own: &[OwnAddress],
    mtu: Option<u16>,
    state: &State,
    network: &SimulatedHosts,
) -> Result<Vec<ReplayIface>, SetupError> {
    if interfaces.len() > INTERFACES_MAX {
        return Err(SetupError::TooMany(interfaces.len()));
    }
    let mut given = vec![Vec::new(); interfaces.len().max(1)];
    for own in own {
        let place = match &own.interface {
            None => Some(0),
            Some(name) => interfaces.iter().position(|known| known == name),
        };
        let there = place.and_then(|at| given.get_mut(at));
        let there = there.ok_or_else(|| {
            let name = own.interface.clone().unwrap_or_default();
            SetupError::UnknownInterface(name, own.address)
        })?;
        there.push(own.clone());
    }
    if given[0].is_empty() {
        given[0].push(first_atm(state).ok_or(SetupError::NoOwn)?.into());
    }
    let sides = given.iter().enumerate().map(|(at, own)| {
        let Some(first) = own.first() else {
            return Err(SetupError::NoOwnOn(interfaces[at].clone()));
        };
        side(first.address, own, mtu, state, network)
    });
    sides.collect()
}

fn first_atm(state: &State) -> Option<IpAddr> {
    let current = state.current()?;
    current.address(&current.config.atm_pool.atms.first()?.host)
}

fn side(
    first: IpAddr,
    own: &[OwnAddress],
    mtu: Option<u16>,
    state: &State,
    network: &SimulatedHosts,
) -> Result<ReplayIface, SetupError> {
    let mask = state
        .current()
        .and_then(|current| current.config.network_mask);
    let mac = network.mac(first);
    let mut interface = Interface {
        mac,
        address: None,
        prefix_len: mask.map_or(PREFIX_LEN, |mask| mask.0),
        address6: None,
        link_local: Some(link_local(mac)),
        mtu: mtu.unwrap_or(MTU),
    };
    let mut networks = Vec::new();
    for &OwnAddress {
        address,
        prefix_len,
        ..
    } in own
    {
        if is_virtual(state, address) {
            return Err(SetupError::OwnIsVirtual(address));
        }
        let same_family = |network: &&OwnAddress| network.address.is_ipv4() == address.is_ipv4();
        if let Some(other) = own.iter().find(same_family)
            && other.address != address
        {
            return Err(SetupError::TwoOwn(other.address, address));
        }
        let prefix_len = match address {
            IpAddr::V4(v4) => {
                interface.address = Some(v4);
                interface.prefix_len = prefix_len.unwrap_or(interface.prefix_len);
                interface.prefix_len
            }
            IpAddr::V6(v6) => {
                interface.address6 = Some(v6);
                prefix_len.unwrap_or(PREFIX_LEN6)
            }
        };
        networks.push(Prefix::new(address, prefix_len));
    }
    Ok(ReplayIface {
        interface,
        own: first,
        networks,
    })
}

/// Builds the next-hop lookup. An address is reached through the interface that has its network, a
/// VIP through its configured device, and anything else through the first interface. There is no
/// routing table, so every host is its own next hop.
pub(crate) fn next_hop(interfaces: &[String], sides: &[ReplayIface], state: &State) -> NextHop {
    let mut places = Vec::new();
    for (iface, side) in IfaceId::all().zip(sides) {
        places.extend(side.networks.iter().map(|network| (*network, iface)));
    }
    let hosts = state.current().into_iter();
    let hosts = hosts.flat_map(|current| &current.config.virtual_hosts);
    for (vip, device) in hosts.flat_map(|host| &host.devices) {
        let mut ifaces = IfaceId::all().zip(interfaces);
        if let Some((iface, _)) = ifaces.find(|(_, name)| *name == device) {
            places.push((Prefix::new(*vip, u8::MAX), iface));
        }
    }
    // The longest prefix wins, as in the kernel.
    places.sort_by_key(|(network, _)| Reverse(network.length()));
    NextHop::new(move |address| {
        let place = places.iter().find(|(network, _)| network.contains(address));
        let iface = place.map_or(IfaceId::FIRST, |(_, iface)| *iface);
        Some(Hop { iface, address })
    })
}

pub(crate) fn is_virtual(state: &State, address: IpAddr) -> bool {
    state.services().values().any(|entry| entry.vip == address)
}

/// Derives an interface's link-local address from its MAC address (RFC 4291 §2.5.6 and appendix A).
fn link_local(mac: MacAddr) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac.0;
    let word = |high, low| u16::from_be_bytes([high, low]);
    Ipv6Addr::new(
        0xfe80,
        0,
        0,
        0,
        word(a ^ 2, b),
        word(c, 0xff),
        word(0xfe, d),
        word(e, f),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_reached_by_the_interface_that_has_its_network() {
        let conf = "\
            Services\n  Service web tcp:80 connect\nEndServices\n\
            Servers\n  Server serv1 172.16.0.11 tunnel\nEndServers\n\
            ServerPool Pool\n  AddServer serv1 web/1\nEndServerPool\n\
            AtmPool ATMs\n  AddAtm 10.0.0.1\nEndAtmPool\n\
            VirtualHost www\n  Address 10.0.0.100\n  Address 192.0.2.1 dev eth1\n  Address 192.0.2.2 dev eth7\n  \
            AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n";
        let (state, _) = replicated(conf.to_owned(), BTreeMap::new()).unwrap();
        let interfaces = ["eth0", "eth1", "eth2"].map(str::to_owned);
        let own = [
            ("eth1", "172.16.0.1", Some(12)),
            ("eth1", "2001:db8::1", None),
            ("eth2", "172.17.0.1", None),
        ];
        let own = own.map(|(name, address, prefix_len)| OwnAddress {
            interface: Some(name.to_owned()),
            address: address.parse().unwrap(),
            prefix_len,
        });
        let sides = sides(&interfaces, &own, None, &state, &SimulatedHosts::default()).unwrap();
        let next_hop = next_hop(&interfaces, &sides, &state);
        for (address, iface) in [
            ("10.0.0.100", 0),
            ("198.51.100.1", 0),
            ("172.16.0.11", 1),
            ("172.17.0.11", 2),
            ("172.17.1.11", 1),
            ("2001:db8::b", 1),
            ("2001:db8:0:1::b", 0),
            ("192.0.2.1", 1),
            // Like the daemon, fall back to the first interface if the device is unknown.
            ("192.0.2.2", 0),
        ] {
            let address: IpAddr = address.parse().unwrap();
            let iface = IfaceId(iface);
            assert_eq!(next_hop.lookup(address), Some(Hop { iface, address }));
        }
    }

    #[test]
    fn a_link_local_address_is_made_of_the_mac_address() {
        let mac = MacAddr([0x02, 0x00, 0x0a, 0x00, 0x00, 0x01]);
        assert_eq!(link_local(mac).to_string(), "fe80::aff:fe00:1");
    }
}
