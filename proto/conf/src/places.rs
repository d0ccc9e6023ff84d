//! Maps configuration items to their locations in the file. The map is separate from `Config`,
//! because most configurations are loaded from the replicated state and not from a file.

use std::ops::Range;

/// Identifies an item in a [`Config`](super::Config). The fields of a variant are indices into the
/// configuration's lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigPath {
    /// The file as a whole.
    File,
    /// The `NAT` block.
    Nat,
    /// An `Outbound` line, by its index in `nat.outbound`.
    Outbound(usize),
    /// The name of a `UserCheck` block, by its index in `user_checks`.
    UserCheck(usize),
    /// A service's name, by its index in `services`.
    Service(usize),
    /// A service's check, by its index in `services`.
    ServiceAgent(usize),
    /// A service's `tls=` option, by its index in `services`.
    ServiceTls(usize),
    /// A service's `fallback=` option, by its index in `services`.
    ServiceFallback(usize),
    /// A service's `per-packet` flag, by its index in `services`.
    ServicePerPacket(usize),
    /// A service's `backups=` option, by its index in `services`.
    ServiceBackups(usize),
    /// A service's `mask=` option, by its index in `services`.
    ServiceMask(usize),
    /// A service's `sticky-group=` option, by its index in `services`.
    ServiceGroup(usize),
    /// The check on an `AddCheck` line. Holds the service index and the index into its `checks`.
    AddedAgent(usize, usize),
    /// The `tls=` option of an `AddCheck` line, with the same indices.
    AddedTls(usize, usize),
    /// A server's name, by its index in `servers`.
    Server(usize),
    /// A server's host, by its index in `servers`.
    ServerHost(usize),
    /// A server's forwarding method, by its index in `servers`.
    ServerMethod(usize),
    /// A server's `source=` address, by its index in `servers`.
    ServerSource(usize),
    /// A server's `port=`, by its index in `servers`.
    ServerPort(usize),
    /// A server pool's name, by its index in `server_pools`.
    ServerPool(usize),
    /// The server name on an `AddServer` line. Holds the pool index and the server's index within
    /// the pool.
    AddServer(usize, usize),
    /// A `<service>/<weight>` pair on an `AddServer` line. Holds the pool, server and offer
    /// indices.
    Offer(usize, usize, usize),
    /// The name of the ATM pool.
    AtmPool,
    /// An ATM's host, by its index in `atm_pool.atms`.
    Atm(usize),
    /// The argument of `TieBreaker`.
    TieBreaker,
    /// A virtual host's name or address, by its index in `virtual_hosts`.
    VirtualHost(usize),
    /// A virtual host's `active=` option, by its index in `virtual_hosts`.
    Active(usize),
    /// A virtual host's `prefer=` option, by its index in `virtual_hosts`.
    Prefer(usize),
    /// The VIP on an `Address` line. Holds the virtual host index and the address index.
    Address(usize, usize),
    /// A `Route` line. Holds the virtual host index and the index into its `routes`.
    Route(usize, usize),
    /// A `Rule` line. Holds the virtual host index and the index into its `rules`.
    Rule(usize, usize),
    /// The pool name on an `AddAtmPool` line. Holds the virtual host index.
    AddAtmPool(usize),
    /// The pool name on an `AddServerPool` line. Holds the virtual host index and the index into
    /// its `server_pools`.
    AddServerPool(usize, usize),
    /// A part's name, by its index in `parts`.
    Part(usize),
    /// An `Addresses` line. Holds the part index and the index into its `addresses`.
    Addresses(usize, usize),
    /// A `ServerNetwork` line. Holds the part index and the index into its `server_networks`.
    ServerNetwork(usize, usize),
}

type Span = Range<usize>;

/// The byte range of each configuration item in the source file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceMap {
    pub(super) nat: Span,
    pub(super) outbound: Vec<Span>,
    pub(super) user_checks: Vec<Span>,
    pub(super) services: Vec<ServiceSpans>,
    pub(super) servers: Vec<ServerSpans>,
    pub(super) server_pools: Vec<PoolSpans>,
    pub(super) atm_pool: Span,
    pub(super) atms: Vec<Span>,
    pub(super) tie_breaker: Span,
    pub(super) virtual_hosts: Vec<VirtualHostSpans>,
    pub(super) parts: Vec<PartSpans>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PartSpans {
    pub(super) name: Span,
    pub(super) addresses: Vec<Span>,
    pub(super) server_networks: Vec<Span>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceSpans {
    pub(super) name: Span,
    pub(super) agent: Span,
    pub(super) tls: Span,
    pub(super) fallback: Span,
    pub(super) per_packet: Span,
    pub(super) backups: Span,
    pub(super) mask: Span,
    pub(super) group: Span,
    pub(super) checks: Vec<AddCheckSpans>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AddCheckSpans {
    pub(super) agent: Span,
    pub(super) tls: Span,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServerSpans {
    pub(super) name: Span,
    pub(super) host: Span,
    pub(super) method: Span,
    pub(super) source: Span,
    pub(super) port: Span,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PoolSpans {
    pub(super) name: Span,
    pub(super) servers: Vec<AddServerSpans>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AddServerSpans {
    pub(super) server: Span,
    pub(super) offers: Vec<Span>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VirtualHostSpans {
    pub(super) host: Span,
    pub(super) active: Span,
    pub(super) prefer: Span,
    pub(super) addresses: Vec<Span>,
    pub(super) routes: Vec<Span>,
    pub(super) rules: Vec<Span>,
    pub(super) atm_pool: Span,
    pub(super) server_pools: Vec<Span>,
}

impl SourceMap {
    /// Returns the byte range of an item, or `0..0` if the file does not contain it.
    #[must_use]
    pub fn span(&self, subject: ConfigPath) -> Range<usize> {
        self.find(subject).cloned().unwrap_or_default()
    }

    fn find(&self, subject: ConfigPath) -> Option<&Span> {
        let add_server =
            |pool: usize, server: usize| self.server_pools.get(pool)?.servers.get(server);
        match subject {
            ConfigPath::File => None,
            ConfigPath::Nat => Some(&self.nat),
            ConfigPath::Outbound(i) => self.outbound.get(i),
            ConfigPath::UserCheck(i) => self.user_checks.get(i),
            ConfigPath::Service(i) => Some(&self.services.get(i)?.name),
            ConfigPath::ServiceAgent(i) => Some(&self.services.get(i)?.agent),
            ConfigPath::ServiceTls(i) => Some(&self.services.get(i)?.tls),
            ConfigPath::ServiceFallback(i) => Some(&self.services.get(i)?.fallback),
            ConfigPath::ServicePerPacket(i) => Some(&self.services.get(i)?.per_packet),
            ConfigPath::ServiceBackups(i) => Some(&self.services.get(i)?.backups),
            ConfigPath::ServiceMask(i) => Some(&self.services.get(i)?.mask),
            ConfigPath::ServiceGroup(i) => Some(&self.services.get(i)?.group),
            ConfigPath::AddedAgent(i, at) => Some(&self.services.get(i)?.checks.get(at)?.agent),
            ConfigPath::AddedTls(i, at) => Some(&self.services.get(i)?.checks.get(at)?.tls),
            ConfigPath::Server(i) => Some(&self.servers.get(i)?.name),
            ConfigPath::ServerHost(i) => Some(&self.servers.get(i)?.host),
            ConfigPath::ServerMethod(i) => Some(&self.servers.get(i)?.method),
            ConfigPath::ServerSource(i) => Some(&self.servers.get(i)?.source),
            ConfigPath::ServerPort(i) => Some(&self.servers.get(i)?.port),
            ConfigPath::ServerPool(i) => Some(&self.server_pools.get(i)?.name),
            ConfigPath::AddServer(pool, server) => Some(&add_server(pool, server)?.server),
            ConfigPath::Offer(pool, server, offer) => add_server(pool, server)?.offers.get(offer),
            ConfigPath::AtmPool => Some(&self.atm_pool),
            ConfigPath::Atm(i) => self.atms.get(i),
            ConfigPath::VirtualHost(i) => Some(&self.virtual_hosts.get(i)?.host),
            ConfigPath::Active(i) => Some(&self.virtual_hosts.get(i)?.active),
            ConfigPath::Prefer(i) => Some(&self.virtual_hosts.get(i)?.prefer),
            ConfigPath::Address(host, i) => self.virtual_hosts.get(host)?.addresses.get(i),
            ConfigPath::TieBreaker => Some(&self.tie_breaker),
            ConfigPath::Route(host, i) => self.virtual_hosts.get(host)?.routes.get(i),
            ConfigPath::Rule(host, i) => self.virtual_hosts.get(host)?.rules.get(i),
            ConfigPath::AddAtmPool(i) => Some(&self.virtual_hosts.get(i)?.atm_pool),
            ConfigPath::AddServerPool(host, i) => self.virtual_hosts.get(host)?.server_pools.get(i),
            ConfigPath::Part(i) => Some(&self.parts.get(i)?.name),
            ConfigPath::Addresses(part, i) => self.parts.get(part)?.addresses.get(i),
            ConfigPath::ServerNetwork(part, i) => self.parts.get(part)?.server_networks.get(i),
        }
    }
}
