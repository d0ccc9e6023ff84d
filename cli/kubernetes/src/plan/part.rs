//! The controller's copy of its part, and the changes that it makes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use proto::admin::v1::{
    ChangePartRequest, GetPartResponse, PartPool, PartServer, PartServerName, PartVirtualHost,
};

pub(crate) struct Part {
    pub(super) name: String,
    version: u64,
    pub(super) ranges: Vec<RangeInclusive<IpAddr>>,
    /// The networks from which this part may take servers, each with whether it allows NAT.
    pub(super) networks: Vec<(IpNet, bool)>,
    /// Set if all ATMs forward at once, which rules out NAT and sticky clients.
    pub(super) is_all_active: bool,
    pub(super) hosts: BTreeMap<String, PartVirtualHost>,
    /// Maps each address to the name of its virtual host.
    pub(super) holders: BTreeMap<IpAddr, String>,
    pub(super) pools: BTreeMap<String, BTreeMap<String, PartServer>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    PutHost(PartVirtualHost),
    DeleteHost(String),
    /// The first field names the pool.
    PutServer(&'static str, PartServer),
    DeleteServer(&'static str, String),
}

impl Part {
    pub(crate) fn new(response: GetPartResponse) -> Self {
        let summary = response.summary.unwrap_or_default();
        let (ranges, networks) = (summary.addresses.iter(), summary.server_networks.iter());
        let mut part = Self {
            name: summary.name,
            version: summary.version,
            ranges: ranges
                .filter_map(|it| Some(it.first.parse().ok()?..=it.last.parse().ok()?))
                .collect(),
            networks: networks
                .filter_map(|it| Some((parse_network(&it.network)?, it.allows_nat)))
                .collect(),
            is_all_active: summary.active == "all",
            hosts: BTreeMap::new(),
            holders: BTreeMap::new(),
            pools: BTreeMap::new(),
        };
        for host in response.virtual_hosts {
            part.put_host(host);
        }
        for pool in response.pools {
            let servers = pool.servers.into_iter().map(|it| (it.name.clone(), it));
            part.pools.insert(pool.name, servers.collect());
        }
        part
    }

    /// Returns a request that succeeds only if the part still matches this copy.
    pub(crate) fn request(&self, change: Option<&Change>) -> ChangePartRequest {
        let mut request = ChangePartRequest {
            expected_version: Some(self.version),
            ..ChangePartRequest::default()
        };
        let pool = |name: &str, servers| PartPool {
            name: name.to_owned(),
            servers,
        };
        match change.cloned() {
            None => {}
            Some(Change::PutHost(host)) => {
                // A pool must exist, even if there is no node for it yet.
                let mut pools: Vec<&str> = host.services.iter().map(|it| &*it.pool).collect();
                pools.retain(|name| !self.pools.contains_key(*name));
                pools.sort_unstable();
                pools.dedup();
                request.put_servers = pools.iter().map(|name| pool(name, Vec::new())).collect();
                request.put_virtual_hosts = vec![host];
            }
            Some(Change::DeleteHost(name)) => request.delete_virtual_hosts = vec![name],
            Some(Change::PutServer(name, server)) => {
                request.put_servers = vec![pool(name, vec![server])];
            }
            Some(Change::DeleteServer(pool, server)) => {
                let pool = pool.to_owned();
                request.delete_servers = vec![PartServerName { pool, server }];
            }
        }
        request
    }

    /// Updates this copy with a change that the ATMs have committed as `version`.
    pub(crate) fn apply(&mut self, change: Change, version: u64) {
        self.version = version;
        match change {
            Change::PutHost(host) => self.put_host(host),
            Change::DeleteHost(name) => self.delete_host(&name),
            Change::PutServer(pool, server) => {
                let pool = self.pools.entry(pool.to_owned()).or_default();
                pool.insert(server.name.clone(), server);
            }
            Change::DeleteServer(pool, name) => {
                self.pools.get_mut(pool).and_then(|pool| pool.remove(&name));
            }
        }
    }

    /// Returns the addresses of a virtual host, or none if it does not exist.
    pub(super) fn addresses(&self, host: &str) -> Vec<IpAddr> {
        let addresses = self
            .hosts
            .get(host)
            .into_iter()
            .flat_map(|it| &it.addresses);
        addresses.filter_map(|it| it.parse().ok()).collect()
    }

    pub(super) fn servers(&self, pool: &str) -> impl Iterator<Item = &PartServer> {
        self.pools.get(pool).into_iter().flat_map(BTreeMap::values)
    }

    fn put_host(&mut self, host: PartVirtualHost) {
        let name = host.name.clone();
        self.delete_host(&name);
        self.hosts.insert(name.clone(), host);
        for address in self.addresses(&name) {
            self.holders.insert(address, name.clone());
        }
    }

    fn delete_host(&mut self, name: &str) {
        for address in self.addresses(name) {
            self.holders.remove(&address);
        }
        self.hosts.remove(name);
    }
}

impl Change {
    /// Returns the name of the virtual host or the server.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::PutHost(host) => &host.name,
            Self::PutServer(_, server) => &server.name,
            Self::DeleteHost(name) | Self::DeleteServer(_, name) => name,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        match self {
            Self::PutHost(_) => write!(f, "put virtual host {name}"),
            Self::DeleteHost(_) => write!(f, "delete virtual host {name}"),
            Self::PutServer(pool, server) if server.drained => write!(f, "drain {name} in {pool}"),
            Self::PutServer(pool, _) => write!(f, "put {name} into {pool}"),
            Self::DeleteServer(pool, _) => write!(f, "delete {name} from {pool}"),
        }
    }
}

/// Parses a network or a single address, and clears the host bits.
pub(super) fn parse_network(text: &str) -> Option<IpNet> {
    let single = || text.parse::<IpAddr>().ok().map(IpNet::from);
    Some(text.parse().ok().or_else(single)?.trunc())
}
