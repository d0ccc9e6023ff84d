//! Counts the live connections of each client, for services with `max-per-client=`.
//!
//! Invariant: the counts match the live entries of the connection table. When a service first gets
//! a limit, its existing connections are counted incrementally, and clients may exceed the limit
//! until that scan is complete.

use std::collections::{BTreeMap, btree_map};

use model::ids::VirtualServiceId;

use super::{Connection, Flow, Paged};

/// The number of entries counted in one scan step, which takes about 100 µs.
const SLICE: u32 = 256;

/// The connection counts by service and client. Clients without a connection are not stored.
#[derive(Debug, Default)]
pub(super) struct Clients {
    services: BTreeMap<VirtualServiceId, Counts>,
    /// The entry ID at which the next scan step begins.
    next: Option<u32>,
    /// The counts for services that no longer have a limit. They are freed incrementally.
    unused: Vec<btree_map::IntoIter<Flow, u32>>,
}

#[derive(Debug, Default)]
struct Counts {
    /// The scan's progress: all connections with an ID below this value have been counted.
    end: u32,
    /// The connection count per client. This is a B-tree, because resizing a hash table would stall
    /// forwarding.
    by_client: BTreeMap<Flow, u32>,
}

impl Clients {
    /// Sets the services whose clients are counted.
    pub(super) fn set_services(&mut self, services: impl Iterator<Item = VirtualServiceId>) {
        let mut before = std::mem::take(&mut self.services);
        self.services = services
            .map(|id| (id, before.remove(&id).unwrap_or_default()))
            .collect();
        self.unused.extend(
            before
                .into_values()
                .map(|counts| counts.by_client.into_iter()),
        );
        self.next = self.services.values().map(|counts| counts.end).min();
    }

    pub(super) const fn is_scanning(&self) -> bool {
        self.next.is_some() || !self.unused.is_empty()
    }

    /// Counts the connections in the next slice of the connection table.
    pub(super) fn scan_some(&mut self, entries: &Paged<Connection>) {
        self.unused
            .pop_if(|counts| counts.nth(SLICE as usize).is_none());
        let Some(first) = self.next else { return };
        let end = first.saturating_add(SLICE);
        for (id, entry) in (first..end).map_while(|id| Some((id, entries.get(id as usize)?))) {
            if let Some(counts) = self.services.get_mut(&entry.flow.service())
                && id >= counts.end
                && entry.state.is_live()
            {
                *counts.by_client.entry(entry.flow.client_key()).or_insert(0) += 1;
            }
        }
        self.next = Some(end).filter(|end| (*end as usize) < entries.len());
        for counts in self.services.values_mut() {
            counts.end = counts.end.max(self.next.unwrap_or(u32::MAX));
        }
    }

    /// Returns how many live connections this flow's client has to its service.
    pub(super) fn get(&self, flow: Flow) -> u32 {
        let counts = self.services.get(&flow.service());
        *counts
            .and_then(|counts| counts.by_client.get(&flow.client_key()))
            .unwrap_or(&0)
    }

    pub(super) fn add(&mut self, id: u32, flow: Flow) {
        if let Some(counts) = self.counts_with(id, flow) {
            *counts.entry(flow.client_key()).or_insert(0) += 1;
        }
    }

    pub(super) fn remove(&mut self, id: u32, flow: Flow) {
        if let Some(counts) = self.counts_with(id, flow)
            && let Some(count) = counts.get_mut(&flow.client_key())
        {
            *count -= 1;
            if *count == 0 {
                counts.remove(&flow.client_key());
            }
        }
    }

    fn counts_with(&mut self, id: u32, flow: Flow) -> Option<&mut BTreeMap<Flow, u32>> {
        let counts = self.services.get_mut(&flow.service())?;
        (id < counts.end).then_some(&mut counts.by_client)
    }
}
