//! The agreed server sets that give each connection a hashed server (ADR-0032).
//!
//! A service's `current` set determines the server of each unrecorded connection. Invariant: once
//! an ATM has been active, only `CommitHashTable` or the merge of a fork replaces a non-empty set,
//! and the set's servers and service keep their IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler, Service};

use crate::config::catalog::Catalog;
use crate::config::entries::{ServerEntry, ServiceEntry};
use crate::connections::ConnectionTable;
use crate::connections::sticky::{ClientMask, StickyRule};
use crate::ha::node_leases::LeaseTable;
use crate::ha::ownership::AddressRole;
use crate::health::{Availability, Rotation};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::response::{Refusal, Response};
use crate::{ListInterner, PerList, SharedList};

/// A server in one of the sets from which a service's hash table is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HashedServer {
    pub server: ServerId,
    /// The server's effective weight, at least 1.
    pub weight: u16,
    /// False if the next active ATM would need a record to translate the server's replies. Such a
    /// server still has slots in the Maglev table, but its connections always get notes.
    pub is_hashable: bool,
    /// The same for all servers of a set. Another rule thus makes another set, which must be
    /// committed.
    pub rule: HashRule,
}

/// The way in which a connection's hashed server is found among the servers of a set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HashRule {
    /// By a hash of the client's address and port.
    #[default]
    AddressAndPort,
    /// By a hash of the client's address.
    Address,
    /// In [`State::client_servers`](crate::state::State::client_servers), by the masked address.
    /// Only format level 2 makes such sets.
    Client(ClientMask),
}

impl HashRule {
    /// Returns the rule of a set, or the default if the set is empty.
    #[must_use]
    pub fn for_set(set: &[HashedServer]) -> Self {
        set.first().map_or_else(Self::default, |it| it.rule)
    }

    /// Returns `None` if the service notes all of its connections, or does not wait for any.
    fn for_service(service: &Service, sticky: Option<&StickyRule>, level: Level) -> Option<Self> {
        if service.replication != Replication::Quorum
            || service.per_packet
            || service.is_single_writer()
        {
            return None;
        }
        let rule = match (sticky, service.scheduler) {
            (Some(_), _) if level >= Level::THIRD => return None,
            // After its client has moved, a new flow could not be told from an unrecorded old one.
            (Some(_), _) if service.protocol == Protocol::Udp => return None,
            (Some(sticky), _) if sticky.is_shared() => return None,
            (Some(sticky), _) => Self::Client(sticky.mask),
            (None, Scheduler::Sh) => Self::Address,
            (None, Scheduler::Auto | Scheduler::Maglev) => return Some(Self::AddressAndPort),
            (None, Scheduler::Wrr | Scheduler::Wlc) => return None,
        };
        (level >= Level::SECOND).then_some(rule)
    }

    /// Returns the mask of the clients, if they have stored servers.
    #[must_use]
    pub const fn client_mask(self) -> Option<ClientMask> {
        match self {
            Self::Client(mask) => Some(mask),
            Self::AddressAndPort | Self::Address => None,
        }
    }
}

/// The server sets of one virtual service. Each is sorted by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hashing {
    /// The set that determines the servers of unrecorded connections.
    pub current: SharedList<HashedServer>,
    /// The set derived from the configuration, the health verdicts and the admin states. It is
    /// empty if no new connection can have a hashed server.
    pub next: SharedList<HashedServer>,
    /// A version that advances whenever `next` changes or there may be new unsynced connections.
    /// All services share one counter, so a late `CommitHashTable` cannot match a new service with
    /// a reused ID.
    pub version: u32,
    /// True if there may be unrecorded connections from an earlier epoch that no ATM is tracking.
    pub has_unsynced: bool,
    /// The version that last added unsynced connections, or 0 if there are none.
    pub unsynced_version: u32,
    /// True if the unsynced connections are only closed TCP connections and single UDP exchanges,
    /// which a switchover does not record.
    pub are_unsynced_finished: bool,
    /// The hashed servers whose connections need a record although the sets agree on them, sorted.
    /// An ATM may then avoid them, for a slow start or a passive check (ADR-0037). All are watched
    /// when a port moves to another service.
    pub watched: Vec<ServerId>,
    /// True if a service with the `auto` scheduler may have opened unrecorded connections. The flag
    /// is cleared when an epoch begins without unsynced connections.
    pub is_hashed: bool,
}

impl Hashing {
    /// Returns true if either set uses the clients' stored servers. An `Open` then binds no sticky
    /// client, because it may record an old connection after its client has moved.
    #[must_use]
    pub fn has_client_servers(&self) -> bool {
        let mask = |set| HashRule::for_set(set).client_mask();
        mask(&self.current).or(mask(&self.next)).is_some()
    }

    /// Returns true if `CommitHashTable` would change nothing.
    #[must_use]
    pub fn is_table_committed(&self) -> bool {
        !self.is_remapped() && !self.has_unsynced
    }

    /// Returns true if a new connection may need a record because of its slot.
    #[must_use]
    pub fn is_remapped(&self) -> bool {
        self.current != self.next || !self.watched.is_empty()
    }

    /// Returns true if there may be unsynced connections that are established or in their
    /// handshake.
    #[must_use]
    pub const fn has_live_unsynced(&self) -> bool {
        self.has_unsynced && !self.are_unsynced_finished
    }

    /// Makes `next` the `current` set, and returns the previous one.
    fn commit_hash_table(&mut self) -> SharedList<HashedServer> {
        (self.has_unsynced, self.are_unsynced_finished) = (false, false);
        self.unsynced_version = 0;
        self.watched.clear();
        std::mem::replace(&mut self.current, self.next.clone())
    }
}

type ServiceSet = (VirtualServiceId, SharedList<HashedServer>);

/// The hashing state of all services. A service whose sets are both empty has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HashingTable {
    pub(crate) services: BTreeMap<VirtualServiceId, Hashing>,
    /// The servers that have left each service and may have noted connections, with the version
    /// that added the last of them.
    pub(crate) retired: BTreeMap<VirtualServiceId, (u32, SharedList<HashedServer>)>,
    /// The most recently assigned version.
    pub(crate) last_version: u32,
}

/// Determines which servers and services may have live connections, recorded or not.
#[derive(Clone, Copy)]
pub struct Usage<'a> {
    pub(crate) connections: &'a ConnectionTable,
    /// `None` until a connection can depend on the hash tables.
    hashing: Option<&'a HashingTable>,
}

fn advance(version: &mut u32) -> u32 {
    *version = version.wrapping_add(1);
    *version
}

impl HashingTable {
    /// See [`Hashing::has_client_servers`].
    pub(crate) fn has_client_servers(&self, service: VirtualServiceId) -> bool {
        self.services
            .get(&service)
            .is_some_and(Hashing::has_client_servers)
    }

    /// Marks the services that match `is_affected` as possibly having new unsynced connections.
    /// Also advances their versions, which invalidates any `CommitHashTable` decided earlier.
    pub(crate) fn add_unsynced(
        &mut self,
        is_affected: impl Fn(VirtualServiceId, &Hashing) -> bool,
    ) {
        if planted::is(Bug::UnsyncedForgotten) {
            return;
        }
        for (id, hashing) in &mut self.services {
            if is_affected(*id, hashing) {
                hashing.version = advance(&mut self.last_version);
                (hashing.has_unsynced, hashing.are_unsynced_finished) = (true, false);
                hashing.unsynced_version = hashing.version;
            }
        }
    }

    /// Makes every ATM with a lease confirm the table again; see `State::may_share`.
    pub(crate) fn advance_version(&mut self) {
        advance(&mut self.last_version);
    }

    /// Advances the versions of the services that match `is_affected`, so that every ATM with a
    /// lease must confirm them again.
    pub(crate) fn advance_versions(&mut self, is_affected: impl Fn(VirtualServiceId) -> bool) {
        for (_, hashing) in self.services.iter_mut().filter(|it| is_affected(*it.0)) {
            hashing.version = advance(&mut self.last_version);
        }
    }

    /// Watches all slots of each service from which another one takes a port in the change from
    /// `before` to `after`. An ATM would hash an unrecorded connection there by the wrong service.
    pub(crate) fn watch_moved_ports(
        &mut self,
        before: &BTreeMap<VirtualServiceId, ServiceEntry>,
        after: &BTreeMap<VirtualServiceId, ServiceEntry>,
    ) {
        let takes_from = |former: &ServiceEntry, (id, new): (&VirtualServiceId, &ServiceEntry)| {
            if !new.configured || (new.vip, new.protocol) != (former.vip, former.protocol) {
                return false;
            }
            let taken = new.ports.common(&former.former_ports);
            let old = before.get(id).filter(|it| it.configured);
            !old.map_or(taken.clone(), |it| taken.without(&it.ports))
                .is_empty()
        };
        // A removed service has an empty `next` set, so all its slots are watched already.
        let formers = after
            .iter()
            .filter(|(_, it)| it.configured && !it.former_ports.is_empty());
        for (id, former) in formers {
            if after.iter().any(|new| takes_from(former, new)) {
                self.watch_all(*id);
            }
        }
    }

    /// Lets no new connection of a service go by hash until the next `CommitHashTable`.
    pub(crate) fn watch_all(&mut self, service: VirtualServiceId) {
        if let Some(hashing) = self.services.get_mut(&service) {
            hashing.watched = hashing.current.iter().map(|it| it.server).collect();
            hashing.version = advance(&mut self.last_version);
        }
    }

    /// Adds servers to [`Hashing::watched`]. Skips those that are not in the `current` set, and
    /// services that the proposer does not forward in ECMP mode.
    pub(crate) fn watch(
        &mut self,
        catalog: &Catalog,
        leases: &LeaseTable,
        epoch: Epoch,
        wanted: &[(VirtualServiceId, ServerId)],
    ) -> Response {
        let mut is_changed = false;
        for (id, server) in wanted {
            if let Ok(AddressRole::Ecmp { .. }) = leases.writer_role(catalog, epoch, *id)
                && let Some(hashing) = self.services.get_mut(id)
                && hashing.current.iter().any(|it| it.server == *server)
                && let Err(at) = hashing.watched.binary_search(server)
            {
                hashing.watched.insert(at, *server);
                hashing.version = advance(&mut self.last_version);
                is_changed = true;
            }
        }
        Response::Changed(is_changed)
    }

    /// Makes `next` the `current` set of each service whose version still matches. Fails unless
    /// `epoch` is current. With node leases, skips services that other ATMs own. Returns the
    /// replaced sets.
    pub(crate) fn commit_hash_table(
        &mut self,
        catalog: &Catalog,
        leases: &LeaseTable,
        epoch: Epoch,
        services: Vec<(VirtualServiceId, u32)>,
    ) -> Result<Vec<ServiceSet>, Refusal> {
        leases.check_writer(epoch)?;
        let mut released = Vec::new();
        for (id, version) in services {
            let is_ecmp = match leases.writer_role(catalog, epoch, id) {
                Ok(AddressRole::Owner { .. }) => false,
                Ok(AddressRole::Ecmp { is_owner: true, .. }) => true,
                Ok(AddressRole::Ecmp { .. } | AddressRole::None) | Err(_) => continue,
            };
            if let Some(hashing) = self.services.get_mut(&id)
                && (hashing.version == version || planted::is(Bug::HashCommitAnyVersion))
                && !hashing.is_table_committed()
            {
                released.push((id, hashing.commit_hash_table()));
                if is_ecmp {
                    // Advance the version, so that pending proposals for an old hashed server
                    // create no records (ADR-0037).
                    hashing.version = advance(&mut self.last_version);
                }
            }
        }
        Ok(released)
    }

    /// Sets [`Hashing::is_hashed`] of each service that has a hash table. Fails unless `epoch` is
    /// current.
    pub(crate) fn mark_hashed(
        &mut self,
        catalog: &Catalog,
        leases: &LeaseTable,
        epoch: Epoch,
        services: &[VirtualServiceId],
    ) -> Result<Response, Refusal> {
        leases.check_writer(epoch)?;
        let mut is_changed = false;
        for id in services {
            if let Ok(AddressRole::Owner { .. }) = leases.writer_role(catalog, epoch, *id)
                && let Some(hashing) = self.services.get_mut(id)
            {
                is_changed |= !std::mem::replace(&mut hashing.is_hashed, true);
            }
        }
        Ok(Response::Changed(is_changed))
    }

    /// Recomputes the `next` sets after a change to the configuration, health verdicts, admin
    /// states or `current` sets. If `is_unused` is true, also replaces the `current` sets
    /// immediately.
    pub(crate) fn update_hashing(
        &mut self,
        availability: Availability<'_>,
        level: Level,
        is_unused: bool,
    ) {
        let wanted = self.wanted_sets(availability, level, is_unused);
        let (services, last_version) = (&mut self.services, &mut self.last_version);
        // Intern the sets, so that comparing them is cheap here and elsewhere.
        let (mut sets, empty) = (ListInterner::default(), SharedList::default());
        for hashing in services.values_mut() {
            hashing.current = sets.intern(&hashing.current);
            hashing.next = sets.intern(&hashing.next);
        }
        for (id, _) in &wanted {
            services.entry(*id).or_default();
        }
        let mut wanted = wanted.iter().peekable();
        services.retain(|id, hashing| {
            let next = sets.intern(wanted.next_if(|it| it.0 == *id).map_or(&empty, |it| &it.1));
            if hashing.next != next {
                hashing.next = next;
                hashing.version = advance(last_version);
            }
            if is_unused || hashing.current.is_empty() {
                hashing.commit_hash_table();
            }
            !hashing.current.is_empty()
        });
    }

    /// Adopts the `current` sets of a fork whose last version was `fork_version`. The fork served
    /// the clients, so unrecorded connections use its hash table.
    pub(crate) fn merge_sets(
        &mut self,
        availability: Availability<'_>,
        level: Level,
        mut sets: BTreeMap<VirtualServiceId, Vec<HashedServer>>,
        fork_version: u32,
    ) {
        sets.retain(|id, set| {
            let known = self.services.get(id);
            let is_new = known.is_none_or(|hashing| hashing.current != *set);
            is_new && !set.is_empty() && availability.catalog.is_valid_set(*id, set)
        });
        self.last_version = self.last_version.max(fork_version);
        for (id, set) in &sets {
            let hashing = self.services.entry(*id).or_default();
            hashing.current = set.clone().into();
            hashing.watched.clear();
        }
        self.update_hashing(availability, level, false);
        // Invalidate any `CommitHashTable` that was meant for the fork, since it may still reach
        // the cluster.
        self.add_unsynced(|id, hashing| {
            !hashing.has_live_unsynced()
                || hashing.version <= fork_version
                || sets.contains_key(&id)
        });
    }

    /// Returns the `next` sets that are not empty, sorted by service.
    fn wanted_sets(
        &self,
        availability: Availability<'_>,
        level: Level,
        ignores_current: bool,
    ) -> Vec<ServiceSet> {
        let catalog = availability.catalog;
        let mut endpoints = match ignores_current {
            true => NatEndpoints::default(),
            false => self.current_endpoints(catalog),
        };
        let (mut shared, mut wanted) = (BTreeMap::<_, PerList<_, _>>::new(), Vec::new());
        for (id, service, Rotation { share, .. }) in availability.rotations() {
            // A connection that goes to its hashed server could pass that server's limit.
            let Some(group) = catalog.server_group(id).filter(|it| it.limits.is_empty()) else {
                continue;
            };
            let (settings, sticky) = (catalog.settings(id), catalog.sticky_rules.get(id));
            let Some(rule) = settings.and_then(|it| HashRule::for_service(it, sticky, level))
            else {
                continue;
            };
            let shared = shared.entry(rule).or_default();
            let needs_endpoint = |(server, _): &(ServerId, u16)| {
                let server = catalog.servers.get(server);
                server.is_some_and(|it| it.method == ForwardingMethod::Nat && it.source.is_none())
            };
            // Pooled services never use `nat` servers as hashed servers, because each service would
            // need its own set.
            let common: &Option<SharedList<HashedServer>> = shared.get(&share, || {
                let is_common = group.is_pooled || !share.iter().any(needs_endpoint);
                is_common.then(|| {
                    catalog.hashed_set(&share, rule, |server| {
                        server.method != ForwardingMethod::Nat
                    })
                })
            });
            let set = common.clone().unwrap_or_else(|| {
                catalog.hashed_set(&share, rule, |server| {
                    let is_free = endpoints.is_free(id, service, server);
                    if is_free {
                        endpoints.add(id, service, server);
                    }
                    is_free
                })
            });
            if !set.is_empty() {
                wanted.push((id, set));
            }
        }
        wanted
    }

    /// Returns the ports in use by the hashed `nat` servers in the `current` sets.
    fn current_endpoints(&self, catalog: &Catalog) -> NatEndpoints {
        let (mut endpoints, mut by_set) = (NatEndpoints::default(), PerList::default());
        for (id, hashing) in &self.services {
            let servers: &Vec<&ServerEntry> = by_set.get(&hashing.current, || {
                let hashing = hashing.current.iter().filter(|it| it.is_hashable);
                let servers = hashing.filter_map(|it| catalog.servers.get(&it.server));
                servers
                    .filter(|it| it.method == ForwardingMethod::Nat)
                    .collect::<Vec<_>>()
            });
            for server in servers {
                if let Some(service) = catalog.services.get(id) {
                    endpoints.add(*id, service, server);
                }
            }
        }
        endpoints
    }
}

impl<'a> Usage<'a> {
    pub(crate) fn new(
        connections: &'a ConnectionTable,
        hashing: &'a HashingTable,
        leases: &LeaseTable,
    ) -> Self {
        let is_used = leases.leader_epoch.is_some() && !planted::is(Bug::HashedServerDropped);
        let hashing = is_used.then_some(hashing);
        Self {
            connections,
            hashing,
        }
    }

    /// Returns the (service, server) pairs that may have live connections, based on the records and
    /// the `current` sets. The result may contain duplicates.
    pub fn in_use(self) -> impl Iterator<Item = (VirtualServiceId, ServerId)> {
        let hashing = self
            .hashed_servers_in_use()
            .flat_map(|(id, set)| set.iter().map(move |it| (id, it.server)));
        self.connections.counts().keys().copied().chain(hashing)
    }

    /// Returns the sets at whose servers a live connection may have no record: the `current` ones,
    /// and those of the servers that have just left a service.
    pub fn hashed_servers_in_use(
        self,
    ) -> impl Iterator<Item = (VirtualServiceId, &'a SharedList<HashedServer>)> {
        let services = self.hashing.into_iter().flat_map(|it| &it.services);
        let retired = self.hashing.into_iter().flat_map(|it| &it.retired);
        let retired = retired.map(|(id, (_, set))| (*id, set));
        services.map(|(id, it)| (*id, &it.current)).chain(retired)
    }

    /// Returns the servers that [`in_use`](Self::in_use) pairs with one service.
    pub(crate) fn servers_used_by(
        self,
        service: VirtualServiceId,
    ) -> impl Iterator<Item = ServerId> {
        let own = (service, ServerId(0))..=(service, ServerId(u16::MAX));
        let recorded = self.connections.counts().range(own).map(|(key, _)| key.1);
        let hashing = self.hashing.and_then(|it| it.services.get(&service));
        let hashing = hashing.into_iter().flat_map(|it| &it.current);
        let retired = self.hashing.and_then(|it| it.retired.get(&service));
        let unrecorded = hashing.chain(retired.into_iter().flat_map(|it| &it.1));
        recorded.chain(unrecorded.map(|it| it.server))
    }

    pub(crate) fn is_service_in_use(self, service: VirtualServiceId) -> bool {
        self.servers_used_by(service).next().is_some()
    }

    /// Returns every server that appears in [`in_use`](Self::in_use).
    pub(crate) fn servers_in_use(self) -> BTreeSet<ServerId> {
        let sets = SharedList::distinct(self.hashed_servers_in_use().map(|(_, set)| set));
        let recorded = self.connections.counts().keys().map(|(_, server)| *server);
        recorded.chain(sets.flatten().map(|it| it.server)).collect()
    }
}

impl Catalog {
    /// Drops the given services and servers unless they are configured or in use.
    pub(crate) fn drop_removed(&mut self, usage: Usage<'_>, released: &[ServiceSet]) {
        for (service, _) in released {
            let is_removed = self.services.get(service).is_some_and(|it| !it.configured);
            if is_removed && !usage.is_service_in_use(*service) {
                Arc::make_mut(&mut self.services).remove(service);
            }
        }
        let in_use = usage.servers_in_use();
        for HashedServer { server, .. } in
            SharedList::distinct(released.iter().map(|(_, set)| set)).flatten()
        {
            let is_removed = self.servers.get(server).is_some_and(|it| !it.configured);
            if is_removed && !in_use.contains(server) {
                self.servers.remove(server);
            }
        }
    }

    /// Returns true if a set is sorted, has no weight of 0, and names only known IDs.
    pub(crate) fn is_valid_set(&self, service: VirtualServiceId, set: &[HashedServer]) -> bool {
        let is_valid = |it: &HashedServer| it.weight > 0 && self.servers.contains_key(&it.server);
        self.services.contains_key(&service)
            && set.iter().all(is_valid)
            && set.is_sorted_by(|one, other| one.server < other.server)
    }

    /// Builds a set from the servers in `share` with a non-zero weight. Calls `is_hashable` for
    /// each server without a source address.
    fn hashed_set(
        &self,
        share: &[(ServerId, u16)],
        rule: HashRule,
        mut is_hashable: impl FnMut(&ServerEntry) -> bool,
    ) -> SharedList<HashedServer> {
        let mut set = Vec::new();
        for &(server, weight) in share {
            if let Some(entry) = self.servers.get(&server).filter(|_| weight > 0) {
                set.push(HashedServer {
                    server,
                    weight,
                    is_hashable: entry.source.is_none() && is_hashable(entry),
                    rule,
                });
            }
        }
        // Clear the set if none of its servers can be a hashed server. Keeping it would only retain
        // removed servers and admit packets of unknown connections.
        if !set.iter().any(|it| it.is_hashable) {
            set.clear();
        }
        set.sort_unstable_by_key(|it| it.server);
        set.into()
    }
}

/// The ports of hashed `nat` servers, by address and protocol. A server's reply does not contain
/// the VIP, so each port must map to one virtual service to translate replies without a record.
#[derive(Default)]
struct NatEndpoints(BTreeMap<(IpAddr, Protocol), Vec<(VirtualServiceId, Ports)>>);

impl NatEndpoints {
    fn add(&mut self, id: VirtualServiceId, service: &ServiceEntry, server: &ServerEntry) {
        if let Some(ports) = nat_ports(service, server) {
            let owners = self.0.entry((server.address, service.protocol));
            owners.or_default().push((id, ports));
        }
    }

    /// Returns true unless another virtual service already uses one of the server's ports.
    fn is_free(&self, id: VirtualServiceId, service: &ServiceEntry, server: &ServerEntry) -> bool {
        let Some(ports) = nat_ports(service, server) else {
            return true;
        };
        let owners = self.0.get(&(server.address, service.protocol));
        let mut owners = owners.into_iter().flatten();
        owners.all(|(owner, taken)| *owner == id || taken.common(&ports).is_empty())
    }
}

/// Returns the ports from which a server replies for a service, or `None` unless it uses `nat`.
fn nat_ports(service: &ServiceEntry, server: &ServerEntry) -> Option<Ports> {
    (server.method == ForwardingMethod::Nat).then(|| match server.port {
        Some(port) => port.into(),
        None => service.ports.with(&service.former_ports),
    })
}
