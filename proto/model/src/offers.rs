//! Indexes which servers offer which virtual services.
//!
//! The configuration links them by name, through virtual hosts and pools. Following those names for
//! each query would take time that grows with the cube of the number of servers, so the links are
//! resolved once for each version.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use conf::Config;

use crate::ids::{ServerId, VirtualServiceId};
use crate::state::State;

/// The offers of the current configuration. They are derived, and not stored in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offers {
    by_service: BTreeMap<VirtualServiceId, ServiceOffers>,
    by_server: BTreeMap<ServerId, ServerOffers>,
}

/// The servers of one configured virtual service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ServiceOffers {
    /// The servers in the pools, with their weights, in file order.
    weights: Vec<(ServerId, u16)>,
    fallback: Option<ServerId>,
}

/// The services of one configured server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerOffers {
    /// The VIPs at which the server offers each service, in a pool or as the fallback.
    pub(crate) vips: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The position of the first pool that lists the server.
    pub(crate) pool: Option<usize>,
    pub(crate) is_pinged: bool,
}

/// The pool members of each virtual host: by service name, the servers' names and their weights,
/// in file order.
pub(crate) type PoolMembers<'a> = BTreeMap<String, BTreeMap<&'a str, Vec<(&'a str, u16)>>>;

/// Resolves the pools of every virtual host.
pub(crate) fn pool_members(config: &Config) -> PoolMembers<'_> {
    let pools = config.server_pools.iter();
    let pools: BTreeMap<&String, _> = pools.map(|pool| (&pool.name, pool)).collect();
    let mut members = PoolMembers::new();
    for host in &config.virtual_hosts {
        let services = members.entry(host.host.to_string()).or_default();
        let added = host.server_pools.iter().filter_map(|name| pools.get(name));
        for added in added.flat_map(|pool| &pool.servers) {
            for offer in &added.offers {
                let servers = services.entry(offer.service.as_str()).or_default();
                servers.push((added.server.as_str(), offer.weight));
            }
        }
    }
    members
}

impl Offers {
    /// Indexes the state's current configuration under the state's IDs.
    pub(crate) fn compile(state: &State) -> Self {
        let mut offers = Self::default();
        let Some(config) = state.current().map(|current| &current.config) else {
            return offers;
        };
        let servers = state.servers().iter().filter(|(_, entry)| entry.configured);
        let ids: BTreeMap<&str, ServerId> = servers
            .map(|(id, entry)| (entry.name.as_str(), *id))
            .collect();
        for server in &config.servers {
            if let Some(id) = ids.get(server.name.as_str()) {
                offers.by_server.entry(*id).or_default().is_pinged = !server.noping;
            }
        }
        for (position, pool) in config.server_pools.iter().enumerate() {
            for added in &pool.servers {
                if let Some(id) = ids.get(added.server.as_str()) {
                    let server = offers.by_server.entry(*id).or_default();
                    server.pool.get_or_insert(position);
                }
            }
        }
        let fallbacks: BTreeMap<&String, ServerId> = config
            .services
            .iter()
            .filter_map(|service| Some((&service.name, *ids.get(service.fallback.as_deref()?)?)))
            .collect();
        let members = pool_members(config);
        for (id, entry) in state.services() {
            let listed = members.get(&entry.virtual_host);
            let listed = listed.and_then(|services| services.get(entry.name.as_str()));
            let Some(listed) = listed.filter(|_| entry.configured) else {
                continue;
            };
            let listed = listed.iter();
            let service = ServiceOffers {
                weights: merged(
                    listed.filter_map(|(name, weight)| Some((*ids.get(name)?, *weight))),
                ),
                fallback: fallbacks.get(&entry.name).copied(),
            };
            let servers = service.weights.iter().map(|(server, _)| *server);
            for server in servers.chain(service.fallback) {
                let vips = &mut offers.by_server.entry(server).or_default().vips;
                vips.entry(entry.name.clone())
                    .or_default()
                    .insert(entry.vip);
            }
            offers.by_service.insert(*id, service);
        }
        offers
    }

    /// Returns the servers in the pools of a virtual service, with their weights, in file order.
    pub(crate) fn weights(&self, service: VirtualServiceId) -> &[(ServerId, u16)] {
        let offers = self.by_service.get(&service);
        offers.map_or(&[], |offers| &offers.weights)
    }

    /// Returns the server that is used when no other server of the service is available.
    pub(crate) fn fallback(&self, service: VirtualServiceId) -> Option<ServerId> {
        self.by_service.get(&service)?.fallback
    }

    /// Returns the services of a server, or `None` if the server is not configured.
    pub(crate) fn of_server(&self, server: ServerId) -> Option<&ServerOffers> {
        self.by_server.get(&server)
    }

    /// Returns the VIPs at which a server offers a service, sorted.
    pub(crate) fn vips(
        &self,
        server: ServerId,
        service: &str,
    ) -> impl ExactSizeIterator<Item = IpAddr> {
        let vips = self.of_server(server).and_then(|it| it.vips.get(service));
        vips.map(BTreeSet::iter).unwrap_or_default().copied()
    }
}

/// Keeps the first place of each server. A server that is in two pools of one virtual host gets the
/// sum of its weights.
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
