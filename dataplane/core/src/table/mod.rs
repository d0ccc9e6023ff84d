//! The forwarding table: the part of the replicated state that the packet path needs. It is
//! replaced as a whole between two batches of frames.

mod client_servers;
mod compile;
pub(crate) mod hash_tables;
pub(crate) mod hashing;
mod lists;
mod networks;
mod rotation;
pub(crate) mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler};
use model::connections::ecmp::RefSet;
use model::connections::sticky::StickyRules;
use model::ha::ownership::AddressRole;
use model::hashing::Hashing;
use model::ids::{ServerId, VirtualServiceId};
use model::notes::Stamp;
use model::{Prefix, SharedList};

pub use self::compile::HostView;
pub use self::networks::NetworkSet;
use crate::{HashingTable, Hop, IfaceId};

/// The limits of a forwarder that do not depend on the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The number of frames that may wait for notes or records. Each adds 2 KiB to a shared byte
    /// budget.
    pub pending_max: usize,
}

impl Default for Limits {
    /// Returns the daemon's limits, which cover 250 ms at 40,000 new connections per second.
    fn default() -> Self {
        Self {
            pending_max: 10_000,
        }
    }
}

/// One version of the forwarding table.
#[derive(Clone, Debug, Default)]
pub struct ForwardingTable {
    /// The Raft log index from which this table was compiled. A table with a lower index than the
    /// installed one is ignored.
    pub applied_index: u64,
    /// The time of day when the table is installed, in Unix milliseconds. Only slow start uses it.
    pub unix_ms: u64,
    /// The addresses that the lease holder owns: the VIPs, the `Gateway` of NAT servers, and the
    /// source addresses of full NAT. A removed VIP stays while it has connections. Frames for other
    /// addresses are left to the host.
    pub vips: Vec<IpAddr>,
    /// Maps addresses in `vips` to the interface on their network. Addresses not listed here are
    /// announced on the first interface.
    pub vip_ifaces: Vec<(IpAddr, IfaceId)>,
    /// The addresses in `vips` that are announced only by BGP, and not on any interface (ADR-0035).
    pub routed: Vec<IpAddr>,
    /// The addresses in `vips` that are assigned in the active ATM's kernel. The kernel receives
    /// all their traffic, except that for virtual services (ADR-0030).
    pub floating: Vec<IpAddr>,
    /// The VIPs that drop packets for unknown ports without a reply (`reject=silent`).
    pub silent_vips: Vec<IpAddr>,
    /// The addresses in `vips` that servers use as their router (`Gateway`).
    pub gateways: Vec<IpAddr>,
    /// The addresses of all ATMs. Packets from servers to these are exempt from SNAT.
    pub atms: Vec<IpAddr>,
    /// The servers that may use SNAT, and those that still have outbound connections.
    pub snat_servers: Vec<ServerId>,
    /// The routing table, for everything that the ATM sends to clients.
    pub next_hop: NextHop,
    /// The rules that keep a client on one server.
    pub sticky: StickyRules,
    /// Clients whose packets are dropped.
    pub blocked: Vec<Prefix>,
    /// The virtual services. A removed one stays, with an empty `share`, while it has connections.
    pub services: Vec<VirtualService>,
    /// The servers. A removed one stays while it has connections.
    pub servers: Vec<RealServer>,
    /// The size limit of the connection table (`NumConnections`).
    pub connections_max: usize,
    /// The idle time for which an established connection is guaranteed to be kept
    /// (`ConnectionTimeout`).
    pub connection_timeout: Duration,
    /// Whether the cluster's format level allows updates of phases.
    pub replicates_phases: bool,
    /// The least stamp of new notes, or `None` if the cluster's format level allows no notes.
    pub stamp: Option<Stamp>,
    /// Whether records now go to a fork, so that only this ATM has them.
    pub is_fork: bool,
    /// The idle time after which a connection no longer prevents its hashed server from changing.
    /// If `connection_timeout` is longer, that applies instead. `None` selects the protocol's
    /// limit: 2 h 4 min for TCP, and 5 min for UDP.
    pub longest_silence: Option<Duration>,
    /// The interval of gratuitous ARP and neighbour advertisements after the initial burst
    /// (`SendArpDelay`).
    pub send_arp_delay: Duration,
    pub roles: Roles,
    pub awaiting_firewall: AwaitingFirewall,
    /// See [`HashTables`](crate::HashTables). The forwarder itself fills a table that it lacks.
    pub hash_tables: Vec<HashingTable>,
}

/// The VIPs and servers whose firewall rules are not installed yet (ADR-0044). Usually empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AwaitingFirewall {
    /// These VIPs are not announced, and requests for their MAC address get no reply.
    pub vips: BTreeSet<IpAddr>,
    /// The NAT servers that get no new connections, by service. Each list is sorted.
    pub servers: BTreeMap<VirtualServiceId, Vec<ServerId>>,
}

impl ForwardingTable {
    /// Returns what this ATM may do for an address while its lease is valid.
    pub fn role(&self, address: IpAddr) -> AddressRole {
        self.roles.get(address)
    }
}

/// This ATM's role for each address (ADR-0036), and the progress of the hash tables (ADR-0037).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roles {
    pub addresses: BTreeMap<IpAddr, AddressRole>,
    /// The role for any address that is not listed.
    pub default: AddressRole,
    /// The slots of the open node leases.
    pub open_slots: RefSet,
    /// The low bits of the last epoch, which changes whenever a lease is opened.
    pub last_epoch: u32,
    /// See [`HostView::failing`].
    pub bypasses_log: bool,
    /// The latest version assigned to the hash table of any service.
    pub hashing_version: u32,
    /// The services with a hash table that some ATM has yet to confirm, sorted.
    pub spreading: Vec<VirtualServiceId>,
}

impl Default for Roles {
    fn default() -> Self {
        Self {
            addresses: BTreeMap::new(),
            default: AddressRole::LEADER,
            open_slots: RefSet::NONE,
            last_epoch: 0,
            bypasses_log: false,
            hashing_version: 0,
            spreading: Vec::new(),
        }
    }
}

impl Roles {
    fn get(&self, address: IpAddr) -> AddressRole {
        *self.addresses.get(&address).unwrap_or(&self.default)
    }

    /// Returns true if this ATM's lease covers every address, so that packets need no lookup.
    pub(crate) const fn has_all(&self) -> bool {
        !matches!(self.default, AddressRole::None)
    }
}

type Lookup = dyn Fn(Option<IpAddr>, IpAddr) -> Option<Hop> + Send + Sync;

/// A routing table, as a function from a source, if it is known, and a destination to a next hop.
#[derive(Clone)]
pub struct NextHop {
    rule: Arc<Lookup>,
    routers: Arc<[Hop]>,
    spares: Arc<[(Hop, IpAddr)]>,
    prefixes: Option<Arc<[Prefix]>>,
}

impl NextHop {
    /// Wraps a lookup function, which must be fast and must always give the same result.
    ///
    /// Functions cannot be compared, so a table with a new one ends the fast path's routes.
    /// Clone this value for as long as the routes stay the same.
    pub fn new(rule: impl Fn(IpAddr) -> Option<Hop> + Send + Sync + 'static) -> Self {
        Self::by_source(move |_, to| rule(to))
    }

    /// Like [`new`](Self::new), for a function that also gets the source address of a reply.
    pub fn by_source(
        rule: impl Fn(Option<IpAddr>, IpAddr) -> Option<Hop> + Send + Sync + 'static,
    ) -> Self {
        Self {
            rule: Arc::new(rule),
            routers: Arc::default(),
            spares: Arc::default(),
            prefixes: None,
        }
    }

    /// Lists all routers that the function can return. Every ATM keeps them resolved, and the fast
    /// path relies on that.
    #[must_use]
    pub fn with_routers(self, routers: impl IntoIterator<Item = Hop>) -> Self {
        Self {
            routers: routers.into_iter().collect(),
            ..self
        }
    }

    /// Pairs each default router with the routers on its interface that get its packets while it
    /// does not reply, the best first. They must all be among the [routers](Self::with_routers).
    #[must_use]
    pub fn with_spares(self, spares: impl IntoIterator<Item = (Hop, IpAddr)>) -> Self {
        Self {
            spares: spares.into_iter().collect(),
            ..self
        }
    }

    pub(crate) fn spares(&self) -> &[(Hop, IpAddr)] {
        &self.spares
    }

    /// Lists all networks that the function tells apart. Without them, the fast path needs a route
    /// for each client.
    #[must_use]
    pub fn with_prefixes(self, prefixes: BTreeSet<Prefix>) -> Self {
        Self {
            prefixes: Some(prefixes.into_iter().collect()),
            ..self
        }
    }

    pub(crate) fn prefixes(&self) -> Option<&[Prefix]> {
        self.prefixes.as_deref()
    }

    /// Returns whether the two routing tables have the same routers and share the same lookup
    /// function.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.rule, &other.rule) && self.routers == other.routers
    }

    pub(crate) fn routers(&self) -> &[Hop] {
        &self.routers
    }

    /// Returns the next hop towards an address, or `None` if there is no route.
    pub fn lookup(&self, address: IpAddr) -> Option<Hop> {
        (self.rule)(None, address)
    }

    /// Like [`lookup`](Self::lookup), for a reply from the address `from`.
    pub(crate) fn lookup_from(&self, from: IpAddr, to: IpAddr) -> Option<Hop> {
        (self.rule)(Some(from), to)
    }
}

impl Default for NextHop {
    /// Treats every address as on-link on the first interface.
    fn default() -> Self {
        static ON_LINK: LazyLock<NextHop> =
            LazyLock::new(|| NextHop::new(|address| Some(address.into())));
        ON_LINK.clone()
    }
}

impl fmt::Debug for NextHop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NextHop")
    }
}

/// A VIP, a protocol and ports, with the servers behind them. Within one table, each port of a VIP
/// and protocol belongs to one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualService {
    /// The id that sync records use for this service.
    pub id: VirtualServiceId,
    pub vip: IpAddr,
    pub protocol: Protocol,
    /// The ports that the service listens on. Empty if it is no longer configured.
    pub ports: Ports,
    /// Ports that the service had in earlier versions. Its connections continue on them, even if
    /// another service has taken the port.
    pub former_ports: Ports,
    /// The default port of `nat` servers, if it differs from the service's port.
    pub server_port: Option<u16>,
    /// Set for the SNAT service, through which the servers in `offering` connect to external hosts
    /// with the VIP as their source address. Its `share` is empty.
    pub outbound: bool,
    /// Set if each datagram is scheduled separately. Not allowed with `nat` servers.
    pub per_packet: bool,
    pub scheduler: Scheduler,
    /// Whether connections are replicated, and whether the first packet waits for a majority.
    pub replication: Replication,
    /// Set if an ATM that serves alone is no majority for it (`on-stall=wait`).
    pub needs_quorum: bool,
    /// Set if all ATMs are to forward it, so that a single owner must leave no notes.
    pub is_shared: bool,
    /// See [`State::has_retired`](model::state::State::has_retired).
    pub has_retired: bool,
    /// Set if packets for unknown connections are dropped without a reply (`reject=silent`).
    pub silent: bool,
    /// The limit on live connections per client, if any.
    pub max_per_client: Option<u32>,
    /// The `max-connections=` of the servers that have one, sorted.
    pub limits: SharedList<(ServerId, u32)>,
    /// The clients that may open connections (`allow=`). Empty allows all.
    pub allow: NetworkSet,
    /// An additional allow list for the clients of `former_ports`. Empty allows all.
    pub former_allow: NetworkSet,
    /// The time that a server takes to reach full weight after it rejoins `share`, if set.
    pub slow_start: Option<Duration>,
    /// With `slow_start`, the Unix times at which the servers came into rotation, where known.
    pub returned_ms: BTreeMap<ServerId, u64>,
    /// `timeout=`: the time without a packet after which a connection ends.
    pub idle_timeout: Option<Duration>,
    /// Set if servers are ejected when handshakes do not complete. Only TCP has handshakes.
    pub passive_checks: bool,
    /// `log=`: one connection in this many goes to the connection log.
    pub logs_one_in: Option<u32>,
    /// The healthy servers in rotation with their weights, in configuration order. A server of
    /// weight 0 takes only its sticky clients.
    pub share: SharedList<(ServerId, u16)>,
    /// The servers configured for this service. Connections to other servers end after
    /// `connection_timeout` without traffic.
    pub offering: SharedList<ServerId>,
    /// The healthy servers in `offering`, regardless of their admin state.
    pub serving: SharedList<ServerId>,
    /// The servers whose connections must be reset, sorted.
    pub reset: SharedList<ServerId>,
    /// The server sets from which connections' hashed servers are chosen (ADR-0032). Empty if the
    /// service has no hash table.
    pub hashing: Hashing,
}

/// A server behind a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealServer {
    /// The id that sync records use for this server.
    pub id: ServerId,
    pub address: IpAddr,
    /// The next hop: the server itself if it is on-link, and otherwise a router. `None` if there is
    /// no route.
    pub next_hop: Option<Hop>,
    /// Set if the server is this host. Its packets go to the local stack (ADR-0017).
    pub here: bool,
    /// The forwarding method. A `direct` server that is also an ATM is reached by `tunnel`.
    pub method: ForwardingMethod,
    /// The source address of packets to this server, if it uses full NAT.
    pub source: Option<IpAddr>,
    /// The port on which the server listens, if NAT replaces the port of the service.
    pub port: Option<u16>,
}
