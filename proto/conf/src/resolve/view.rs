//! An index of a configuration that all address checks share.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use super::super::places::ConfigPath;
use super::super::types::{Config, ForwardingMethod, HostAddr, Service};
use super::Hosts;

/// Identifies a host by its address, or by its name if the name is unresolved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostKey<'c> {
    Address(IpAddr),
    Name(&'c str),
}

impl fmt::Display for HostKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl HostKey<'_> {
    pub(super) fn address(self) -> Option<IpAddr> {
        match self {
            Self::Address(address) => Some(address),
            Self::Name(_) => None,
        }
    }
}

/// A configuration with its hosts resolved and its name references converted to indices.
pub(super) struct ResolvedView<'c> {
    pub(super) config: &'c Config,
    pub(super) atms: Vec<Option<HostKey<'c>>>,
    pub(super) servers: Vec<Option<HostKey<'c>>>,
    /// The VIPs of each virtual host.
    pub(super) vips: Vec<Vec<(HostKey<'c>, ConfigPath)>>,
    /// The indices of each virtual host's server pools. Undefined pools are omitted.
    pub(super) pools: Vec<BTreeSet<usize>>,
    /// The (server, service) pairs that each server pool offers.
    pub(super) offers: Vec<Vec<Offered>>,
}

/// A service that a server offers. Holds their indices in the configuration, and the locations to
/// use in diagnostics.
#[derive(Clone, Copy)]
pub(super) struct Offered {
    pub(super) server: usize,
    pub(super) service: usize,
    pub(super) add_server: ConfigPath,
    pub(super) offer: ConfigPath,
}

impl<'c> ResolvedView<'c> {
    pub(super) fn new(config: &'c Config, hosts: &Hosts) -> Self {
        let place = |host: &'c HostAddr| match host {
            HostAddr::Address(address) => Some(HostKey::Address(*address)),
            // An empty name is the placeholder for an invalid host.
            HostAddr::Name(name) if name.is_empty() => None,
            HostAddr::Name(name) => Some(
                hosts
                    .get(name)
                    .map_or(HostKey::Name(name), |address| HostKey::Address(*address)),
            ),
        };
        let server_index = index(config.servers.iter().map(|server| server.name.as_str()));
        let service_index = index(config.services.iter().map(|service| service.name.as_str()));
        let pool_index = index(config.server_pools.iter().map(|pool| pool.name.as_str()));
        let vips = config.virtual_hosts.iter().enumerate().map(|(h, host)| {
            if host.addresses.is_empty() {
                return place(&host.host)
                    .into_iter()
                    .map(|vip| (vip, ConfigPath::VirtualHost(h)))
                    .collect();
            }
            let addresses = host.addresses.iter().enumerate();
            addresses
                .map(|(a, address)| (HostKey::Address(*address), ConfigPath::Address(h, a)))
                .collect()
        });
        let offers = config.server_pools.iter().enumerate().map(|(p, pool)| {
            let mut offers = Vec::new();
            for (s, added) in pool.servers.iter().enumerate() {
                let Some(&server) = server_index.get(added.server.as_str()) else {
                    continue;
                };
                for (o, offer) in added.offers.iter().enumerate() {
                    let Some(&service) = service_index.get(offer.service.as_str()) else {
                        continue;
                    };
                    let (add_server, offer) =
                        (ConfigPath::AddServer(p, s), ConfigPath::Offer(p, s, o));
                    offers.push(Offered {
                        server,
                        service,
                        add_server,
                        offer,
                    });
                }
            }
            offers
        });
        let pools = config.virtual_hosts.iter().map(|host| {
            host.server_pools
                .iter()
                .filter_map(|pool| pool_index.get(pool.as_str()).copied())
                .collect()
        });
        Self {
            config,
            atms: config
                .atm_pool
                .atms
                .iter()
                .map(|atm| place(&atm.host))
                .collect(),
            servers: config
                .servers
                .iter()
                .map(|server| place(&server.host))
                .collect(),
            vips: vips.collect(),
            pools: pools.collect(),
            offers: offers.collect(),
        }
    }

    /// Returns the offers of all server pools of a virtual host.
    pub(super) fn offers_of(&self, host: usize) -> impl Iterator<Item = &Offered> {
        self.pools
            .get(host)
            .into_iter()
            .flatten()
            .filter_map(|pool| self.offers.get(*pool))
            .flatten()
    }

    pub(super) fn server(
        &self,
        offered: &Offered,
    ) -> Option<(HostKey<'c>, ForwardingMethod, &'c str)> {
        let server = self.config.servers.get(offered.server)?;
        let place = self.servers.get(offered.server).copied().flatten()?;
        Some((place, server.method, &server.name))
    }

    pub(super) fn service(&self, offered: &Offered) -> Option<&'c Service> {
        self.config.services.get(offered.service)
    }
}

fn index<'c>(names: impl Iterator<Item = &'c str>) -> BTreeMap<&'c str, usize> {
    names.enumerate().map(|(i, name)| (name, i)).collect()
}
