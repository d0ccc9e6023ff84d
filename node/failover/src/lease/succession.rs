//! Ends a lease that has outlived the start of its successor's (ADR-0057). That happens when a
//! hypervisor pauses this host, and its clock stands still.
//!
//! Invariant: only proof that a later lease has *begun* ends a lease here. With good clocks the
//! lease has expired by then, so these rules change nothing. A later term alone is no such proof:
//! its leader may still be waiting for this lease, and nobody would serve meanwhile.

use model::ids::Epoch;
use model::planted::Bug;
use model::{Instant, planted};

use super::{LeaseRules, Term};

#[derive(Clone, Debug, Default)]
pub(super) struct Succession {
    served_term: Term,
    /// The epoch of the last lease that a quorum gave this process.
    own: Epoch,
    is_superseded: bool,
}

impl LeaseRules {
    /// Returns the highest term whose leader is known to have begun its lease. Send it with every
    /// append and every response to one.
    pub const fn served_term(&self) -> Term {
        self.succession.served_term
    }

    /// Records another member's [`Self::served_term`], and ends a lease of an older term.
    pub fn served_term_heard(&mut self, term: Term, now: Instant) {
        if term > self.succession.served_term && !planted::is(Bug::NoLeaseWait) {
            self.succession.served_term = term;
            // An acknowledgement from before the pause may still be unread.
            self.raise_fence(term);
            self.end_superseded_lease(now);
        }
    }

    /// Records that the lease has ended because a successor already serves.
    pub(crate) const fn record_superseded(&mut self) {
        self.succession.is_superseded = true;
    }

    /// Returns whether a successor has ended a valid lease since the last call.
    pub(crate) const fn take_superseded(&mut self) -> bool {
        std::mem::replace(&mut self.succession.is_superseded, false)
    }

    /// Records that a member serves alone in `epoch`, and ends a lease of an older epoch.
    pub(super) fn lone_epoch_heard(&mut self, epoch: Epoch, now: Instant) {
        if epoch > self.succession.own && !planted::is(Bug::NoYield) {
            self.end_superseded_lease(now);
        }
    }

    /// Records that a quorum has given this leader a lease in `epoch`.
    pub(super) fn record_own_lease(&mut self, epoch: Epoch) {
        self.succession.own = epoch;
        self.record_own_term();
    }

    /// Records that this process has a lease, from a quorum or the tie-breaker, in the term that it
    /// leads. A lone ATM may win a term before the resumed one sends a round.
    pub(super) fn record_own_term(&mut self) {
        let term = self.leading.as_ref().map_or(0, |leading| leading.term);
        self.succession.served_term = self.succession.served_term.max(term);
    }

    /// Leaves a lone takeover alone. It has no term, so it may be the later of the two leases.
    fn end_superseded_lease(&mut self, now: Instant) {
        if self.held(now).map(|lease| lease.epoch) == Some(self.succession.own) {
            self.give_up(now);
            self.record_superseded();
        }
    }
}
