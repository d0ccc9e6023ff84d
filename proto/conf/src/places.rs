//! Maps the parts of a configuration to their locations in the file. The map is separate from
//! `Config`, because most configurations are loaded from the replicated state.

use std::ops::Range;

/// Identifies a part of a [`Config`](super::Config) by its indices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigPath {
    /// The file as a whole.
    File,
    /// The `NAT` block.
    Nat,
    /// The line `nat.outbound[.0]`.
    Outbound(usize),
    /// The name of `user_checks[.0]`.
    UserCheck(usize),
    /// The name of `services[.0]`.
    Service(usize),
    /// The agent of `services[.0]`.
    ServiceAgent(usize),
    /// The `tls=` option of `services[.0]`.
    ServiceTls(usize),
    /// The `fallback=` option of `services[.0]`.
    ServiceFallback(usize),
    /// The `per-packet` flag of `services[.0]`.
    ServicePerPacket(usize),
    /// The name of `servers[.0]`.
    Server(usize),
    /// The host of `servers[.0]`.
    ServerHost(usize),
    /// The forwarding method of `servers[.0]`.
    ServerMethod(usize),
    /// The source address of `servers[.0]`.
    ServerSource(usize),
    /// The name of `server_pools[.0]`.
    ServerPool(usize),
    /// The server name in `server_pools[.0].servers[.1]`.
    AddServer(usize, usize),
    /// The offer `server_pools[.0].servers[.1].offers[.2]`.
    Offer(usize, usize, usize),
    /// The name of the ATM pool.
    AtmPool,
    /// The host of `atm_pool.atms[.0]`.
    Atm(usize),
    /// The host of `virtual_hosts[.0]`.
    VirtualHost(usize),
    /// The VIP `virtual_hosts[.0].addresses[.1]`.
    Address(usize, usize),
    /// The ATM pool's name in `virtual_hosts[.0]`.
    AddAtmPool(usize),
    /// The pool name `virtual_hosts[.0].server_pools[.1]`.
    AddServerPool(usize, usize),
}

type Span = Range<usize>;

/// The byte range of each part of a configuration, in the file that it was read from.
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
    pub(super) virtual_hosts: Vec<VirtualHostSpans>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceSpans {
    pub(super) name: Span,
    pub(super) agent: Span,
    pub(super) tls: Span,
    pub(super) fallback: Span,
    pub(super) per_packet: Span,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServerSpans {
    pub(super) name: Span,
    pub(super) host: Span,
    pub(super) method: Span,
    pub(super) source: Span,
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
    pub(super) addresses: Vec<Span>,
    pub(super) atm_pool: Span,
    pub(super) server_pools: Vec<Span>,
}

impl SourceMap {
    /// Returns the byte range of a part, or `0..0` if the file does not contain it.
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
            ConfigPath::Server(i) => Some(&self.servers.get(i)?.name),
            ConfigPath::ServerHost(i) => Some(&self.servers.get(i)?.host),
            ConfigPath::ServerMethod(i) => Some(&self.servers.get(i)?.method),
            ConfigPath::ServerSource(i) => Some(&self.servers.get(i)?.source),
            ConfigPath::ServerPool(i) => Some(&self.server_pools.get(i)?.name),
            ConfigPath::AddServer(pool, server) => Some(&add_server(pool, server)?.server),
            ConfigPath::Offer(pool, server, offer) => add_server(pool, server)?.offers.get(offer),
            ConfigPath::AtmPool => Some(&self.atm_pool),
            ConfigPath::Atm(i) => self.atms.get(i),
            ConfigPath::VirtualHost(i) => Some(&self.virtual_hosts.get(i)?.host),
            ConfigPath::Address(host, i) => self.virtual_hosts.get(host)?.addresses.get(i),
            ConfigPath::AddAtmPool(i) => Some(&self.virtual_hosts.get(i)?.atm_pool),
            ConfigPath::AddServerPool(host, i) => self.virtual_hosts.get(host)?.server_pools.get(i),
        }
    }
}
