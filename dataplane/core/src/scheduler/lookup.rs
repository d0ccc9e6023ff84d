//! Maglev's lookup table (Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load
//! Balancer", NSDI 2016, §3.4). A client's hash selects a slot, which names the server. Few other
//! slots change when a server joins or leaves.
//!
//! A table depends only on the servers' addresses, ports and weights, not on their ids, so all ATMs
//! build the same one.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use model::hashing::HashedServer;
use model::ids::ServerId;
use model::{PerList, SharedList};

use super::slots::Slots;
use super::{hash, hash_client};
use crate::hashing::{ConfigMap, ConfigSet};

/// The number of slots: the smaller of the two primes in the Maglev paper (§5.3). Shares are
/// accurate to 1/65537, and even 65,536 servers get one slot each.
pub(crate) const PLACES: u32 = 65_537;

/// The hash streams for a permutation's start, its step, and the seed of both.
const OFFSET: u64 = 1;
const SKIP: u64 = 2;
const SEED: u64 = 3;

/// The seed, id and weight (1..=65535) of each server, sorted.
type Share = [(u64, ServerId, u16)];

/// One lookup table of 8 to 128 KiB. Services with the same servers and weights share it.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    share: Arc<Share>,
    /// The position in `share` of each slot's server, once the table is filled.
    places: Arc<OnceLock<Slots>>,
}

impl Lookup {
    fn new(share: Arc<Share>) -> Self {
        Self {
            places: Arc::default(),
            share,
        }
    }

    /// Returns a number that only this table and its clones have, as long as one of them exists.
    pub(crate) fn id(&self) -> usize {
        Arc::as_ptr(&self.places).addr()
    }

    pub(crate) fn is_filled(&self) -> bool {
        self.share.is_empty() || self.places.get().is_some()
    }

    /// Returns the slots, and fills them if nobody has. It does not wait for another caller that is
    /// doing the same, because that one may have a lower priority.
    #[inline]
    pub(super) fn fill(&self) -> &Slots {
        self.places.get().unwrap_or_else(|| {
            let slots = fill(&self.share);
            self.places.get_or_init(|| slots)
        })
    }

    fn server_at(&self, places: &Slots, slot: u32) -> Option<ServerId> {
        Some(self.share.get(places.get(slot)?)?.1)
    }

    /// Returns the servers of these slots, or none if the table has no servers.
    fn servers_of(&self, slots: impl Iterator<Item = u32>) -> impl Iterator<Item = ServerId> {
        let places = self.fill();
        slots.map_while(move |slot| self.server_at(places, slot))
    }

    /// Returns the server that the `maglev` scheduler picks for a client's address and port.
    pub(crate) fn server_of(&self, client: IpAddr, port: u16) -> Option<ServerId> {
        self.pick(hash_client(client, port))
    }

    /// Returns the server that the `sh` scheduler picks for a client.
    pub(crate) fn server_of_address(&self, client: IpAddr) -> Option<ServerId> {
        self.pick(hash::client(super::CLIENT, client, None))
    }

    /// Returns the server of each slot.
    pub(crate) fn slots(&self) -> impl Iterator<Item = ServerId> {
        self.servers_of(0..PLACES)
    }

    /// Returns the server for a hash, or `None` if no server has a non-zero weight.
    pub(super) fn pick(&self, hash: u64) -> Option<ServerId> {
        self.server_at(self.fill(), hash::below(hash, PLACES))
    }

    /// Scans from the hash's slot, and returns the first server other than `picked`, if any.
    pub(super) fn next(&self, hash: u64, picked: ServerId) -> Option<ServerId> {
        // Without another server, the scan would go through all slots.
        self.share.iter().find(|it| it.1 != picked)?;
        self.find(hash, |server| server != picked)
    }

    /// Returns the first candidate at or after the hash's slot, if there is one.
    pub(super) fn find(
        &self,
        hash: u64,
        is_candidate: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let first = hash::below(hash, PLACES);
        self.servers_of((first..PLACES).chain(0..first))
            .find(|server| is_candidate(*server))
    }
}

/// A cache of lookup tables, by servers and weights. Tables are carried over from the previous
/// forwarding table, because filling one takes milliseconds.
#[derive(Debug, Default)]
pub(crate) struct LookupTables {
    all: BTreeMap<Arc<Share>, Lookup>,
    seeds: ConfigMap<ServerId, u64>,
    /// The addresses of the server lists already stored in `all`, so that each list is compared
    /// only once.
    kept: ConfigSet<usize>,
    by_set: PerList<HashedServer, Option<Lookup>>,
}

impl LookupTables {
    pub(crate) fn keep(&mut self, lookup: &Lookup) {
        if self.kept.insert(Arc::as_ptr(&lookup.share).addr()) {
            self.all.insert(Arc::clone(&lookup.share), lookup.clone());
        }
    }

    /// Returns the lookup table for a server set.
    pub(crate) fn for_hashed_servers(&mut self, set: &SharedList<HashedServer>) -> Lookup {
        if let Some(known) = self.by_set.get(set, || None) {
            return known.clone();
        }
        let share: Vec<_> = set.iter().map(|it| (it.server, it.weight)).collect();
        let lookup = self.get(&share);
        self.by_set.get(set, || None).insert(lookup).clone()
    }

    /// Derives each server's hash seed from its IP address and its `port=`. Servers not listed here
    /// use their ID.
    pub(crate) fn set_addresses(
        &mut self,
        servers: impl Iterator<Item = (ServerId, (IpAddr, Option<u16>))>,
    ) {
        let seeds = servers.map(|(id, (address, port))| (id, hash::client(SEED, address, port)));
        self.seeds = seeds.collect();
    }

    /// Returns the lookup table for the servers in `share` with a non-zero weight. A new table is
    /// not filled yet.
    pub(crate) fn get(&mut self, share: &[(ServerId, u16)]) -> Lookup {
        let seed = |id: ServerId| self.seeds.get(&id).copied().unwrap_or(id.0.into());
        let weighted = share.iter().filter(|(_, weight)| *weight > 0);
        let mut share: Vec<_> = weighted
            .map(|&(server, weight)| (seed(server), server, weight))
            .collect();
        share.sort_unstable();
        let share: Arc<Share> = share.into();
        self.all
            .entry(Arc::clone(&share))
            .or_insert_with(|| Lookup::new(share))
            .clone()
    }
}

/// Fills a table. The servers take turns, each claiming the next free slot of its own permutation
/// (the paper's "Pseudocode 1").
///
/// Weights use the Webster/Sainte-Laguë method: once every server has a slot, the next turn goes to
/// the highest weight / (slots + 1/2). Removing a server thus never reduces another's slot count.
///
/// In the worst case each server probes every slot. On average there are `PLACES × ln PLACES`
/// probes in total, or 730,000. A release build takes 1 ms for 3 servers, 2 ms for 10, 3 ms for
/// 100, 4 ms for 1,000 and 6 ms for 10,000.
#[cold]
fn fill(share: &Share) -> Slots {
    if share.is_empty() {
        return Slots::default();
    }
    let servers = (0..=u16::MAX).zip(share.iter().copied());
    let mut turns: BinaryHeap<Permutation> = servers.map(Permutation::new).collect();
    let mut places = Slots::new(PLACES, share.len());
    // A bitmap of the taken slots is 8 KiB, so it stays in the L1 cache during the random probes.
    let mut taken = vec![0_u64; PLACES.div_ceil(64) as usize];
    for _ in 0..PLACES {
        let Some(mut turn) = turns.peek_mut() else {
            break;
        };
        while taken[turn.at as usize / 64] & 1 << (turn.at % 64) != 0 {
            turn.step();
        }
        taken[turn.at as usize / 64] |= 1 << (turn.at % 64);
        places.set(turn.at, turn.position);
        turn.places += 1;
    }
    places
}

/// The order in which a server tries the slots. `Ord` ranks permutations by priority, so that a
/// max-heap yields the server that claims the next slot.
#[derive(Debug)]
struct Permutation {
    /// The server's position in the share, which also breaks ties.
    position: u16,
    weight: u64,
    /// The number of slots that the server has claimed.
    places: u64,
    /// The next slot to try, below `PLACES`.
    at: u32,
    /// The step, in `1..PLACES`. Any step visits all slots, because `PLACES` is prime.
    skip: u32,
}

impl Permutation {
    fn new((position, (seed, _, weight)): (u16, (u64, ServerId, u16))) -> Self {
        Self {
            position,
            weight: u64::from(weight),
            places: 0,
            at: hash::below(hash::word(OFFSET, seed), PLACES),
            skip: 1 + hash::below(hash::word(SKIP, seed), PLACES - 1),
        }
    }

    const fn step(&mut self) {
        self.at += self.skip;
        if self.at >= PLACES {
            self.at -= PLACES;
        }
    }

    /// Returns twice the Sainte-Laguë divisor. Zero gives a server without slots top priority.
    const fn divisor(&self) -> u64 {
        if self.places == 0 {
            0
        } else {
            2 * self.places + 1
        }
    }
}

impl Ord for Permutation {
    fn cmp(&self, other: &Self) -> Ordering {
        let (ours, theirs) = (self.weight * other.divisor(), other.weight * self.divisor());
        ours.cmp(&theirs).then(other.position.cmp(&self.position))
    }
}

impl PartialOrd for Permutation {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Permutation {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Permutation {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn share(weights: &[u16]) -> Vec<(ServerId, u16)> {
        (1..).map(ServerId).zip(weights.iter().copied()).collect()
    }

    fn lookup(share: &[(ServerId, u16)]) -> Lookup {
        LookupTables::default().get(share)
    }

    fn places(lookup: &Lookup, server: ServerId) -> u64 {
        lookup.slots().filter(|at| *at == server).count() as u64
    }

    /// Returns the fraction of slots that were reassigned although their server is in both tables,
    /// in units of 1/10,000.
    fn needlessly_moved(before: &Lookup, after: &Lookup) -> usize {
        let in_both = |server: &ServerId| {
            let has = |lookup: &Lookup| lookup.share.iter().any(|(_, known, _)| known == server);
            has(before) && has(after)
        };
        let moved = before
            .slots()
            .zip(after.slots())
            .filter(|(old, new)| old != new && in_both(old) && in_both(new))
            .count();
        moved * 10_000 / PLACES as usize
    }

    #[test]
    fn no_server_is_picked_without_a_weight() {
        assert_eq!(lookup(&[]).pick(7), None);
        assert_eq!(lookup(&share(&[0, 0])).pick(7), None);
    }

    #[test]
    fn one_server_has_all_places() {
        let lookup = lookup(&share(&[0, 3]));
        assert_eq!(places(&lookup, ServerId(2)), u64::from(PLACES));
    }

    #[test]
    fn the_order_of_the_configuration_does_not_matter() {
        let mut turned = share(&[5, 3, 0, 9]);
        turned.reverse();
        assert_eq!(
            Vec::from_iter(lookup(&turned).slots()),
            Vec::from_iter(lookup(&share(&[5, 3, 0, 9])).slots())
        );
    }

    /// ATMs of different versions must build the same table.
    #[test]
    fn stays_what_it_is() {
        let lookup = lookup(&share(&[5, 3, 1]));
        let digest = lookup
            .slots()
            .fold(0, |digest, server| hash::word(digest, u64::from(server.0)));
        assert_eq!(digest, 16_704_283_471_927_964_433);
    }

    /// `atmctl explain` must predict the cluster's choice, even though it numbers the servers
    /// differently.
    #[test]
    fn numbers_do_not_matter_where_addresses_are_known() {
        // The first and third servers run on the same host, and have the same weight.
        let address = |n: u8| (IpAddr::from([10, 0, 0, n % 2]), (n == 3).then_some(8080));
        let table = |numbers: [u16; 3]| {
            let servers = numbers.map(ServerId);
            let mut tables = LookupTables::default();
            tables.set_addresses(servers.into_iter().zip((1..).map(address)));
            let share: Vec<_> = servers.into_iter().zip([5, 3, 5]).collect();
            let lookup = tables.get(&share);
            let at = |server| servers.iter().position(|known| *known == server);
            lookup.slots().map(at).collect::<Vec<_>>()
        };
        assert_eq!(table([1, 2, 3]), table([9, 7, 8]));
    }

    #[test]
    fn the_lightest_of_many_has_a_place() {
        let mut weights = vec![u16::MAX; 999];
        weights.push(1);
        let lookup = lookup(&share(&weights));
        assert_eq!(places(&lookup, ServerId(1000)), 1);
    }

    #[test]
    fn as_many_servers_as_there_are_numbers_have_a_place_each() {
        let lookup = lookup(
            &(0..=u16::MAX)
                .map(|id| (ServerId(id), 1))
                .collect::<Vec<_>>(),
        );
        let mut seen: Vec<ServerId> = lookup.slots().collect();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), 65_536);
    }

    #[test]
    fn a_server_that_leaves_or_joins_moves_little_else() {
        for (name, weights, bound) in [
            ("two", vec![1; 2], 1),
            ("three", vec![1; 3], 10),
            ("ten", vec![1; 10], 50),
            ("hundred", vec![1; 100], 100),
            ("three, weighted", vec![50, 30, 20], 10),
            ("ten, weighted", vec![1, 2, 3, 4, 5, 6, 7, 8, 9, 10], 50),
            ("one heavy", vec![1000, 1, 1, 1, 1], 10),
        ] {
            let all = share(&weights);
            let full = lookup(&all);
            let mut most = 0;
            for gone in 0..all.len() {
                let mut rest = all.clone();
                rest.remove(gone);
                let rest = lookup(&rest);
                most = most.max(needlessly_moved(&full, &rest));
                // A table is independent of earlier ones, so re-adding a server restores it
                // exactly.
                assert_eq!(
                    needlessly_moved(&rest, &full),
                    needlessly_moved(&full, &rest)
                );
            }
            assert!(most <= bound, "{name}: {most} of 10,000 places moved");
        }
    }

    #[test]
    fn the_same_servers_and_weights_are_one_table() {
        let mut tables = LookupTables::default();
        let one = tables.get(&share(&[5, 3, 0]));
        let two = tables.get(&share(&[5, 3]));
        assert!(Arc::ptr_eq(&one.places, &two.places));
        let mut next = LookupTables::default();
        next.keep(&two);
        assert!(Arc::ptr_eq(&next.get(&share(&[5, 3])).places, &one.places));
        assert!(!Arc::ptr_eq(&next.get(&share(&[5, 2])).places, &one.places));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Slots are proportional to weights, except for rounding and each server's minimum of one.
        #[test]
        fn places_are_as_the_weights(weights in proptest::collection::vec(prop_oneof![0u16..20, any::<u16>()], 1..40)) {
            let share = share(&weights);
            let total: u64 = weights.iter().copied().map(u64::from).sum();
            prop_assume!(total > 0);
            let lookup = lookup(&share);
            for (server, weight) in share {
                let has = places(&lookup, server);
                let due = u64::from(weight) * u64::from(PLACES) / total;
                prop_assert_eq!(has == 0, weight == 0);
                prop_assert!(has.abs_diff(due) <= 1 + weights.len() as u64, "{} has {}, due {}", server, has, due);
            }
        }

        /// When a server leaves, each other server keeps at least as many slots as it had.
        #[test]
        fn no_server_loses_slots_when_another_leaves(weights in proptest::collection::vec(1u16.., 2..20)) {
            let all = share(&weights);
            let (before, after) = (lookup(&all), lookup(&all[1..]));
            for &(server, _) in &all[1..] {
                prop_assert!(places(&after, server) >= places(&before, server));
            }
        }
    }
}
