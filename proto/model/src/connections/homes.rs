//! The agreed server sets that give each connection a home (ADR-0032).
//!
//! A connection without a record is at the server that the Maglev table of its service's `current`
//! set gives for it. Invariant: once an ATM has been active, a set that is not empty is replaced
//! only by `Settle` or by the merge of a fork, and its servers and its service keep their IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use conf::{ForwardingMethod, Ports, Protocol, Replication, Scheduler, Service};

use crate::command::{Refusal, Response};
use crate::config::catalog::Catalog;
use crate::connections::ConnectionTable;
use crate::ha::node_leases::LeaseTable;
use crate::ha::ownership::AddressRole;
use crate::health::{Availability, Rotation};
use crate::ids::{Epoch, ServerId, VirtualServiceId};
use crate::planted::{self, Bug};
use crate::state::{ServerEntry, ServiceEntry};
use crate::{ListInterner, PerList, SharedList};

/// One server of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HomeServer {
    pub server: ServerId,
    /// The server's effective weight, at least 1.
    pub weight: u16,
    /// False if a successor could not translate the server's replies without a record. Such a
    /// server has its slots in the table, but its connections always wait for their records.
    pub is_home: bool,
}

/// The server sets of one virtual service. Each is sorted by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Homes {
    /// The set on which connections without a record may depend.
    pub current: SharedList<HomeServer>,
    /// The set that follows from the configuration, the health and the admin states. It is empty if
    /// no new connection can have a home.
    pub next: SharedList<HomeServer>,
    /// Changes with `next`, and whenever there may be new orphans. All services draw their versions
    /// from one counter, so a late `Settle` cannot match a service that has reused an ID.
    pub version: u32,
    /// True if an earlier epoch may have left connections of which no ATM has a record or an entry.
    pub has_orphans: bool,
    /// True if a service with the scheduler `auto` may have opened connections without a record. An
    /// epoch that begins without orphans clears it.
    pub is_hashed: bool,
}

impl Homes {
    /// Returns true if `Settle` would change nothing.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.current == self.next && !self.has_orphans
    }
}

type ServiceSet = (VirtualServiceId, SharedList<HomeServer>);

/// The homes of all services. A service whose sets are both empty has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HomeTable {
    pub(crate) services: BTreeMap<VirtualServiceId, Homes>,
    /// The version that was given out last.
    pub(crate) last_version: u32,
}

/// Says which servers and services may have live connections, with or without records.
#[derive(Clone, Copy)]
pub struct Usage<'a> {
    pub(crate) connections: &'a ConnectionTable,
    /// `None` until a connection can depend on them.
    homes: Option<&'a HomeTable>,
}

fn advance(version: &mut u32) -> u32 {
    *version = version.wrapping_add(1);
    *version
}

impl HomeTable {
    /// Notes that the services for which `is_affected` holds may have new orphans. The new version
    /// voids every `Settle` that was decided without knowing of them.
    pub(crate) fn add_orphans(&mut self, is_affected: impl Fn(VirtualServiceId, &Homes) -> bool) {
        if planted::is(Bug::OrphansForgotten) {
            return;
        }
        for (id, homes) in &mut self.services {
            if is_affected(*id, homes) {
                homes.has_orphans = true;
                homes.version = advance(&mut self.last_version);
            }
        }
    }

    /// Makes `next` the `current` set of each service whose version is still the given one. Fails
    /// unless `epoch` is current. With node leases, it skips the services of other holders.
    /// Returns the sets that were replaced.
    pub(crate) fn settle(
        &mut self,
        catalog: &Catalog,
        leases: &LeaseTable,
        epoch: Epoch,
        services: Vec<(VirtualServiceId, u32)>,
    ) -> Result<Vec<ServiceSet>, Refusal> {
        leases.check_writer(epoch)?;
        let mut released = Vec::new();
        for (id, version) in services {
            let is_shared = match leases.writer_role(catalog, epoch, id) {
                Ok(AddressRole::Holder { .. }) => false,
                Ok(AddressRole::Shared {
                    is_holder: true, ..
                }) => true,
                Ok(AddressRole::Shared { .. } | AddressRole::None) | Err(_) => continue,
            };
            if let Some(homes) = self.services.get_mut(&id)
                && (homes.version == version || planted::is(Bug::SettleAnyVersion))
                && !homes.is_settled()
            {
                let set = std::mem::replace(&mut homes.current, homes.next.clone());
                released.push((id, set));
                homes.has_orphans = false;
                if is_shared {
                    // A wish for an old home must not become a record any more (ADR-0037).
                    homes.version = advance(&mut self.last_version);
                }
            }
        }
        Ok(released)
    }

    /// Sets [`Homes::is_hashed`] of each service that has homes. Fails unless `epoch` is current.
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
            if let Ok(AddressRole::Holder { .. }) = leases.writer_role(catalog, epoch, *id)
                && let Some(homes) = self.services.get_mut(id)
            {
                is_changed |= !std::mem::replace(&mut homes.is_hashed, true);
            }
        }
        Ok(Response::Changed(is_changed))
    }

    /// Brings the `next` sets up to date after a change of the configuration, the health, the admin
    /// states or the `current` sets. If the table `is_unused`, the `current` sets follow at once.
    pub(crate) fn update_homes(&mut self, availability: Availability<'_>, is_unused: bool) {
        let wanted = self.wanted_homes(availability, is_unused);
        let (services, last_version) = (&mut self.services, &mut self.last_version);
        // Equal sets become one list, so that the comparisons here and elsewhere are quick.
        let (mut sets, empty) = (ListInterner::default(), SharedList::default());
        for homes in services.values_mut() {
            homes.current = sets.intern(&homes.current);
            homes.next = sets.intern(&homes.next);
        }
        for (id, _) in &wanted {
            services.entry(*id).or_default();
        }
        let mut wanted = wanted.iter().peekable();
        services.retain(|id, homes| {
            let next = sets.intern(wanted.next_if(|it| it.0 == *id).map_or(&empty, |it| &it.1));
            if homes.next != next {
                homes.next = next;
                homes.version = advance(last_version);
            }
            if is_unused || homes.current.is_empty() {
                homes.current.clone_from(&homes.next);
                homes.has_orphans = false;
            }
            !homes.current.is_empty()
        });
    }

    /// Takes over the `current` sets of a fork, whose last version was `fork_version`. The fork has
    /// served the clients, so the connections without a record are at its homes.
    pub(crate) fn merge_homes(
        &mut self,
        availability: Availability<'_>,
        mut sets: BTreeMap<VirtualServiceId, Vec<HomeServer>>,
        fork_version: u32,
    ) {
        sets.retain(|id, set| {
            let known = self.services.get(id);
            let is_new = known.is_none_or(|homes| homes.current != *set);
            is_new && !set.is_empty() && availability.catalog.is_valid_set(*id, set)
        });
        self.last_version = self.last_version.max(fork_version);
        for (id, set) in &sets {
            let homes = self.services.entry(*id).or_default();
            homes.current = set.clone().into();
        }
        self.update_homes(availability, false);
        // A `Settle` that was meant for the fork may still reach the group.
        self.add_orphans(|id, homes| {
            !homes.has_orphans || homes.version <= fork_version || sets.contains_key(&id)
        });
    }

    /// Returns the `next` sets that are not empty, sorted by service.
    fn wanted_homes(
        &self,
        availability: Availability<'_>,
        ignores_current: bool,
    ) -> Vec<ServiceSet> {
        let catalog = availability.catalog;
        let mut endpoints = match ignores_current {
            true => NatEndpoints::default(),
            false => self.current_endpoints(catalog),
        };
        let (mut shared, mut wanted) = (PerList::default(), Vec::new());
        for (id, service, Rotation { share, .. }) in availability.rotations() {
            let Some(group) = catalog.server_group(id) else {
                continue;
            };
            if !catalog.settings(id).is_some_and(may_have_homes) {
                continue;
            }
            let needs_endpoint = |(server, _): &(ServerId, u16)| {
                let server = catalog.servers.get(server);
                server.is_some_and(|it| it.method == ForwardingMethod::Nat && it.source.is_none())
            };
            // A `nat` server is no home of a pooled service, or each would need a set of its own.
            let common: &Option<SharedList<HomeServer>> = shared.get(&share, || {
                let is_common = group.is_pooled || !share.iter().any(needs_endpoint);
                is_common.then(|| {
                    catalog.home_set(&share, |server| server.method != ForwardingMethod::Nat)
                })
            });
            let set = common.clone().unwrap_or_else(|| {
                catalog.home_set(&share, |server| {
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

    /// Returns the ports that the `current` sets have taken.
    fn current_endpoints(&self, catalog: &Catalog) -> NatEndpoints {
        let (mut endpoints, mut by_set) = (NatEndpoints::default(), PerList::default());
        for (id, homes) in &self.services {
            let servers: &Vec<&ServerEntry> = by_set.get(&homes.current, || {
                let homes = homes.current.iter().filter(|it| it.is_home);
                let servers = homes.filter_map(|it| catalog.servers.get(&it.server));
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
        homes: &'a HomeTable,
        leases: &LeaseTable,
    ) -> Self {
        let is_used = leases.leader_epoch.is_some() && !planted::is(Bug::HomeServerDropped);
        let homes = is_used.then_some(homes);
        Self { connections, homes }
    }

    /// Returns each service and server that may have a live connection between them: those with a
    /// record, and those of the `current` sets. A pair may come twice.
    pub fn in_use(self) -> impl Iterator<Item = (VirtualServiceId, ServerId)> {
        let homes = self
            .homes_in_use()
            .flat_map(|(id, set)| set.iter().map(move |it| (id, it.server)));
        self.connections.counts().keys().copied().chain(homes)
    }

    /// Returns the `current` sets on which a live connection may depend.
    pub fn homes_in_use(
        self,
    ) -> impl Iterator<Item = (VirtualServiceId, &'a SharedList<HomeServer>)> {
        let services = self.homes.into_iter().flat_map(|it| &it.services);
        services.map(|(id, homes)| (*id, &homes.current))
    }

    /// Returns the servers that [`in_use`](Self::in_use) pairs with one service.
    pub(crate) fn servers_used_by(
        self,
        service: VirtualServiceId,
    ) -> impl Iterator<Item = ServerId> {
        let own = (service, ServerId(0))..=(service, ServerId(u16::MAX));
        let recorded = self.connections.counts().range(own).map(|(key, _)| key.1);
        let homes = self.homes.and_then(|it| it.services.get(&service));
        let homes = homes.into_iter().flat_map(|it| &it.current);
        recorded.chain(homes.map(|it| it.server))
    }

    pub(crate) fn is_service_in_use(self, service: VirtualServiceId) -> bool {
        self.servers_used_by(service).next().is_some()
    }

    /// Returns all servers of [`in_use`](Self::in_use).
    pub(crate) fn servers_in_use(self) -> BTreeSet<ServerId> {
        let sets = SharedList::distinct(self.homes_in_use().map(|(_, set)| set));
        let recorded = self.connections.counts().keys().map(|(_, server)| *server);
        recorded.chain(sets.flatten().map(|it| it.server)).collect()
    }
}

impl Catalog {
    /// Drops those of the given services and servers that are neither configured nor in use.
    pub(crate) fn drop_removed(&mut self, usage: Usage<'_>, released: &[ServiceSet]) {
        for (service, _) in released {
            let is_removed = self.services.get(service).is_some_and(|it| !it.configured);
            if is_removed && !usage.is_service_in_use(*service) {
                Arc::make_mut(&mut self.services).remove(service);
            }
        }
        let in_use = usage.servers_in_use();
        for HomeServer { server, .. } in
            SharedList::distinct(released.iter().map(|(_, set)| set)).flatten()
        {
            let is_removed = self.servers.get(server).is_some_and(|it| !it.configured);
            if is_removed && !in_use.contains(server) {
                self.servers.remove(server);
            }
        }
    }

    /// Returns true if a set is sorted, has no weight of 0, and names only known IDs.
    pub(crate) fn is_valid_set(&self, service: VirtualServiceId, set: &[HomeServer]) -> bool {
        let is_valid = |it: &HomeServer| it.weight > 0 && self.servers.contains_key(&it.server);
        self.services.contains_key(&service)
            && set.iter().all(is_valid)
            && set.is_sorted_by(|one, other| one.server < other.server)
    }

    /// Returns the set of the servers in `share` that have a weight. `is_home` is asked about
    /// each that has no source address.
    fn home_set(
        &self,
        share: &[(ServerId, u16)],
        mut is_home: impl FnMut(&ServerEntry) -> bool,
    ) -> SharedList<HomeServer> {
        let mut set = Vec::new();
        for &(server, weight) in share {
            if let Some(entry) = self.servers.get(&server).filter(|_| weight > 0) {
                set.push(HomeServer {
                    server,
                    weight,
                    is_home: entry.source.is_none() && is_home(entry),
                });
            }
        }
        // A set without a home would only keep removed servers and admit unknown packets.
        if !set.iter().any(|it| it.is_home) {
            set.clear();
        }
        set.sort_unstable_by_key(|it| it.server);
        set.into()
    }
}

/// Returns true if the settings of a service let a hash choose its servers, and ask that its
/// connections survive a failover.
fn may_have_homes(service: &Service) -> bool {
    matches!(service.scheduler, Scheduler::Auto | Scheduler::Maglev)
        && service.replication == Replication::Quorum
        && !service.sticky
        && !service.per_packet
        && !service.is_single_writer()
}

/// The ports of `nat` servers that are homes, by address and protocol. A reply does not name the
/// VIP, so without a record each port can belong to only one virtual service.
#[derive(Default)]
struct NatEndpoints(BTreeMap<(IpAddr, Protocol), Vec<(VirtualServiceId, Ports)>>);

impl NatEndpoints {
    fn add(&mut self, id: VirtualServiceId, service: &ServiceEntry, server: &ServerEntry) {
        if let Some(ports) = nat_ports(service, server) {
            let owners = self.0.entry((server.address, service.protocol));
            owners.or_default().push((id, ports));
        }
    }

    /// Returns true unless another virtual service has one of the server's ports.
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
