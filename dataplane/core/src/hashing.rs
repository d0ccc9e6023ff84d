//! The hash functions of this crate's hash tables. No other module may choose one; the test
//! `docs::layers` checks this.
//!
//! A sender that can predict a table's hash function can choose keys that collide, and so make
//! every lookup slow (P9). A table whose keys come from packets therefore uses the [`HashSeed`], or
//! is a B-tree. No decision but the check of a challenge may depend on the seed, so that replays
//! and simulations are repeatable.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;

/// A map with a fast, predictable hash function. Its keys must come from the configuration or from
/// this host, such as servers and VIPs. A key from a packet may be looked up, but not inserted.
pub(crate) type ConfigMap<K, V> = rustc_hash::FxHashMap<K, V>;

/// A set with the same restriction as [`ConfigMap`].
pub(crate) type ConfigSet<K> = rustc_hash::FxHashSet<K>;

/// The secret key for hash tables whose keys come from the network.
#[derive(Clone)]
pub struct HashSeed {
    initial: u64,
    /// foldhash XORs its input with a word of this seed, and uses the result as a multiplier. If
    /// the word were known, as it is in `FixedState`, a client could force the product to zero.
    shared: SharedSeed,
}

impl HashSeed {
    /// Derives the key from `random`, which must be unpredictable and stay within this process.
    pub const fn new(random: u64) -> Self {
        Self {
            initial: random,
            shared: SharedSeed::from_u64(random),
        }
    }

    #[inline]
    pub(crate) fn hash(&self, key: &impl Hash) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.initial, &self.shared);
        key.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns a number that may be sent to the network. This uses SipHash, because foldhash's
    /// results could reveal the seed.
    #[expect(clippy::cast_possible_truncation, reason = "any 32 bits will do")]
    pub(crate) fn sign(&self, key: &impl Hash) -> u32 {
        let mut hasher = DefaultHasher::new();
        (self.initial, key).hash(&mut hasher);
        hasher.finish() as u32
    }
}

impl fmt::Debug for HashSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HashSeed").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_collide_under_one_seed_do_not_under_another() {
        let bucket = |seed, key: u64| HashSeed::new(seed).hash(&(key, 0_u64, 80_u64)) % 256;
        let chosen = (0..).filter(|key| bucket(1, *key) == 0).take(256);
        let still = chosen.filter(|key| bucket(2, *key) == 0).count();
        assert!(still < 10, "{still}");
    }
}
