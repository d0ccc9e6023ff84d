//! Decides which hash tables are filled before the engine needs them (ADR-0061).
//!
//! Invariant: a table's slots depend only on its servers, so no decision depends on who fills it.

use std::collections::{BTreeMap, BTreeSet};

use conf::Scheduler;
use model::connections::ConnectionChange;
use model::ha::ownership::AddressRole;
use model::hashing::HashRule;
use model::ids::VirtualServiceId;

use crate::scheduler::{Lookup, LookupTables};
use crate::{ForwardingTable, HashingTable};

/// The hash tables of the latest forwarding table.
///
/// A service with the scheduler `auto` gets filled tables only once it has had a connection,
/// because a configuration may have thousands of pools that nobody uses.
#[derive(Debug, Default)]
pub struct HashTables {
    all: Vec<HashingTable>,
    used: BTreeSet<VirtualServiceId>,
    unused: BTreeMap<VirtualServiceId, [Lookup; 2]>,
}

impl HashTables {
    /// Gives `table` its hash tables, and reuses those of the last call. Returns the ones to
    /// [fill](HashingTable::fill) before `table` is installed. The list may have duplicates.
    #[must_use]
    pub fn attach(&mut self, table: &mut ForwardingTable) -> Vec<HashingTable> {
        let before = std::mem::take(self);
        let mut cache = LookupTables::default();
        before.all.iter().for_each(|it| cache.keep(&it.0));
        cache.set_addresses(
            table
                .servers
                .iter()
                .map(|it| (it.id, (it.address, it.port))),
        );
        let mut needed = Vec::new();
        for service in &table.services {
            if matches!(service.scheduler, Scheduler::Maglev | Scheduler::Sh) {
                needed.push(cache.get(&service.share));
            }
            let sets = [&service.hashing.current, &service.hashing.next];
            // The hashed servers of a sticky service are stored, and not looked up.
            if sets
                .iter()
                .all(|it| HashRule::for_set(it).client_mask().is_some())
            {
                continue;
            }
            let lookups = sets.map(|set| cache.for_hashed_servers(set));
            if service.scheduler != Scheduler::Auto
                || service.hashing.is_hashed
                || matches!(table.role(service.vip), AddressRole::Ecmp { .. })
                || before.used.contains(&service.id)
            {
                self.used.insert(service.id);
                needed.extend(lookups);
            } else {
                self.unused.insert(service.id, lookups);
            }
        }
        let all = needed.iter().chain(self.unused.values().flatten());
        self.all = all.cloned().map(HashingTable).collect();
        table.hash_tables.clone_from(&self.all);
        unfilled(needed)
    }

    /// Notes committed sync records. Returns the tables to fill because their services have had a
    /// first connection.
    #[must_use]
    pub fn note_records(&mut self, changes: &[ConnectionChange]) -> Vec<HashingTable> {
        let mut needed = Vec::new();
        for service in changes.iter().map(ConnectionChange::service) {
            if let Some(lookups) = self.unused.remove(&service) {
                self.used.insert(service);
                needed.extend(lookups);
            }
        }
        unfilled(needed)
    }
}

fn unfilled(lookups: Vec<Lookup>) -> Vec<HashingTable> {
    let lookups = lookups.into_iter().filter(|it| !it.is_filled());
    lookups.map(HashingTable).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use conf::{ForwardingMethod, Protocol};
    use model::connections::sticky::StickyKey;
    use model::hashing::{HashedServer, Hashing};
    use model::ids::ServerId;
    use model::{Instant, SharedList};

    use super::*;
    use crate::VirtualService;
    use crate::flow::Flow;
    use crate::table::services::{ServiceTable, compile_services};
    use crate::testing::{real_server, virtual_service};

    const SERVICE: VirtualServiceId = VirtualServiceId(1);
    const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);

    /// Returns a table with one service, whose hash table is moving from `current` to `next`.
    fn table(scheduler: Scheduler, current: &[u16], next: &[u16]) -> ForwardingTable {
        let hashed = |id: &u16| HashedServer {
            server: ServerId(*id),
            weight: 1,
            is_hashable: true,
            rule: HashRule::default(),
        };
        let set = |ids: &[u16]| ids.iter().map(hashed).collect::<SharedList<_>>();
        let share = Vec::from_iter(next.iter().map(|id| (*id, 1)));
        let server = |id: u8| {
            let address = Ipv4Addr::new(10, 1, 0, id);
            real_server(id.into(), address, ForwardingMethod::Tunnel)
        };
        let vip = Ipv4Addr::new(10, 0, 0, 1);
        ForwardingTable {
            services: vec![VirtualService {
                scheduler,
                hashing: Hashing {
                    current: set(current),
                    next: set(next),
                    ..Hashing::default()
                },
                ..virtual_service(SERVICE.0, vip, Protocol::Tcp, 80, &share)
            }],
            servers: (1..=4).map(server).collect(),
            ..ForwardingTable::default()
        }
    }

    /// Fills the tables, and returns how many different ones there were.
    fn fill(tables: Vec<HashingTable>) -> usize {
        let unfilled = tables.iter().filter(|it| !it.0.is_filled());
        unfilled.map(HashingTable::fill).fold(0, |sum, ()| sum + 1)
    }

    #[test]
    fn only_the_tables_of_new_sets_are_filled() {
        for scheduler in [Scheduler::Maglev, Scheduler::Sh] {
            let mut tables = HashTables::default();
            let mut attach = |current: &[u16], next: &[u16]| {
                fill(tables.attach(&mut table(scheduler, current, next)))
            };
            assert_eq!(attach(&[1, 2], &[1, 2]), 1);
            assert_eq!(attach(&[1, 2], &[1, 2]), 0);
            assert_eq!(attach(&[1, 2], &[1, 2, 3]), 1);
            assert_eq!(attach(&[1, 2, 3], &[1, 2, 3]), 0);
            assert_eq!(attach(&[1, 2, 3], &[1, 2]), 1, "an old table is dropped");
        }
    }

    #[test]
    fn auto_gets_its_tables_once_it_has_had_a_connection() {
        let mut tables = HashTables::default();
        let auto = |next: &[u16]| table(Scheduler::Auto, &[1, 2], next);
        assert_eq!(fill(tables.attach(&mut auto(&[1, 2]))), 0);
        let record = [ConnectionChange::Unstick(StickyKey {
            service: SERVICE,
            client: CLIENT.into(),
        })];
        assert_eq!(fill(tables.note_records(&record)), 1);
        assert_eq!(fill(tables.attach(&mut auto(&[1, 2]))), 0);
        assert_eq!(fill(tables.attach(&mut auto(&[1, 3]))), 1);
        let mut marked = auto(&[1, 2]);
        marked.services[0].hashing.is_hashed = true;
        assert_eq!(fill(HashTables::default().attach(&mut marked)), 1);
    }

    #[test]
    fn the_forwarder_uses_the_attached_tables_and_finds_the_same_servers() {
        let servers = |table: &ForwardingTable| {
            let services = compile_services(table, &ServiceTable::default(), Instant::BOOT);
            let hashing = &services[0].hashing;
            let flows = (0..1000).map(|port| Flow::new(CLIENT.into(), port, SERVICE, 80));
            Vec::from_iter(flows.map(|flow| (hashing.current(flow), hashing.next(flow))))
        };
        let plain = table(Scheduler::Maglev, &[1, 2, 3], &[2, 3, 4]);
        let mut attached = plain.clone();
        let unfilled = HashTables::default().attach(&mut attached);
        assert_eq!(unfilled.len(), 3);
        assert_eq!(servers(&attached), servers(&plain));
        assert_eq!(
            fill(unfilled),
            0,
            "the lookups have filled these very tables"
        );
    }
}
