//! A sharded copy-on-write map. Clones share each shard until one of them modifies it.
//!
//! Invariant: the iteration order depends only on the keys, so it is the same on every machine
//! (P4).
//!
//! The hash therefore has no secret seed, and clients can choose keys that all fall into one shard.
//! Such an attack has little effect (P9), because a shard is a sorted tree whose leaves are copied
//! individually.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of shards; must be a power of two. With a million entries, a shard holds about 250
/// entries and is cheap to copy. The first write after a clone also updates one reference count per
/// shard.
const SHARDS: usize = 4096;

/// A key with a portable hash that selects its shard. [`std::hash::Hash`] is unsuitable, because
/// its output differs between machines.
pub(crate) trait ShardKey: Copy + Ord {
    fn feed(&self, hash: Fnv) -> Fnv;
}

/// A 32-bit FNV-1a hash.
#[derive(Clone, Copy)]
pub(crate) struct Fnv(u32);

impl Fnv {
    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        Self(bytes.iter().fold(self.0, |hash, byte| {
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        }))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Sharded<K, V> {
    shards: Arc<Vec<Arc<Shard<K, V>>>>,
    len: usize,
}

impl<K, V> Default for Sharded<K, V> {
    fn default() -> Self {
        Self {
            shards: Arc::new(
                std::iter::repeat_n(Arc::new(Shard(BTreeMap::new())), SHARDS).collect(),
            ),
            len: 0,
        }
    }
}

impl<K: ShardKey, V: Copy> Sharded<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.shards[shard(key)].get(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, V)> + '_ {
        self.shards().flatten()
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = impl Iterator<Item = (K, V)>> {
        let shards = self.shards.iter();
        shards.map(|shard| shard.iter().copied())
    }

    /// Consumes the map and releases each leaf after reading it, so that a clone can then modify
    /// the leaf without copying it.
    pub(crate) fn into_shards(self) -> impl Iterator<Item = impl Iterator<Item = (K, V)>> {
        let shards = Arc::unwrap_or_clone(self.shards).into_iter();
        shards.map(|shard| {
            let leaves = Arc::unwrap_or_clone(shard).0.into_values();
            leaves.flat_map(Arc::unwrap_or_clone)
        })
    }

    /// Inserts a value, and returns the key's previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let shards = Arc::make_mut(&mut self.shards);
        let old = Arc::make_mut(&mut shards[shard(&key)]).insert(key, value);
        self.len += usize::from(old.is_none());
        old
    }

    /// Removes a key, and returns its value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        // Look up the key first, to avoid copying a shared shard when the key is absent.
        let at = shard(key);
        let value = self.shards[at].get(key)?;
        let shards = Arc::make_mut(&mut self.shards);
        self.len -= 1;
        Arc::make_mut(&mut shards[at]).remove(key);
        Some(value)
    }

    /// Returns the keys that are in only one of the maps, or have different values. Shards that the
    /// maps still share are skipped, so the comparison with a recent clone is cheap.
    pub(crate) fn changed_keys(&self, other: &Self) -> Vec<K>
    where
        V: PartialEq,
    {
        let mut keys = Vec::new();
        for (own, other) in self.shards.iter().zip(other.shards.iter()) {
            if !Arc::ptr_eq(own, other) {
                let differs = |(key, value): &&(K, V)| other.get(key) != Some(*value);
                let added = other.iter().filter(|(key, _)| own.get(key).is_none());
                keys.extend(own.iter().filter(differs).chain(added).map(|(key, _)| *key));
            }
        }
        keys
    }

    /// Keeps only the entries for which `keep` returns true. Unchanged shards stay shared.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, V) -> bool) {
        for slot in Arc::make_mut(&mut self.shards) {
            if slot.iter().all(|(key, value)| keep(key, *value)) {
                continue;
            }
            Arc::make_mut(slot).0.retain(|_, leaf| {
                let leaf = Arc::make_mut(leaf);
                let before = leaf.len();
                leaf.retain(|(key, value)| keep(key, *value));
                leaf.shrink_to_fit();
                self.len -= before - leaf.len();
                !leaf.is_empty()
            });
        }
    }
}

/// The size at which a leaf splits. This bounds the cost of an insert even if clients choose keys
/// that all fall into one shard.
const LEAF_MAX: usize = 64;
/// Number of entries by which a leaf's capacity grows.
const LEAF_STEP: usize = 8;

/// A sorted list, split into non-empty leaves. A `BTreeMap` would use about 50 % more memory.
///
/// Each leaf is stored under a lower bound for its keys. `None` is below all keys.
#[derive(Clone, Debug)]
struct Shard<K, V>(BTreeMap<Option<K>, Leaf<K, V>>);

type Leaf<K, V> = Arc<Vec<(K, V)>>;

impl<K, V> Shard<K, V> {
    fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.0.values().flat_map(|leaf| leaf.iter())
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Shard<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Copy + Ord, V: Copy> Shard<K, V> {
    fn get(&self, key: &K) -> Option<V> {
        let (_, leaf) = self.0.range(..=Some(*key)).next_back()?;
        Some(leaf[search(leaf, key).ok()?].1)
    }

    fn insert(&mut self, key: K, value: V) -> Option<V> {
        let Some((_, leaf)) = self.0.range_mut(..=Some(key)).next_back() else {
            self.0.insert(None, Arc::new(vec![(key, value)]));
            return None;
        };
        let leaf = Arc::make_mut(leaf);
        let place = match search(leaf, &key) {
            Ok(place) => return Some(std::mem::replace(&mut leaf[place].1, value)),
            Err(free) => free,
        };
        if leaf.len() == leaf.capacity() {
            leaf.reserve_exact(LEAF_STEP);
        }
        leaf.insert(place, (key, value));
        if leaf.len() == LEAF_MAX {
            let upper = leaf.split_off(LEAF_MAX / 2);
            leaf.shrink_to_fit();
            self.0.insert(Some(upper[0].0), Arc::new(upper));
        }
        None
    }

    fn remove(&mut self, key: &K) {
        if let Some((&bound, leaf)) = self.0.range_mut(..=Some(*key)).next_back()
            && let Ok(place) = search(leaf, key)
        {
            let leaf = Arc::make_mut(leaf);
            leaf.remove(place);
            if leaf.is_empty() {
                self.0.remove(&bound);
            } else if leaf.capacity() >= leaf.len() + 2 * LEAF_STEP {
                leaf.shrink_to(leaf.len() + LEAF_STEP);
            }
        }
    }
}

/// Returns `Ok` with the index of `key`, or `Err` with the index at which it would be inserted.
fn search<K: Ord, V>(leaf: &[(K, V)], key: &K) -> Result<usize, usize> {
    leaf.binary_search_by(|(known, _)| known.cmp(key))
}

pub(crate) fn shard<K: ShardKey>(key: &K) -> usize {
    let Fnv(hash) = key.feed(Fnv(0x811c_9dc5));
    // Mix in the upper 16 bits, because FNV's low bits alone distribute addresses poorly.
    (hash ^ (hash >> 16)) as usize & (SHARDS - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::ConnectionKey;
    use crate::ids::VirtualServiceId;

    /// Uses only three shards, so that each has many leaves.
    impl ShardKey for u16 {
        fn feed(&self, hash: Fnv) -> Fnv {
            hash.bytes(&(self % 3).to_be_bytes())
        }
    }

    #[test]
    fn it_is_a_map() {
        let mut map = Sharded::default();
        let mut known = BTreeMap::new();
        for step in 0..20_000_u32 {
            let key = u16::try_from(step * 7919 % 3001).unwrap();
            if step % 3 == 0 {
                assert_eq!(map.remove(&key), known.remove(&key));
            } else {
                assert_eq!(map.insert(key, step), known.insert(key, step));
            }
            assert_eq!(map.get(&key), known.get(&key).copied());
        }
        let shared = map.clone();
        map.retain(|key, _| key % 5 == 0);
        known.retain(|key, _| key % 5 == 0);
        assert_eq!(map.len(), known.len());
        assert_eq!(map.iter().collect::<BTreeMap<_, _>>(), known);
        assert!(shared.len() > map.len());
        assert_eq!(shared.iter().count(), shared.len());
        assert!(shared.shards().all(Iterator::is_sorted));

        // Remove and reinsert whole leaves. Equality must not depend on where the leaves are split.
        let mut other = shared.clone();
        let low: Vec<_> = shared.iter().filter(|(key, _)| *key < 2000).collect();
        for (key, value) in &low {
            assert_eq!(other.remove(key), Some(*value));
        }
        assert_ne!(other, shared);
        for (key, value) in low.into_iter().rev() {
            assert_eq!(other.insert(key, value), None);
        }
        assert_eq!(other, shared);
    }

    #[test]
    fn a_write_copies_one_leaf_even_if_all_keys_are_in_one_shard() {
        let mut map = Sharded::default();
        for key in (0..=u16::MAX).step_by(3).rev() {
            map.insert(key, ());
        }
        let before = map.clone();
        assert_eq!(map.remove(&30_000), Some(()));
        let [old, new] = [&before, &map].map(|map| &map.shards[shard(&0_u16)].0);
        assert!(old.len() > 300 && old.len() == new.len());
        let leaves = old.values().zip(new.values());
        assert_eq!(leaves.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
        assert!(before.clone().into_shards().flatten().eq(before.iter()));
    }

    #[test]
    fn shards_are_used_evenly() {
        let mut map = Sharded::default();
        for port in 0..40_960 {
            let key = ConnectionKey {
                client: [192, 0, 2, 7].into(),
                port,
                service: VirtualServiceId(1),
                vip_port: 80,
            };
            map.insert(key, ());
        }
        let fullest = map
            .shards
            .iter()
            .map(|shard| shard.iter().count())
            .max()
            .unwrap();
        assert!(fullest < 60, "{fullest} of 40960 in one of 4096 shards");
    }
}
