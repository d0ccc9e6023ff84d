//! Weighted least connections, as in IPVS (`ip_vs_wlc_schedule`): picks the server with the fewest
//! live connections per unit of weight.
//!
//! It differs from IPVS in two ways. Every live connection counts as one; IPVS counts unestablished
//! ones as 1/256, so a server that refuses all connections attracts them all. And ties are broken
//! by weighted round robin; IPVS takes the first server, so a quiet service uses only one.

use model::ids::ServerId;

use super::wrr::Wrr;

/// The weighted least-connections scheduler. Its only state is a round robin that breaks ties.
#[derive(Clone, Debug)]
pub(crate) struct Wlc {
    pub(super) turns: Wrr,
}

impl Wlc {
    /// Creates a scheduler for the servers with a non-zero weight, and carries over the round-robin
    /// state of `previous`.
    pub(super) fn new(share: &[(ServerId, u16)], previous: Option<&Self>) -> Self {
        Self {
            turns: Wrr::new(share, previous.map(|wlc| &wlc.turns)),
        }
    }

    /// Returns the least loaded server, or `None` if all weights are zero. `load` returns a
    /// server's number of live connections.
    pub(super) fn pick(&mut self, load: impl Fn(ServerId) -> u32) -> Option<ServerId> {
        self.pick_among(load, |_| Some(1))
    }

    /// Returns the least loaded server for which `factor` returns a value. The factor multiplies
    /// the server's weight, and must not be 0.
    pub(super) fn pick_among(
        &mut self,
        load: impl Fn(ServerId) -> u32,
        factor: impl Fn(ServerId) -> Option<u8>,
    ) -> Option<ServerId> {
        let load = |server, weight: i64| {
            Some(WeightedLoad {
                connections: i64::from(load(server)),
                weight: weight * i64::from(factor(server)?),
            })
        };
        let least = self
            .turns
            .weights()
            .filter_map(|(server, weight)| load(server, weight))
            .reduce(|least, other| if other.is_less(least) { other } else { least })?;
        self.turns.pick_among(|server, weight| {
            load(server, weight).is_some_and(|load| !least.is_less(load))
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct WeightedLoad {
    connections: i64,
    /// The server's weight times its factor, in the range 1..2^24.
    weight: i64,
}

impl WeightedLoad {
    /// Compares connections per weight by cross-multiplying. The products stay below 2^56.
    const fn is_less(self, other: Self) -> bool {
        self.connections * other.weight < other.connections * self.weight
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

    /// Picks a server, given the loads of servers 1, 2, and so on.
    fn pick(wlc: &mut Wlc, loads: &[u32]) -> Option<u16> {
        wlc.pick(|server| loads[usize::from(server.0) - 1])
            .map(|server| server.0)
    }

    #[test]
    fn the_least_connections_per_weight() {
        for (weights, loads, server) in [
            (vec![1, 1, 1], vec![2, 1, 3], 2),
            (vec![4, 1], vec![3, 1], 1),
            (vec![4, 1], vec![5, 1], 2),
            (vec![0, 1], vec![0, 9], 2),
            (vec![65_535, 65_534], vec![u32::MAX, u32::MAX], 1),
            (vec![65_534, 65_535], vec![u32::MAX, u32::MAX], 2),
            (vec![1, 65_535], vec![1, 65_534], 2),
            (vec![1, 65_535], vec![1, 65_536], 1),
        ] {
            let mut wlc = Wlc::new(&share(&weights), None);
            assert_eq!(
                pick(&mut wlc, &loads),
                Some(server),
                "{weights:?} {loads:?}"
            );
        }
    }

    #[test]
    fn no_server_is_picked_without_a_weight() {
        assert_eq!(pick(&mut Wlc::new(&[], None), &[]), None);
        assert_eq!(pick(&mut Wlc::new(&share(&[0, 0]), None), &[0, 0]), None);
    }

    #[test]
    fn idle_servers_take_turns_by_weight() {
        let mut wlc = Wlc::new(&share(&[5, 1, 1]), None);
        let picks: Vec<_> = (0..7).filter_map(|_| pick(&mut wlc, &[0; 3])).collect();
        assert_eq!(picks, [1, 1, 2, 1, 3, 1, 1]);
        // A loaded server is skipped in the round robin.
        let picks: Vec<_> = (0..4).filter_map(|_| pick(&mut wlc, &[9, 0, 0])).collect();
        assert_eq!(picks, [2, 3, 2, 3]);
    }

    #[test]
    fn a_swap_in_the_middle_keeps_the_turn() {
        let mut wlc = Wlc::new(&share(&[1, 1]), None);
        assert_eq!(pick(&mut wlc, &[0, 0]), Some(1));
        let mut wlc = Wlc::new(&share(&[1, 1]), Some(&wlc));
        assert_eq!(pick(&mut wlc, &[0, 0]), Some(2));
    }

    proptest! {
        /// If no connection closes, each server always has its weighted share, to within one.
        #[test]
        fn fills_by_weight(weights in proptest::collection::vec(0u16..50, 1..8), count in 1u32..400) {
            let share = share(&weights);
            let total: u32 = weights.iter().copied().map(u32::from).sum();
            prop_assume!(total > 0);
            let mut wlc = Wlc::new(&share, None);
            let mut loads = vec![0; weights.len()];
            for _ in 0..count {
                let server = pick(&mut wlc, &loads).unwrap();
                loads[usize::from(server) - 1] += 1;
            }
            for (load, weight) in loads.iter().zip(&weights) {
                // Loads per weight differ by at most one connection.
                for (other, others) in loads.iter().zip(&weights) {
                    prop_assert!(
                        i64::from(load * u32::from(*others)) - i64::from(other * u32::from(*weight)) <= i64::from(*others),
                        "{loads:?} {weights:?}"
                    );
                }
            }
        }

        /// The round robin that breaks ties converges to fair shares within a few cycles,
        /// regardless of earlier loads.
        #[test]
        fn any_past_is_forgotten_within_a_few_cycles(
            weights in proptest::collection::vec(1u16..8, 1..6),
            past in proptest::collection::vec(proptest::collection::vec(0u32..3, 6), 0..300),
        ) {
            let mut wlc = Wlc::new(&share(&weights), None);
            for loads in past {
                let _ = pick(&mut wlc, &loads);
            }
            let total: usize = weights.iter().copied().map(usize::from).sum();
            let mut seen = BTreeMap::new();
            for _ in 0..total * 12 {
                *seen.entry(pick(&mut wlc, &[0; 6]).unwrap()).or_insert(0) += 1;
            }
            for (server, _) in share(&weights) {
                prop_assert!(seen.contains_key(&server.0), "{server} starves: {seen:?}");
            }
        }
    }
}
