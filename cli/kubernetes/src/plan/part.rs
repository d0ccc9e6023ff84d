//! The controller's copy of its part, and the changes that it makes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use proto::admin::v1::{
    ChangePartRequest, GetPartResponse, PartPool, PartServer, PartServerName, PartVirtualHost,
};

/// Separates the cluster from the sharing key in the `owner` of a virtual host.
const SHARING: &str = ", sharing ";

#[derive(Clone, Default)]
pub(crate) struct Part {
    /// Empty until the part has been read.
    pub(crate) name: String,
    pub(crate) version: u64,
    /// `NumServices`: the most ports that all Services may have.
    pub(super) services_max: usize,
    /// Whether the nodes keep the VIPs away from their own ports. Every request sets it.
    pub(super) dnat_on_servers: bool,
    /// The addresses of the hosts that have joined as `tunnel` servers.
    pub(super) tunnels: BTreeSet<IpAddr>,
    pub(super) ranges: Vec<RangeInclusive<IpAddr>>,
    /// The networks from which this part may take servers, each with whether it allows NAT.
    pub(super) networks: Vec<(IpNet, bool)>,
    /// Set if all ATMs forward at once, which rules out NAT and sticky clients.
    pub(super) is_all_active: bool,
    pub(super) hosts: BTreeMap<String, PartVirtualHost>,
    /// Maps each address to the names of its virtual hosts. No set is empty.
    pub(super) holders: BTreeMap<IpAddr, BTreeSet<String>>,
    pub(super) pools: BTreeMap<String, BTreeMap<String, PartServer>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    PutHost(PartVirtualHost),
    DeleteHost(String),
    /// The first field names the pool.
    PutServer(&'static str, PartServer),
    DeleteServer(&'static str, String),
    /// Sets `dnat_on_servers` again, after an operator has restored a part without it.
    EnableDnat,
}

impl Part {
    pub(crate) fn new(response: GetPartResponse) -> Self {
        let summary = response.summary.unwrap_or_default();
        let (ranges, networks) = (summary.addresses.iter(), summary.server_networks.iter());
        let tunnels = response.tunnel_addresses.iter();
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
            services_max: summary.services_max as usize,
            dnat_on_servers: summary.dnat_on_servers,
            tunnels: tunnels.filter_map(|it| it.parse().ok()).collect(),
            ..Self::default()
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
    pub(crate) fn request(&self, changes: &[Change]) -> ChangePartRequest {
        let mut request = ChangePartRequest {
            expected_version: Some(self.version),
            dnat_on_servers: Some(true),
            ..ChangePartRequest::default()
        };
        let mut pools = BTreeMap::<String, Vec<PartServer>>::new();
        for change in changes.iter().cloned() {
            match change {
                Change::EnableDnat => {}
                Change::PutHost(host) => {
                    // A pool must exist, even if there is no node for it yet.
                    let used = host.services.iter().map(|it| &it.pool);
                    for name in used.filter(|it| !self.pools.contains_key(*it)) {
                        pools.entry(name.clone()).or_default();
                    }
                    request.put_virtual_hosts.push(host);
                }
                Change::DeleteHost(name) => request.delete_virtual_hosts.push(name),
                Change::PutServer(pool, server) => {
                    pools.entry(pool.to_owned()).or_default().push(server);
                }
                Change::DeleteServer(pool, server) => {
                    let pool = pool.to_owned();
                    request.delete_servers.push(PartServerName { pool, server });
                }
            }
        }
        let pools = pools.into_iter();
        request.put_servers =
            Vec::from_iter(pools.map(|(name, servers)| PartPool { name, servers }));
        request
    }

    /// Updates this copy with changes that the ATMs have committed as `version`.
    pub(crate) fn apply(&mut self, changes: &[Change], version: u64) {
        (self.version, self.dnat_on_servers) = (version, true);
        for change in changes.iter().cloned() {
            match change {
                Change::EnableDnat => {}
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
    }

    pub(crate) fn has_host(&self, key: &super::Key) -> bool {
        self.hosts.contains_key(&key.host_name())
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
            self.holders
                .entry(address)
                .or_default()
                .insert(name.clone());
        }
    }

    fn delete_host(&mut self, name: &str) {
        for address in self.addresses(name) {
            let holders = self.holders.entry(address).or_default();
            holders.remove(name);
            if holders.is_empty() {
                self.holders.remove(&address);
            }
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
            Self::EnableDnat => "",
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
            Self::EnableDnat => f.write_str("set dnat_on_servers"),
        }
    }
}

/// Returns the `owner` of a virtual host. It records the sharing key, so that the decision to
/// share an address rests on the part's version like any other.
pub(super) fn join_owner(cluster: &str, sharing_key: Option<&str>) -> String {
    sharing_key.map_or_else(
        || cluster.to_owned(),
        |key| [cluster, SHARING, key].concat(),
    )
}

/// Returns the cluster that has created a virtual host, and its sharing key.
pub(super) fn split_owner(host: &PartVirtualHost) -> (&str, Option<&str>) {
    let both = host.owner.split_once(SHARING);
    both.map_or((&host.owner, None), |(cluster, key)| (cluster, Some(key)))
}

/// Parses a network or a single address, and clears the host bits. Like the ATMs, it converts an
/// IPv4-mapped network to IPv4 (RFC 4291 §2.5.5.2).
pub(super) fn parse_network(text: &str) -> Option<IpNet> {
    let single = || text.parse::<IpAddr>().ok().map(IpNet::from);
    let network: IpNet = text.parse().ok().or_else(single)?;
    let address = network.addr().to_canonical();
    let length = network
        .prefix_len()
        .checked_sub(96)
        .filter(|_| address != network.addr());
    let mapped = length.and_then(|length| IpNet::new(address, length).ok());
    Some(mapped.unwrap_or(network).trunc())
}
