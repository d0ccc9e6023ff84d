//! The hash index from a flow key to its connection.
//!
//! The index stores only entry ids, and compares keys in the entries. For 100,000 connections it
//! takes half a megabyte and stays in the CPU cache, so a lookup misses the cache only on the
//! entry.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashTable;

use super::{Connection, Flow};

/// A hash table of connection IDs. No two of its connections have the same flow key.
#[derive(Debug)]
pub(super) struct Index(HashTable<u32>);

impl Index {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self(table_for(capacity))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn find(&self, flow: Flow, entries: &[Connection]) -> Option<u32> {
        self.0
            .find(hash(flow), |&id| flow_of(id, entries) == Some(flow))
            .copied()
    }

    /// Indexes `entries[id]` under `flow`, replacing any other entry with that flow.
    pub(super) fn insert(&mut self, flow: Flow, id: u32, entries: &[Connection]) {
        self.0
            .entry(
                hash(flow),
                |&id| flow_of(id, entries) == Some(flow),
                |&id| flow_of(id, entries).map_or(0, hash),
            )
            .insert(id);
    }

    /// Removes `id` from the index, and returns whether it was present.
    pub(super) fn remove(&mut self, flow: Flow, id: u32) -> bool {
        match self.0.find_entry(hash(flow), |&known| known == id) {
            Ok(known) => {
                known.remove();
                true
            }
            Err(_absent) => false,
        }
    }
}

/// Returns a hash table with 50% spare capacity. Without the margin, tombstones would accumulate
/// and trigger a rehash, which stalls forwarding.
pub(super) fn table_for(connections: usize) -> HashTable<u32> {
    HashTable::with_capacity(connections + connections / 2)
}

fn flow_of(id: u32, entries: &[Connection]) -> Option<Flow> {
    entries.get(id as usize).map(|entry| entry.flow)
}

/// Hashes a flow key with foldhash. FxHash collides on consecutive client addresses, especially in
/// IPv6.
fn hash(flow: Flow) -> u64 {
    FixedState::with_seed(0).hash_one(flow)
}
