//! A hash index from a key to its connection.
//!
//! The index stores only entry ids, and compares keys in the entries. For 100,000 connections it
//! takes less than a megabyte and stays in the CPU cache, so a lookup misses the cache only on the
//! entry.

use std::hash::Hash;

use hashbrown::HashTable;

use crate::HashSeed;

/// The number of hash tables, each of which grows independently. Growing a table rehashes all its
/// entries. With a million connections, that is 2,000 entries and takes about 200 µs.
const SHARDS: usize = 512;

/// A hash index of connection IDs. Its methods take a `key_of` function that maps an ID to its key.
#[derive(Debug)]
pub(super) struct Index {
    shards: Box<[HashTable<u32>; SHARDS]>,
    seed: HashSeed,
}

impl Index {
    pub(super) fn new(seed: &HashSeed) -> Self {
        Self {
            shards: Box::new(std::array::from_fn(|_| HashTable::new())),
            seed: seed.clone(),
        }
    }

    #[inline]
    pub(super) fn find<K: Hash + Eq>(
        &self,
        key: &K,
        key_of: impl Fn(u32) -> Option<K>,
    ) -> Option<u32> {
        let hash = self.seed.hash(key);
        self.shards[shard(hash)]
            .find(hash, |&id| key_of(id).as_ref() == Some(key))
            .copied()
    }

    /// Indexes `id` under `key`, which must not be in the index yet.
    pub(super) fn insert<K: Hash>(&mut self, key: &K, id: u32, key_of: impl Fn(u32) -> Option<K>) {
        let hash = self.seed.hash(key);
        let rehash = |id: &u32| key_of(*id).map_or(0, |key| self.seed.hash(&key));
        self.shards[shard(hash)].insert_unique(hash, id, rehash);
    }

    /// Removes `id`, which was indexed under `key`.
    pub(super) fn remove(&mut self, key: &impl Hash, id: u32) {
        let hash = self.seed.hash(key);
        if let Ok(known) = self.shards[shard(hash)].find_entry(hash, |&known| known == id) {
            known.remove();
        }
    }
}

/// Selects a shard by the middle bits, because `HashTable` uses the lowest and the highest ones.
const fn shard(hash: u64) -> usize {
    (hash >> 32) as usize % SHARDS
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::net::Ipv6Addr;

    use model::ids::VirtualServiceId;

    use super::*;
    use crate::flow::Flow;

    /// Indexes and then looks up all flows. Returns the most entries that a single operation read.
    fn most_reads(seed: u64, flows: &[Flow]) -> usize {
        let (mut index, reads) = (Index::new(&HashSeed::new(seed)), Cell::new(0));
        let key_of = |id: u32| {
            reads.set(reads.get() + 1);
            flows.get(id as usize).copied()
        };
        let mut most = 0;
        for (id, flow) in (0..).zip(flows) {
            index.insert(flow, id, key_of);
            most = most.max(reads.take());
        }
        for (id, flow) in (0..).zip(flows) {
            assert_eq!(index.find(flow, key_of), Some(id));
            most = most.max(reads.take());
        }
        most
    }

    /// Returns one flow from each of `count` IPv6 networks, all with the same host part.
    fn flows(count: u32, host: u64) -> Vec<Flow> {
        let flow = |network| {
            let bits = 0x2001_0db8 << 96 | u128::from(network) << 64 | u128::from(host);
            let client = Ipv6Addr::from_bits(bits).into();
            Flow::new(client, 40_000, VirtualServiceId(1), 80)
        };
        (0..count).map(flow).collect()
    }

    #[test]
    fn growing_reads_only_a_small_part_of_the_table_at_once() {
        let most = most_reads(1, &flows(200_000, 1));
        assert!(most <= 500, "{most}");
    }

    /// The host part of these addresses equals one of foldhash's constants. With `FixedState`, they
    /// would all collide, whatever the seed.
    #[test]
    fn clients_cannot_choose_colliding_addresses() {
        let chosen = flows(5_000, 0xc0ac_29b7_c97c_50dd);
        for seed in 1..=10 {
            let most = most_reads(seed, &chosen);
            assert!(most <= 60, "{most} with seed {seed}");
        }
    }
}
