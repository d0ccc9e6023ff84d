//! Stores the entries of the connection table, and finds them by their ID or key.

use std::ops::{self, Range};
use std::time::Duration;

use model::Instant;
use model::connections::ConnectionKey;
use model::ids::ServerId;

use super::{Connection, FlowState, Index, Paged, Trust};
use crate::HashSeed;
use crate::flow::Flow;

/// The resolution of a connection's age. A 32-bit tick count wraps after 13 years.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// A connection that ends within this time is never recorded in the log.
const SHORT: Duration = Duration::from_secs(1);

/// A page of connections with their servers, and the position of the next page, if any.
pub type Listing = (Vec<(ConnectionKey, ServerId)>, Option<usize>);

/// The entries by ID. An ID remains a valid index after its connection is removed.
#[derive(Debug)]
pub(crate) struct Entries {
    slots: Paged<Connection>,
    /// The time at which each entry was created or its sequence number became tentative, in
    /// [`ticks`]. It is stored separately because forwarding rarely reads it.
    begun: Paged<u32>,
    free: Paged<u32>,
    by_flow: Index,
}

impl Entries {
    pub(super) fn new(seed: &HashSeed) -> Self {
        Self {
            slots: Paged::default(),
            begun: Paged::default(),
            free: Paged::default(),
            by_flow: Index::new(seed),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(super) fn find(&self, flow: Flow) -> Option<u32> {
        let flow_of = |id: u32| Some(self.slots.get(id as usize)?.flow);
        self.by_flow.find(&flow, flow_of)
    }

    /// Returns up to `len` ids starting at `first`, including those of free entries.
    pub(crate) fn slice(&self, first: usize, len: usize) -> Range<u32> {
        let bound = |at: usize| u32::try_from(at.min(self.slots.len())).unwrap_or(u32::MAX);
        bound(first)..bound(first + len)
    }

    /// Returns all IDs, including those of free entries.
    pub(crate) fn ids(&self) -> Range<u32> {
        self.slice(0, self.slots.len())
    }

    /// Lists `count` entries from position `from`, omitting those that only other ATMs forward.
    pub(crate) fn list(&self, from: usize, count: usize) -> Listing {
        let end = from.saturating_add(count).min(self.slots.len());
        let entries = (from..end).filter_map(|at| self.slots.get(at));
        let found = entries.filter(|it| !matches!(it.state, FlowState::Gone | FlowState::Remote));
        let found = found.map(|entry| (entry.flow.key(), entry.binding.server));
        (found.collect(), (end < self.slots.len()).then_some(end))
    }

    /// Returns whether a connection counted as long-lived at time `at`.
    pub(crate) fn is_old(&self, id: u32, at: Instant) -> bool {
        // A SYN with a new sequence number resets the age and makes the entry tentative. Treat such
        // an entry as old, so that forged SYNs cannot delay its record.
        self[id].trust == Trust::Tentative || self.age(id, at) > SHORT
    }

    pub(super) fn age(&self, id: u32, at: Instant) -> Duration {
        TICK * ticks(at).wrapping_sub(self.begun[id as usize])
    }

    pub(super) fn restart_age(&mut self, id: u32, now: Instant) {
        self.begun[id as usize] = ticks(now);
    }

    #[inline]
    pub(super) fn insert(&mut self, entry: Connection, now: Instant) -> u32 {
        let flow = entry.flow;
        let id = if let Some(id) = self.free.pop() {
            self[id] = entry;
            self.restart_age(id, now);
            id
        } else {
            self.slots.push(entry);
            self.begun.push(ticks(now));
            u32::try_from(self.slots.len() - 1)
                .expect("`admit` and `adopt` bound the table below 2^32 entries")
        };
        debug_assert_eq!(self.find(flow), None, "a flow has one entry");
        let flow_of = |id: u32| Some(self.slots.get(id as usize)?.flow);
        self.by_flow.insert(&flow, id, flow_of);
        id
    }

    pub(super) fn free(&mut self, id: u32, flow: Flow) {
        self.by_flow.remove(&flow, id);
        self.free.push(id);
    }
}

impl ops::Index<u32> for Entries {
    type Output = Connection;

    #[inline]
    fn index(&self, id: u32) -> &Connection {
        &self.slots[id as usize]
    }
}

impl ops::IndexMut<u32> for Entries {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut Connection {
        &mut self.slots[id as usize]
    }
}

#[expect(clippy::cast_possible_truncation, reason = "only differences count")]
const fn ticks(now: Instant) -> u32 {
    (now.as_nanos() / TICK.as_nanos() as u64) as u32
}
