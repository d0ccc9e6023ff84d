//! Keeps the servers that have left a service, until its owner has recorded their connections
//! (ADR-0066). The state knows nothing of a connection that has only a note.

use std::collections::BTreeMap;

use crate::config::catalog::Catalog;
use crate::ha::node_leases::is_at_least;
use crate::hashing::{HashRule, HashedServer, HashingTable, Usage};
use crate::ids::{ServerId, VirtualServiceId};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::state::State;
use crate::{ListInterner, PerList, SharedList};

/// The servers that offer each service.
pub(super) type Offerings = BTreeMap<VirtualServiceId, SharedList<ServerId>>;

impl Catalog {
    fn shared_offering(&self, service: VirtualServiceId) -> SharedList<ServerId> {
        let group = self.server_group(service);
        group.map_or_else(|| self.offering(service).into(), |it| it.servers.clone())
    }
}

impl State {
    /// Returns whether every member can keep notes.
    pub fn has_notes(&self) -> bool {
        self.level() >= Level::THIRD
    }

    /// Returns the servers at which an owner may have noted connections.
    pub(super) fn noted_offerings(&self) -> Offerings {
        let has_notes = self.has_notes() && self.leader_epoch().is_some();
        let services = self.catalog.services.keys();
        let services = services.filter(|_| has_notes && !planted::is(Bug::NotedServerDropped));
        let offerings = services.map(|id| (*id, self.catalog.shared_offering(*id)));
        offerings.filter(|(_, it)| !it.is_empty()).collect()
    }

    /// Returns whether a service has former servers that wait for its owner's `Settle`.
    pub fn has_retired(&self, service: VirtualServiceId) -> bool {
        self.hashing.retired.contains_key(&service)
    }

    /// Applies a `Settle`, and returns whether it has freed any server.
    pub(super) fn settle(&mut self, service: VirtualServiceId, seen: u32) -> bool {
        let retired = &mut self.hashing.retired;
        let Some((_, servers)) = retired.get(&service).filter(|it| is_at_least(seen, it.0)) else {
            return false;
        };
        let released = [(service, servers.clone())];
        retired.remove(&service);
        let usage = Usage::new(&self.records.connections, &self.hashing, &self.leases);
        self.catalog.drop_removed(usage, &released);
        true
    }
}

impl HashingTable {
    /// Adds the servers that offered a service `before`, and do not in `catalog`.
    pub(super) fn retire(&mut self, before: &Offerings, catalog: &Catalog) {
        let (mut by_list, mut sets) = (
            PerList::<_, PerList<_, Vec<_>>>::default(),
            ListInterner::default(),
        );
        let version = self.last_version.wrapping_add(1);
        for (service, old) in before {
            let new = catalog.shared_offering(*service);
            let gone = by_list.get(old, PerList::default).get(&new, || {
                let gone = old.iter().filter(|it| new.binary_search(it).is_err());
                let unhashed = |server: &ServerId| HashedServer {
                    server: *server,
                    weight: 1,
                    is_hashable: false,
                    rule: HashRule::default(),
                };
                gone.map(unhashed).collect()
            });
            if gone.is_empty() {
                continue;
            }
            let retired = self.retired.entry(*service).or_default();
            let mut all = [retired.1.as_slice(), gone].concat();
            all.sort_unstable();
            all.dedup();
            (*retired, self.last_version) = ((version, sets.intern(&all.into())), version);
        }
    }
}
