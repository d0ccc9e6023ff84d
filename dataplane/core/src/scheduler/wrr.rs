//! Smooth weighted round robin, as in nginx (`ngx_http_upstream_get_peer`). In each cycle, a server
//! is picked as many times as its weight, and its picks are spread evenly over the cycle.

use model::SharedList;
use model::ids::ServerId;

/// Limits the time to work out a cycle to about half a millisecond.
const STEPS_MAX: usize = 1 << 18;

#[derive(Clone, Debug, Default)]
pub(crate) struct Wrr {
    turns: SharedList<WrrServer>,
}

#[derive(Clone, Debug)]
struct WrrServer {
    server: ServerId,
    /// The server's weight, in the range 1..=65535.
    weight: i64,
    /// The server's credit. Its magnitude stays below the sum of the weights while all servers are
    /// candidates.
    current: i64,
}

impl Wrr {
    /// Creates a scheduler for the servers with a non-zero weight. Servers that are also in
    /// `previous` keep their credit.
    pub(super) fn new(share: &[(ServerId, u16)], previous: Option<&Self>) -> Self {
        let total: i64 = share.iter().map(|&(_, weight)| i64::from(weight)).sum();
        let mut last = 0;
        let mut place = |server| {
            // The order rarely changes, so resume the search from the last match.
            let turns = &previous?.turns;
            last = (last..turns.len())
                .chain(0..last)
                .find(|at| turns[*at].server == server)?;
            let turn = &turns[last];
            // Clamp the credit to the new total weight, so that removing a high-weight server does
            // not distort later cycles.
            Some(turn.current.clamp(-total, total))
        };
        let turns = share
            .iter()
            .filter(|&&(_, weight)| weight > 0)
            .map(|&(server, weight)| WrrServer {
                server,
                weight: i64::from(weight),
                current: place(server).unwrap_or(0),
            })
            .collect();
        Self { turns }
    }

    /// Returns the servers and their weights, all of which are positive.
    pub(super) fn weights(&self) -> impl Iterator<Item = (ServerId, i64)> {
        self.turns.iter().map(|turn| (turn.server, turn.weight))
    }

    /// Returns the next server, or `None` if all weights are zero.
    pub(super) fn pick(&mut self) -> Option<ServerId> {
        self.pick_among(|_, _| true)
    }

    /// Returns the scheduler with these weights that has made no pick.
    pub(super) fn restarted(&self) -> Self {
        let mut fresh = self.clone();
        fresh.turns.iter_mut().for_each(|turn| turn.current = 0);
        fresh
    }

    /// Takes a turn that the kernel has given to `server`.
    pub(super) fn charge(&mut self, server: ServerId) {
        let total: i64 = self.weights().map(|it| it.1).sum();
        if self.weights().any(|it| it.0 == server) {
            for turn in self.turns.iter_mut() {
                turn.current += turn.weight - total * i64::from(turn.server == server);
            }
        }
    }

    /// Returns the next picks that have each server as often as its weight says, if there are at
    /// most `most`. They repeat for ever.
    pub(super) fn cycle(&self, most: usize) -> Option<Vec<ServerId>> {
        let weights = || self.weights().map(|it| it.1);
        let divisor = weights().reduce(greatest_common_divisor)?;
        let len = usize::try_from(weights().sum::<i64>() / divisor).ok();
        let len = len.filter(|len| *len <= most && len * self.turns.len() <= STEPS_MAX)?;
        let credits = |it: &Self| Vec::from_iter(it.turns.iter().map(|turn| turn.current));
        let mut later = self.clone();
        let picks = Vec::from_iter((0..len).filter_map(|_| later.pick()));
        // The credits from other weights take some picks to even out.
        (credits(&later) == credits(self)).then_some(picks)
    }

    /// Returns the next server among the candidates. The others keep their credit.
    pub(super) fn pick_among(
        &mut self,
        is_candidate: impl Fn(ServerId, i64) -> bool,
    ) -> Option<ServerId> {
        let mut total = 0;
        let mut best: Option<&mut WrrServer> = None;
        for turn in self.turns.iter_mut() {
            if !is_candidate(turn.server, turn.weight) {
                continue;
            }
            total += turn.weight;
            turn.current = turn.current.saturating_add(turn.weight);
            // The first server wins a tie, as in nginx.
            if best.as_ref().is_none_or(|best| turn.current > best.current) {
                best = Some(turn);
            }
        }
        let best = best?;
        best.current = best.current.saturating_sub(total);
        Some(best.server)
    }
}

const fn greatest_common_divisor(one: i64, other: i64) -> i64 {
    match other {
        0 => one,
        _ => greatest_common_divisor(other, one % other),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn share(weights: &[u16]) -> Vec<(ServerId, u16)> {
        (1..).map(ServerId).zip(weights.iter().copied()).collect()
    }

    fn picks(wrr: &mut Wrr, count: usize) -> Vec<u16> {
        (0..count).map(|_| wrr.pick().unwrap().0).collect()
    }

    #[test]
    fn the_example_of_nginx() {
        let mut wrr = Wrr::new(&share(&[5, 1, 1]), None);
        assert_eq!(picks(&mut wrr, 7), [1, 1, 2, 1, 3, 1, 1]);
    }

    #[test]
    fn no_server_is_picked_without_a_weight() {
        assert_eq!(Wrr::new(&[], None).pick(), None);
        assert_eq!(Wrr::new(&share(&[0, 0]), None).pick(), None);
    }

    #[test]
    fn a_swap_in_the_middle_keeps_the_turn() {
        let mut wrr = Wrr::new(&share(&[1, 1, 1]), None);
        assert_eq!(picks(&mut wrr, 1), [1]);
        let mut wrr = Wrr::new(&share(&[1, 1, 1]), Some(&wrr));
        assert_eq!(picks(&mut wrr, 3), [2, 3, 1]);
        // The first server has just been picked, so the third is next.
        let mut wrr = Wrr::new(&share(&[1, 0, 1]), Some(&wrr));
        assert_eq!(picks(&mut wrr, 5), [3, 3, 1, 3, 1]);
    }

    proptest! {
        #[test]
        fn each_cycle_is_exact(weights in proptest::collection::vec(0u16..50, 1..12)) {
            let total: usize = weights.iter().copied().map(usize::from).sum();
            prop_assume!(total > 0);
            let mut wrr = Wrr::new(&share(&weights), None);
            for _ in 0..2 {
                let mut seen = BTreeMap::new();
                for server in picks(&mut wrr, total) {
                    *seen.entry(server).or_insert(0) += 1;
                }
                for (server, weight) in share(&weights) {
                    prop_assert_eq!(seen.get(&server.0).copied().unwrap_or(0), weight);
                }
            }
        }

        #[test]
        fn after_any_swap_a_heavy_past_is_forgotten_within_a_few_cycles(
            before in proptest::collection::vec(0u16..=u16::MAX, 1..6),
            after in proptest::collection::vec(1u16..8, 1..6),
            spent in 0usize..200,
        ) {
            let mut wrr = Wrr::new(&share(&before), None);
            for _ in 0..spent { let _ = wrr.pick(); }
            let mut wrr = Wrr::new(&share(&after), Some(&wrr));
            let total: usize = after.iter().copied().map(usize::from).sum();
            let seen = picks(&mut wrr, total * 12);
            for (server, _) in share(&after) {
                prop_assert!(seen.contains(&server.0), "{server} starves");
            }
        }
    }
}
