//! What the replicated state says, compiled for the packet path. Swapped whole between two batches.

mod blocked;
mod compile;
pub(crate) mod services;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler};
use model::Prefix;
use model::ids::{ServerId, VirtualServiceId};
use model::sticky::StickyRules;

use crate::{Hop, IfaceId, MacAddr};

/// An interface that a forwarder works on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Our Ethernet address.
    pub mac: MacAddr,
    /// Our own IPv4 address: source of ARP requests and of the outer tunnel header.
    pub address: Ipv4Addr,
    /// Length of the connected network's prefix, 0..=32.
    pub prefix_len: u8,
    /// Our own global IPv6 address: source of the outer header of a tunnel over IPv6; `None`: we have none.
    pub address6: Option<Ipv6Addr>,
    /// Our link-local address: source of neighbour solicitations; `None`: IPv6 is off on this interface.
    pub link_local: Option<Ipv6Addr>,
    /// MTU in bytes (IP packet, without the Ethernet header).
    pub mtu: u16,
}

impl Interface {
    /// Whether an address is in the network of this interface: for IPv6 the /64 of our address.
    pub(crate) fn is_near(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(v4) => {
                let differs = v4.to_bits() ^ self.address.to_bits();
                differs.leading_zeros() >= self.prefix_len.into()
            }
            IpAddr::V6(v6) => self
                .address6
                .is_some_and(|own| own.octets()[..8] == v6.octets()[..8]),
        }
    }

    /// Whether an address stands for all hosts of the network of this interface (RFC 919).
    pub(crate) fn is_broadcast(&self, address: IpAddr) -> bool {
        let IpAddr::V4(v4) = address else {
            return false;
        };
        // Two hosts can do without (RFC 3021).
        let hosts = u32::MAX.checked_shr(self.prefix_len.into()).unwrap_or(0);
        hosts > 1 && self.is_near(address) && v4.to_bits() & hosts == hosts
    }
}

/// Bounds of one forwarder; all are counts of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Frames that wait for the records of their connections, of 2 KiB on average at most.
    pub pending_max: usize,
    /// Connections in all states (`NumConnections`).
    pub connections_max: usize,
}

/// One version of the forwarding table.
#[derive(Clone, Debug, Default)]
pub struct ForwardingTable {
    /// Raft index of the state it was compiled from: tables are installed in this order.
    pub applied_index: u64,
    /// Addresses this ATM speaks for when it holds the lease: the VIPs (also those no longer configured while connections live on
    /// them), the `Gateway` of servers behind NAT, and the source addresses of full NAT. Frames to any other address are the host's.
    pub vips: Vec<IpAddr>,
    /// By which interface each of them is announced; those that are missing by the first. It is the one whose network has the address, where there
    /// is one.
    pub vip_ifaces: Vec<(IpAddr, IfaceId)>,
    /// Those of them on which packets for a port without a service are dropped without an answer (`reject=silent`).
    pub silent_vips: Vec<IpAddr>,
    /// Those of them that hosts have as their router: a `Gateway`.
    pub gateways: Vec<IpAddr>,
    /// Addresses of this and the other ATMs: what servers send there is not for the outside.
    pub atms: Vec<IpAddr>,
    /// Servers that reach the outside through here, also those that no longer may while connections live that did.
    pub snat_servers: Vec<ServerId>,
    /// Where packets to a client go, where answers pass here.
    pub next_hop: NextHop,
    /// Which clients keep their server.
    pub sticky: StickyRules,
    /// Clients whose packets are dropped.
    pub blocked: Vec<Prefix>,
    /// Virtual services; also those no longer configured while connections live on them (they have no `share`).
    pub services: Vec<VirtualService>,
    /// Servers; also those no longer configured while connections live on them.
    pub servers: Vec<RealServer>,
    /// `NumConnections`.
    pub connections_max: usize,
    /// Idle time after which an established connection is closed (`ConnectionTimeout`).
    pub connection_timeout: Duration,
    /// Interval of the announcements (gratuitous ARP, unsolicited neighbour advertisements) after the burst at a failover (`SendArpDelay`).
    pub send_arp_delay: Duration,
}

/// Says by which interface packets to an address go, and there to itself or to a router; or (`None`) nowhere.
#[derive(Clone)]
pub struct NextHop(Arc<dyn Fn(IpAddr) -> Option<Hop> + Send + Sync>);

impl NextHop {
    /// As this function says. It has to be quick, and always to say the same.
    pub fn new(rule: impl Fn(IpAddr) -> Option<Hop> + Send + Sync + 'static) -> Self {
        Self(Arc::new(rule))
    }

    /// The next hop towards an address.
    pub fn lookup(&self, address: IpAddr) -> Option<Hop> {
        (self.0)(address)
    }
}

impl Default for NextHop {
    /// Everybody is on the network of the first interface.
    fn default() -> Self {
        Self::new(|address| Some(address.into()))
    }
}

impl fmt::Debug for NextHop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NextHop")
    }
}

/// VIP, protocol and ports, and who serves them. No two in a table have one port of one VIP and protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualService {
    /// Its number in the replicated records.
    pub id: VirtualServiceId,
    /// The VIP.
    pub vip: IpAddr,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Its ports; none when it is no longer configured.
    pub ports: Ports,
    /// Ports that it had in earlier versions: connections go on there, also where another service has the port now.
    pub former_ports: Ports,
    /// Its connections are those that the `offering` servers open to the outside, where the VIP stands for them; it has no `share`.
    pub outbound: bool,
    /// Each datagram is scheduled on its own; never with servers by `nat`.
    pub per_packet: bool,
    /// How new connections are shared out.
    pub scheduler: Scheduler,
    /// When a first packet may leave.
    pub replication: Replication,
    /// Packets for connections that do not exist are dropped without an answer (`reject=silent`).
    pub silent: bool,
    /// Most live connections that one client has to it; `None`: no limit.
    pub max_per_client: Option<u32>,
    /// Healthy servers that take new connections, with their weights (0 takes only those of sticky
    /// clients), in configuration order.
    pub share: Vec<(ServerId, u16)>,
    /// Servers that offer it. Connections to others end after `connection_timeout` of silence.
    pub offering: Vec<ServerId>,
    /// Healthy servers that offer it, whatever operators have ordered.
    pub serving: Vec<ServerId>,
    /// Servers that are down and whose connections are to be reset, sorted.
    pub reset: Vec<ServerId>,
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealServer {
    /// Its number in the replicated records.
    pub id: ServerId,
    /// Its address.
    pub address: IpAddr,
    /// Where frames to it go: to itself when it is on a connected network, else to the router towards it; `None`: nowhere.
    pub next_hop: Option<Hop>,
    /// It is this very host: its packets go to the host's own stack, and never to the wire (ADR-0012).
    pub here: bool,
    /// How packets reach it; a `direct` server that is an ATM is reached by `tunnel`.
    pub method: ForwardingMethod,
    /// Full NAT: the address that packets to it come from; else `None`.
    pub source: Option<IpAddr>,
}
