//! Indexes which servers offer which virtual services.
//!
//! The configuration links them by name, through virtual hosts and pools. The links are resolved
//! once per configuration, and virtual services with identical links share the result. The index
//! therefore grows with the sum of the services and the servers, not their product (ADR-0041).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::{AddServer, Config, ForwardingMethod, HostAddr, Offer, OnDown, PooledService, Service};

use crate::SharedList;
use crate::config::catalog::Catalog;
use crate::config::entries::{ServerEntry, ServiceEntry};
use crate::config::parts::owner_of;
use crate::ids::{ServerId, VirtualServiceId};

/// An index of the services that each configured server offers. It is derived from the
/// configuration, and is not stored in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offers {
    /// Sorted by name.
    groups: Vec<ServerGroup>,
    /// The position in `groups` of each configured virtual service. Each pass over the services
    /// reads this and `settings`, so both are indexed by ID.
    group_of: Vec<Option<usize>>,
    settings: Vec<Option<Settings>>,
    by_server: BTreeMap<ServerId, ServerOffers>,
    /// The names of the `Service` lines that have a single writer.
    pub(crate) single_writers: BTreeSet<String>,
    /// The names of the `Service` lines that have `on-down=reset`.
    pub(crate) resetting: BTreeSet<String>,
}

/// The servers shared by all virtual services that have the same pools and service name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerGroup {
    /// The service name that the servers' offers and health checks use.
    pub name: String,
    /// The servers in the pools, with their weights, in file order.
    pub weights: Vec<(ServerId, u16)>,
    /// The servers of `weights` that only stand in for the others, in file order.
    pub backups: Vec<ServerId>,
    /// The `max-connections=` of the servers that have one, sorted.
    pub limits: SharedList<(ServerId, u32)>,
    /// The sorry servers, in file order.
    pub fallbacks: Vec<ServerId>,
    /// The servers of `weights` and `fallbacks`, sorted.
    pub servers: SharedList<ServerId>,
    /// The virtual services, sorted. There is at least one.
    pub services: Vec<VirtualServiceId>,
    pub(crate) vips: BTreeSet<IpAddr>,
    pub(crate) is_checked_at_vips: bool,
    /// True if the services are [`conf::PooledService`]s.
    pub(crate) is_pooled: bool,
    /// True if every service in the group has a selective check.
    pub is_selective: bool,
}

/// The position of a virtual service's settings in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settings {
    Named(usize),
    Pooled { host: usize, service: usize },
}

/// The services of one configured server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerOffers {
    /// The sorted indices of the groups that contain the server.
    groups: Vec<usize>,
    /// The position of the first pool that lists the server.
    pub(crate) pool: Option<usize>,
    pub(crate) is_pinged: bool,
    /// For a server of a part, the names of the file's `Server` lines for the same host.
    pub(crate) lines: Vec<String>,
}

/// Identifies a [`ServerGroup`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    name: &'a str,
    pools: &'a [String],
    /// For pooled services, whether the VIPs are IPv4 addresses.
    is_ipv4: Option<bool>,
}

/// Maps each pool and service name to the servers' names and weights, in file order.
pub(crate) type PoolOffers<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Vec<(&'a str, u16)>>>;

pub(crate) fn pool_offers(config: &Config) -> PoolOffers<'_> {
    let mut pools = PoolOffers::new();
    for pool in &config.server_pools {
        let services = pools.entry(pool.name.as_str()).or_default();
        for added in &pool.servers {
            for offer in &added.offers {
                let servers = services.entry(offer.service.as_str()).or_default();
                servers.push((added.server.as_str(), offer.weight));
            }
        }
    }
    pools
}

/// Returns the lines and offers that match `is_meant`, by pool and service name, in file order.
fn special_offers(
    config: &Config,
    is_meant: fn(&AddServer, &Offer) -> bool,
) -> BTreeMap<(&str, &str), Vec<(&String, &Offer)>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for pool in &config.server_pools {
        for added in &pool.servers {
            for offer in added.offers.iter().filter(|it| is_meant(added, it)) {
                let key = (pool.name.as_str(), offer.service.as_str());
                found.entry(key).or_default().push((&added.server, offer));
            }
        }
    }
    found
}

/// Returns the position of each entry of `config.services`, by its name.
pub(crate) fn service_positions(config: &Config) -> BTreeMap<&str, usize> {
    let names = config.services.iter().map(|service| service.name.as_str());
    names.zip(0..).collect()
}

impl Offers {
    /// Builds the index for `config`, using the IDs in `servers` and `services`.
    pub(crate) fn new(
        config: &Config,
        servers: &BTreeMap<ServerId, ServerEntry>,
        services: &BTreeMap<VirtualServiceId, ServiceEntry>,
    ) -> Self {
        let names = |is_meant: fn(&Service) -> bool| {
            let meant = config.services.iter().filter(|it| is_meant(it));
            meant.map(|it| it.name.clone()).collect()
        };
        let mut offers = Self {
            single_writers: names(Service::is_single_writer),
            resetting: names(|it| it.on_down == OnDown::Reset),
            ..Self::default()
        };
        let last = services.iter().rfind(|(_, entry)| entry.configured);
        let len = last.map_or(0, |(id, _)| usize::from(id.0) + 1);
        (offers.group_of, offers.settings) = (vec![None; len], vec![None; len]);
        let configured = servers.iter().filter(|(_, entry)| entry.configured);
        let ids: BTreeMap<&str, ServerId> = configured
            .map(|(id, entry)| (entry.name.as_str(), *id))
            .collect();
        offers.add_servers(config, &ids);
        offers.add_lines(servers, &ids);
        let (pools, positions) = (pool_offers(config), service_positions(config));
        let all_backups = special_offers(config, |added, _| added.is_backup);
        let all_limits = special_offers(config, |_, offer| offer.max_connections.is_some());
        let id_of = |name: &String| ids.get(name.as_str()).copied();
        for (key, members) in offers.add_services(config, &pools, &positions, services) {
            let Some(service) = positions.get(key.name).map(|at| &config.services[*at]) else {
                continue;
            };
            let can_serve = |server: &ServerEntry| {
                let is_ipv4 = server.address.is_ipv4();
                server.method == ForwardingMethod::Tunnel
                    || key.is_ipv4.is_none_or(|wanted| wanted == is_ipv4)
            };
            let listed = key.pools.iter();
            let listed = listed.filter_map(|pool| pools.get(pool.as_str())?.get(key.name));
            let listed = listed.flatten();
            let listed = listed.filter_map(|(name, weight)| Some((*ids.get(name)?, *weight)));
            let weights = merged(listed.filter(|(id, _)| servers.get(id).is_some_and(can_serve)));
            let backups = key.pools.iter();
            let backups = backups.filter_map(|pool| all_backups.get(&(pool.as_str(), key.name)));
            let backups = Vec::from_iter(backups.flatten().filter_map(|it| id_of(it.0)));
            let limits = key.pools.iter();
            let limits = limits.filter_map(|pool| all_limits.get(&(pool.as_str(), key.name)));
            let limits = limits.flatten();
            let limits = limits.filter_map(|(name, it)| id_of(name).zip(it.max_connections));
            let limits = BTreeSet::from_iter(limits).into_iter().collect();
            let fallbacks = Vec::from_iter(service.fallbacks.iter().filter_map(id_of));
            let all = BTreeSet::from_iter(weights.iter().map(|it| &it.0).chain(&fallbacks));
            let servers = all.into_iter().copied().collect();
            let entries = members.iter().filter_map(|id| services.get(id));
            let is_selective = members.iter().all(|id| match offers.settings(*id) {
                Some(Settings::Pooled { host, service }) => {
                    config.virtual_hosts[host].services[service].is_selective
                }
                Some(Settings::Named(_)) | None => false,
            });
            offers.add_group(ServerGroup {
                is_selective,
                name: key.name.to_owned(),
                weights,
                backups,
                limits,
                fallbacks,
                servers,
                vips: entries.map(|entry| entry.vip).collect(),
                services: members,
                is_checked_at_vips: config.is_checked_at_vips(service),
                is_pooled: key.is_ipv4.is_some(),
            });
        }
        offers
    }

    fn add_servers(&mut self, config: &Config, ids: &BTreeMap<&str, ServerId>) {
        for server in &config.servers {
            if let Some(id) = ids.get(server.name.as_str()) {
                self.by_server.entry(*id).or_default().is_pinged = !server.noping;
            }
        }
        for (position, pool) in config.server_pools.iter().enumerate() {
            for added in &pool.servers {
                if let Some(id) = ids.get(added.server.as_str()) {
                    let server = self.by_server.entry(*id).or_default();
                    server.pool.get_or_insert(position);
                }
            }
        }
    }

    /// Links the servers of parts to the operator's lines. A line with `port=` stands for one
    /// program, and not for its host.
    fn add_lines(
        &mut self,
        servers: &BTreeMap<ServerId, ServerEntry>,
        ids: &BTreeMap<&str, ServerId>,
    ) {
        let mut lines = BTreeMap::<IpAddr, Vec<String>>::new();
        let whole_hosts = servers
            .values()
            .filter(|it| it.configured && it.port.is_none());
        for line in whole_hosts.filter(|it| owner_of(&it.name).is_none()) {
            let at_address = lines.entry(line.address).or_default();
            at_address.push(line.name.clone());
        }
        for (name, id) in ids.iter().filter(|(name, _)| owner_of(name).is_some()) {
            // A server with two addresses has two entries, and the line may have either address.
            let first = name.strip_suffix("/2").filter(|it| ids.contains_key(it));
            let first = first.unwrap_or(name);
            let both = [ids.get(first), ids.get(format!("{first}/2").as_str())];
            let found = both.into_iter().flatten();
            let found = found.filter_map(|id| lines.get(&servers.get(id)?.address));
            self.by_server.entry(*id).or_default().lines = found.flatten().cloned().collect();
        }
    }

    /// Looks up each configured service's settings, and returns the services by group. Skips
    /// removed services, because that set can change without a configuration change.
    fn add_services<'a>(
        &mut self,
        config: &'a Config,
        pools: &PoolOffers<'_>,
        positions: &BTreeMap<&str, usize>,
        services: &'a BTreeMap<VirtualServiceId, ServiceEntry>,
    ) -> BTreeMap<GroupKey<'a>, Vec<VirtualServiceId>> {
        let names = config.virtual_hosts.iter().map(|host| match &host.host {
            HostAddr::Name(name) => Cow::from(name),
            HostAddr::Address(address) => address.to_string().into(),
        });
        let mut hosts = Vec::from_iter(names.zip(0_usize..));
        hosts.sort();
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for (id, entry) in services.iter().filter(|(_, entry)| entry.configured) {
            let named = positions.get(entry.name.as_str());
            let settings = &mut self.settings[usize::from(id.0)];
            *settings = named.map(|at| Settings::Named(*at));
            // Several `VirtualHost` blocks may have the same name, so find one that has this
            // service.
            let has_service = |at: &&usize| {
                let host = &config.virtual_hosts[**at];
                let mut own = host
                    .server_pools
                    .iter()
                    .filter_map(|it| pools.get(it.as_str()));
                own.any(|offered| offered.contains_key(entry.name.as_str()))
                    && (host.addresses.is_empty() || host.addresses.contains(&entry.vip))
            };
            let rest = &hosts[hosts.partition_point(|it| *it.0 < *entry.virtual_host)..];
            let same = rest.iter().take_while(|it| it.0 == entry.virtual_host);
            let same = same.map(|(_, at)| at);
            let Some(&host) = same.clone().find(has_service).or_else(|| same.last()) else {
                continue;
            };
            let own = &config.virtual_hosts[host];
            let mut pooled = own.services.iter().enumerate();
            let key = match pooled.find(|(_, it)| it.service.name == entry.name) {
                Some((service, pooled)) => {
                    *settings = Some(Settings::Pooled { host, service });
                    GroupKey {
                        name: &pooled.offered_as,
                        pools: std::slice::from_ref(&pooled.pool),
                        is_ipv4: Some(entry.vip.is_ipv4()),
                    }
                }
                None => GroupKey {
                    name: &entry.name,
                    pools: &own.server_pools,
                    is_ipv4: None,
                },
            };
            members.entry(key).or_default().push(*id);
        }
        members
    }

    fn add_group(&mut self, group: ServerGroup) {
        let position = self.groups.len();
        for server in &group.servers {
            let server = self.by_server.entry(*server).or_default();
            server.groups.push(position);
        }
        for id in &group.services {
            self.group_of[usize::from(id.0)] = Some(position);
        }
        self.groups.push(group);
    }

    /// Returns the position of a configured service's group among all groups.
    pub(crate) fn position(&self, service: VirtualServiceId) -> Option<usize> {
        *self.group_of.get(usize::from(service.0))?
    }

    fn settings(&self, service: VirtualServiceId) -> Option<Settings> {
        *self.settings.get(usize::from(service.0))?
    }

    fn group(&self, service: VirtualServiceId) -> Option<&ServerGroup> {
        self.groups.get(self.position(service)?)
    }

    /// Returns the servers in the pools of a virtual service, with their weights, in file order.
    pub(crate) fn weights(&self, service: VirtualServiceId) -> &[(ServerId, u16)] {
        self.group(service).map_or(&[], |group| &group.weights)
    }

    /// Returns the services of a server, or `None` if the server is not configured.
    pub(crate) fn of_server(&self, server: ServerId) -> Option<&ServerOffers> {
        self.by_server.get(&server)
    }

    /// Returns the groups that contain `server`, sorted by name.
    pub(crate) fn groups_of(&self, server: ServerId) -> impl Iterator<Item = &ServerGroup> {
        let positions = self.of_server(server).into_iter().flat_map(|it| &it.groups);
        positions.map(|at| &self.groups[*at])
    }

    /// Returns the groups in which a server offers a service.
    fn groups_named(&self, server: ServerId, service: &str) -> impl Iterator<Item = &ServerGroup> {
        let positions = self.of_server(server).map_or(&[][..], |it| &it.groups);
        let first = positions.partition_point(|at| self.groups[*at].name.as_str() < service);
        let groups = positions[first..].iter().map(|at| &self.groups[*at]);
        groups.take_while(move |group| group.name == service)
    }

    /// Returns true if the check only detects whether the server runs the service.
    pub(crate) fn is_selective(&self, server: ServerId, service: &str) -> bool {
        let mut groups = self.groups_named(server, service).peekable();
        groups.peek().is_some() && groups.all(|group| group.is_selective)
    }

    /// Returns the VIPs at which a server offers a service, sorted.
    pub(crate) fn vips(
        &self,
        server: ServerId,
        service: &str,
    ) -> impl ExactSizeIterator<Item = IpAddr> {
        let groups = self.groups_named(server, service);
        BTreeSet::from_iter(groups.flat_map(|group| &group.vips).copied()).into_iter()
    }

    /// Returns true if both have the same health check targets: servers, service names, and VIPs
    /// for services that are checked at their VIPs.
    pub(crate) fn has_targets_of(&self, other: &Self) -> bool {
        let is_same = |(one, other): (&ServerGroup, &ServerGroup)| {
            one.name == other.name && (!one.is_checked_at_vips || one.vips == other.vips)
        };
        self.by_server == other.by_server
            && self.groups.len() == other.groups.len()
            && self.groups.iter().zip(&other.groups).all(is_same)
    }
}

impl Catalog {
    /// Returns the server groups of all configured virtual services, without duplicates.
    pub fn server_groups(&self) -> &[ServerGroup] {
        &self.offers.groups
    }

    /// Returns the servers of a virtual service, or `None` if it is removed or outbound.
    pub fn server_group(&self, service: VirtualServiceId) -> Option<&ServerGroup> {
        self.offers.group(service)
    }

    /// Returns the service name used in verdicts and admin states. This is the virtual service's
    /// own name, except for a [`conf::PooledService`].
    pub fn offered_as(&self, service: VirtualServiceId) -> &str {
        match self.server_group(service) {
            Some(group) => &group.name,
            None => self.services.get(&service).map_or("", |entry| &entry.name),
        }
    }

    /// Returns a virtual service's settings. A removed service uses the `Service` line with the
    /// same name, if one still exists.
    pub fn settings(&self, service: VirtualServiceId) -> Option<&Service> {
        let config = &self.current.as_ref()?.config;
        let Some(settings) = self.offers.settings(service) else {
            let name = &self.services.get(&service)?.name;
            return config.services.iter().find(|it| it.name == *name);
        };
        match settings {
            Settings::Named(at) => config.services.get(at),
            Settings::Pooled { .. } => Some(&self.pooled(service)?.service),
        }
    }

    /// Returns the settings of a part's configured service.
    pub fn pooled(&self, service: VirtualServiceId) -> Option<&PooledService> {
        let Settings::Pooled { host, service } = self.offers.settings(service)? else {
            return None;
        };
        let hosts = &self.current.as_ref()?.config.virtual_hosts;
        hosts.get(host)?.services.get(service)
    }

    /// Returns the names of the file's `Server` lines for the host of a part's server.
    pub fn lines_of(&self, server: ServerId) -> &[String] {
        self.offers.of_server(server).map_or(&[], |it| &it.lines)
    }
}

/// Merges duplicate servers. A server in two pools of one virtual host keeps its first position and
/// gets the sum of its weights.
fn merged(listed: impl Iterator<Item = (ServerId, u16)>) -> Vec<(ServerId, u16)> {
    let mut weights: Vec<(ServerId, u16)> = Vec::new();
    let mut places = BTreeMap::new();
    for (server, weight) in listed {
        let place = *places.entry(server).or_insert(weights.len());
        match weights.get_mut(place) {
            Some((_, sum)) => *sum = sum.saturating_add(weight),
            None => weights.push((server, weight)),
        }
    }
    weights
}
