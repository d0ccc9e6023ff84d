//! Delays the voluntary moves of an address group after one that did not help
//! (docs/design/addresses.md).
//!
//! Each ATM watches the changes of owner for itself, so the new owner needs no message from the
//! old one. Invariant: no failover waits for this.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::ids::NodeId;

use crate::condition::Kind;

/// A move has not helped if, within this time, the new owner loses the addresses or is degraded
/// like the old one. In the second case, this is also the shortest wait.
const PROBATION: Duration = Duration::from_mins(1);

/// The wait after the second such move in a row. Each further one doubles it.
const WAIT_MIN: Duration = Duration::from_secs(10);

/// The longest wait, so that a repaired ATM gets its addresses back without an operator.
const WAIT_MAX: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
pub(super) struct Damping {
    owner: Option<NodeId>,
    /// The owner's degradations, as far as they are known or suspected.
    lacks: BTreeSet<Kind>,
    is_preempted: bool,
    /// The time of the voluntary move that is on probation, and the degradations that it fled.
    probation: Option<(Instant, BTreeSet<Kind>)>,
    /// The wait that the next useless move will cause.
    next_wait: Duration,
    until: Instant,
}

impl Damping {
    /// Records the owner and its degradations, which are `None` while it does not answer.
    pub(super) fn observe(&mut self, owner: NodeId, lacks: Option<BTreeSet<Kind>>, now: Instant) {
        if self
            .probation
            .take_if(|(at, _)| now >= *at + PROBATION)
            .is_some()
        {
            self.next_wait = Duration::ZERO;
        }
        if self.owner.replace(owner) != Some(owner) {
            let mut fled = std::mem::take(&mut self.lacks);
            // The last owner may have been degraded too, without this ATM learning of it.
            if let Some((_, earlier)) = self.probation.take() {
                fled.extend(earlier);
                self.wait(Duration::ZERO, now);
            }
            let is_voluntary = std::mem::take(&mut self.is_preempted) || !fled.is_empty();
            self.probation = is_voluntary.then_some((now, fled));
        }
        if let Some(lacks) = lacks {
            self.lacks = lacks;
        }
        if self
            .probation
            .take_if(|(_, fled)| !fled.is_disjoint(&self.lacks))
            .is_some()
        {
            self.wait(PROBATION, now);
        }
    }

    /// Records that the next change of owner is a preemption.
    pub(super) const fn record_preemption(&mut self) {
        self.is_preempted = true;
    }

    pub(super) fn allows_move(&self, now: Instant) -> bool {
        now >= self.until
    }

    fn wait(&mut self, least: Duration, now: Instant) {
        let wait = self.next_wait.max(least);
        (self.until, self.next_wait) = (now + wait, (2 * wait).clamp(WAIT_MIN, WAIT_MAX));
    }
}
