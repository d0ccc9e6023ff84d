//! Detects the members whose beacons do not reach this ATM (rule 12).
//!
//! Invariant: a member stays marked until one of its beacons arrives or it is removed. The mark
//! survives a partition, which is when it is needed.

use std::collections::{BTreeMap, BTreeSet};

use model::ids::NodeId;

/// A member is marked as `unheard` after this many consecutive rounds without its beacon. One or
/// two misses can occur if the member crashes just after sending a report.
const ROUNDS: u8 = 3;

/// Tracks whether this ATM receives the other members' beacons.
#[derive(Clone, Debug, Default)]
pub struct Hearing {
    /// For each member, the number of consecutive rounds in which its beacons were lost.
    misses: BTreeMap<NodeId, u8>,
    unheard: BTreeSet<NodeId>,
}

impl Hearing {
    /// Restores the [`unheard`](Self::unheard) members from before a restart.
    pub const fn new(unheard: BTreeSet<NodeId>) -> Self {
        Self {
            misses: BTreeMap::new(),
            unheard,
        }
    }

    /// Records a round of queries. `senders` lists the members that reported getting tie-breaker
    /// replies, and must therefore be sending beacons. Pass an empty list unless this ATM also gets
    /// tie-breaker replies.
    pub fn record_round(&mut self, senders: impl IntoIterator<Item = NodeId>) {
        let before = std::mem::take(&mut self.misses);
        for id in senders {
            let misses = before.get(&id).map_or(1, |it| it.saturating_add(1));
            self.misses.insert(id, misses);
            self.unheard.extend((misses >= ROUNDS).then_some(id));
        }
    }

    /// Forgets the members for which `is_cleared` is true. Call this after each round, too.
    pub fn clear(&mut self, is_cleared: impl Fn(NodeId) -> bool) {
        self.misses.retain(|id, _| !is_cleared(*id));
        self.unheard.retain(|id| !is_cleared(*id));
    }

    /// Returns the members that could serve without this ATM noticing.
    pub const fn unheard(&self) -> &BTreeSet<NodeId> {
        &self.unheard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    #[test]
    fn a_member_is_unheard_from_three_rounds_in_a_row_until_its_next_beacon() {
        let mut hearing = Hearing::default();
        for (sends, is_heard, is_unheard) in [
            (true, false, false),
            (true, false, false),
            (false, false, false),
            (true, false, false),
            (true, true, false),
            (true, false, false),
            (true, false, false),
            (true, false, true),
            (false, false, true),
            (false, true, false),
        ] {
            hearing.record_round(sends.then_some(PEER));
            hearing.clear(|_| is_heard);
            assert_eq!(hearing.unheard().contains(&PEER), is_unheard, "{hearing:?}");
        }
    }
}
