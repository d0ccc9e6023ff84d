//! Invariants of the replicated state. Debug builds check them after each `apply`, as do tests and
//! simulations.

use std::collections::BTreeMap;

use crate::PerList;
use crate::ids::{ServerId, VirtualServiceId};
use crate::planted::{self, Bug};
use crate::state::State;
use crate::violation::Violation;

impl State {
    /// Returns all broken invariants. The list is empty for any state that `apply` can reach.
    ///
    /// The check is cheap, because it does not iterate over connections or sticky clients.
    pub fn violations(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        let with_source_port = self.records.connections.with_source_port();
        for ((service, server), count) in self.records.connections.counts() {
            let ported = with_source_port.get(&(*service, *server)).unwrap_or(&0);
            match self.catalog.servers.get(server) {
                None => found.push(Violation::UnknownServer(*server)),
                Some(entry) => {
                    let has_ports = entry.source.is_some() || self.catalog.is_outbound(*service);
                    let wanted = if has_ports { *count } else { 0 };
                    if *ported != wanted {
                        found.push(Violation::SourcePorts(*server));
                    }
                }
            }
            if !self.catalog.services.contains_key(service) {
                found.push(Violation::UnknownService(*service));
            }
        }
        if total(self.records.connections.counts()) != self.records.connections.len() as u64
            || total(self.records.sticky.counts()) != self.records.sticky.len() as u64
        {
            found.push(Violation::Miscounted);
        }
        let given_out = with_source_port.iter();
        let given_out = given_out.filter(|((service, _), _)| !self.catalog.is_outbound(*service));
        if given_out.map(|(_, count)| count).sum::<u64>() != self.records.source_ports.len() as u64
        {
            found.push(Violation::SourcePortTwice);
        }
        for (service, server) in self.records.sticky.counts().keys() {
            if !self.catalog.sticky_rules.allows(*service, *server) {
                found.push(Violation::Sticky(*service, *server));
            }
        }
        let mut valid = PerList::default();
        for (id, hashing) in &self.hashing.services {
            let is_valid = !hashing.current.is_empty()
                && self.catalog.services.contains_key(id)
                && [&hashing.current, &hashing.next]
                    .into_iter()
                    .all(|set| *valid.get(set, || self.catalog.is_valid_set(*id, set)));
            if !is_valid && !planted::is(Bug::HashedServerDropped) {
                found.push(Violation::Hashing(*id));
            }
        }
        for (id, (_, set)) in &self.hashing.retired {
            if !self.catalog.is_valid_set(*id, set) && !planted::is(Bug::HashedServerDropped) {
                found.push(Violation::Hashing(*id));
            }
        }
        if self.catalog.current.as_ref().map(|current| current.number)
            != self.catalog.versions.keys().next_back().copied()
        {
            found.push(Violation::CurrentNotNewest);
        }
        let parts = self.catalog.parts.by_name.keys();
        let without_block = parts.filter(|it| self.catalog.part(it).is_none());
        found.extend(without_block.cloned().map(Violation::PartWithoutBlock));
        self.leases.check_leases(&mut found);
        found
    }
}

fn total(counts: &BTreeMap<(VirtualServiceId, ServerId), u64>) -> u64 {
    counts.values().sum()
}
