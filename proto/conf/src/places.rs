//! Where in a file each part of a checked configuration stands. Kept beside it, since most have no file.

use std::ops::Range;

/// A part of a [`Config`](super::Config), by its indices there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigPath {
    /// The file as a whole.
    File,
    /// `nat`.
    Nat,
    /// `nat.outbound[.0]`.
    Outbound(usize),
    /// `user_checks[.0]`: its name.
    UserCheck(usize),
    /// `services[.0]`: its name.
    Service(usize),
    /// `services[.0]`: its agent.
    ServiceAgent(usize),
    /// `services[.0]`: its `tls=`.
    ServiceTls(usize),
    /// `services[.0]`: its fallback.
    ServiceFallback(usize),
    /// `services[.0]`: its `per-packet`.
    ServicePerPacket(usize),
    /// `servers[.0]`: its name.
    Server(usize),
    /// `servers[.0]`: its host.
    ServerHost(usize),
    /// `servers[.0]`: its forwarding method.
    ServerMethod(usize),
    /// `servers[.0]`: its source address.
    ServerSource(usize),
    /// `server_pools[.0]`: its name.
    ServerPool(usize),
    /// `server_pools[.0].servers[.1]`: the server's name.
    AddServer(usize, usize),
    /// `server_pools[.0].servers[.1].offers[.2]`.
    Offer(usize, usize, usize),
    /// `atm_pool`: its name.
    AtmPool,
    /// `atm_pool.atms[.0]`: its host.
    Atm(usize),
    /// `virtual_hosts[.0]`: its host.
    VirtualHost(usize),
    /// `virtual_hosts[.0].addresses[.1]`.
    Address(usize, usize),
    /// `virtual_hosts[.0].atm_pool`.
    AddAtmPool(usize),
    /// `virtual_hosts[.0].server_pools[.1]`.
    AddServerPool(usize, usize),
}

type Span = Range<usize>;

/// Spans of the parts of one configuration, in the file it was read from.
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
    /// Bytes of the text of a part; empty, at the beginning of the file, for what the file does not have.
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
