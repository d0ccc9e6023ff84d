//! The configuration in effect, its history, and the IDs of its servers and services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::config::entries::{
    ConfigVersion, ConfirmedCommit, Current, ServerEntry, ServiceEntry, VERSIONS_MAX,
};
use crate::config::offers::Offers;
use crate::config::parts::Parts;
use crate::connections::sticky::StickyRules;
use crate::events::{EventKind, Events};
use crate::ids::{ConfigNumber, ServerId, VirtualServiceId};

/// The replicated state that is derived from the configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Catalog {
    /// The history. Each copy of the state shares the texts.
    pub(crate) versions: BTreeMap<ConfigNumber, Arc<ConfigVersion>>,
    /// The current configuration, or `None` until the first one is applied.
    pub(crate) current: Option<Current>,
    /// The number of changes to `current` that did not create a new version.
    pub(crate) amendments: u64,
    pub(crate) confirmed_commit: Option<ConfirmedCommit>,
    pub(crate) servers: BTreeMap<ServerId, ServerEntry>,
    pub(crate) services: Arc<BTreeMap<VirtualServiceId, ServiceEntry>>,
    pub(crate) offers: Arc<Offers>,
    pub(crate) parts: Parts,
    /// The sticky settings of each virtual service. They are derived from the current configuration
    /// and are not stored in snapshots.
    pub(crate) sticky_rules: StickyRules,
    /// See [`splits_masks`](Self::splits_masks). Once it is set, it stays.
    pub(crate) splits_masks: bool,
}

impl Catalog {
    /// Returns the servers that offer a virtual service, healthy or not, sorted.
    pub fn offering(&self, service: VirtualServiceId) -> Vec<ServerId> {
        let Some(entry) = self.services.get(&service) else {
            return Vec::new();
        };
        if entry.is_outbound() {
            return self.outbound_from(entry.vip);
        }
        self.server_group(service)
            .map_or_else(Vec::new, |group| group.servers.to_vec())
    }

    /// Returns the servers whose outbound connections are translated to this VIP (SNAT), sorted.
    fn outbound_from(&self, vip: IpAddr) -> Vec<ServerId> {
        let nat = self
            .current
            .iter()
            .filter_map(|current| current.config.nat.as_ref());
        let lines = nat
            .flat_map(|nat| &nat.outbound)
            .filter(|line| line.from == vip);
        let names: BTreeSet<&String> = lines.flat_map(|line| &line.servers).collect();
        let servers = self.servers.iter();
        let named = servers.filter(|(_, known)| known.configured && names.contains(&known.name));
        named.map(|(id, _)| *id).collect()
    }

    /// Returns the service's sorry servers, which are used when no other server is available.
    pub fn fallbacks(&self, service: VirtualServiceId) -> &[ServerId] {
        self.server_group(service).map_or(&[], |it| &it.fallbacks)
    }

    /// Returns the services that a server offers, or is the fallback for, on any virtual host.
    pub fn services_of(&self, server: ServerId) -> BTreeSet<String> {
        let groups = self.offers.groups_of(server);
        groups.map(|group| group.name.clone()).collect()
    }

    /// Returns true if the named service sends all connections to one server.
    pub fn is_single_writer(&self, service: &str) -> bool {
        self.offers.single_writers.contains(service)
    }

    pub(crate) fn has_role(&self, server: ServerId, service: &str) -> bool {
        self.is_single_writer(service) && self.offers.vips(server, service).next().is_some()
    }

    pub(crate) fn is_outbound(&self, service: VirtualServiceId) -> bool {
        let service = self.services.get(&service);
        service.is_some_and(ServiceEntry::is_outbound)
    }

    /// Returns the number of the current configuration version, or 0 if there is none.
    pub fn config_number(&self) -> ConfigNumber {
        self.current
            .as_ref()
            .map_or(ConfigNumber(0), |current| current.number)
    }

    /// Returns the connection limit (`NumConnections`), or 0 if there is no configuration yet.
    pub fn connections_max(&self) -> usize {
        self.current.as_ref().map_or(0, |current| {
            current.config.atm_pool.num_connections as usize
        })
    }

    /// Returns the servers that offer `service` in the current configuration, with their weights,
    /// in file order.
    pub fn offered(&self, service: VirtualServiceId) -> Vec<(ServerId, u16)> {
        self.offers.weights(service).to_vec()
    }

    pub(crate) fn add_version(
        &mut self,
        events: &mut Events,
        number: ConfigNumber,
        version: ConfigVersion,
    ) {
        let text = format!("version {number}, by {}", version.by);
        let kind = EventKind::ConfigApplied;
        events.add(version.at_ms, kind, ("", ""), text);
        self.versions.insert(number, Arc::new(version));
        while self.versions.len() > VERSIONS_MAX {
            self.versions.pop_first();
        }
    }

    pub(crate) fn server_name(&self, server: ServerId) -> &str {
        self.servers.get(&server).map_or("", |known| &known.name)
    }

    pub(crate) fn atm_names(&self) -> Vec<String> {
        let atms = self.current.iter().flat_map(|it| &it.config.atm_pool.atms);
        atms.map(conf::AddAtm::name).collect()
    }

    /// Returns a copy without the history and the parts.
    pub(crate) fn for_forwarding(&self) -> Self {
        Self {
            current: self.current.clone(),
            amendments: self.amendments,
            servers: self.servers.clone(),
            services: Arc::clone(&self.services),
            offers: Arc::clone(&self.offers),
            sticky_rules: self.sticky_rules.clone(),
            splits_masks: self.splits_masks,
            ..Self::default()
        }
    }
}
