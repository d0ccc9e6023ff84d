//! Connects a process's lease rules to the lease cell that its packet path reads, as `atmd` does.

use std::time::Duration;

use crate::Instant;
use crate::ha::lease::{Lease, LeaseRules, Round, Term, Voters};
use crate::ids::{Epoch, NodeId};

use super::fault::Planted;

pub(crate) struct LeaseDriver {
    rules: LeaseRules,
    cell: Option<Lease>,
    /// Whether the lease in the cell has been revoked. A revoked lease cannot be extended.
    revoked: bool,
    planted: Planted,
    started: Instant,
    /// This field, `started` and `length` are only used by planted bugs.
    last_append: Instant,
    length: Duration,
}

impl LeaseDriver {
    pub(crate) fn new(me: NodeId, voters: Voters, started: Instant, planted: Planted) -> Self {
        let known = if planted == Planted::NoStart {
            Instant::BOOT
        } else {
            started
        };
        Self {
            rules: LeaseRules::new(me, voters, known),
            cell: None,
            revoked: true,
            planted,
            started,
            last_append: Instant::BOOT,
            length: Duration::ZERO,
        }
    }

    pub(crate) fn set_voters(&mut self, voters: Voters) {
        if self.planted != Planted::OldVoters {
            self.rules.set_voters(voters);
        }
    }

    pub(crate) fn append_received(&mut self, age: Duration, now: Instant) {
        if self.planted != Planted::NoAppendStamp {
            self.rules.append_received(age, now);
        }
        self.last_append = self.last_append.max(now.saturating_sub(age));
    }

    pub(crate) fn may_acknowledge(&self, term: Term, stored: Term) -> bool {
        let forgets = self.planted == Planted::ForgetsStoredVote;
        self.planted == Planted::AcknowledgesAfterVote
            || self
                .rules
                .may_acknowledge(term, if forgets { 0 } else { stored })
    }

    pub(crate) fn start_round(&self, term: Term, now: Instant) -> Round {
        self.rules.start_round(term, now)
    }

    /// Returns true if this process has voted in a later term, so that it gets no lease in `term`.
    pub(crate) fn is_fenced(&self, term: Term) -> bool {
        !self.rules.may_acknowledge(term, 0)
    }

    pub(crate) fn vote_granted(&mut self, term: Term, now: Instant) -> Duration {
        if self.planted == Planted::NoFence {
            return self.rules.clone().vote_granted(term, now);
        }
        let age = self.rules.vote_granted(term, now);
        if self.planted == Planted::NoOwnLease {
            return now.saturating_since(self.started.max(self.last_append));
        }
        age
    }

    pub(crate) fn campaign_started(&mut self, term: Term) {
        self.rules.campaign_started(term);
    }

    pub(crate) fn grant_received(&mut self, term: Term, from: NodeId, age: Duration, now: Instant) {
        self.rules.grant_received(term, from, age, now);
    }

    pub(crate) fn elected(&mut self, term: Term, now: Instant) {
        self.rules.elected(term, now);
        if let (Planted::OneDeadline, Some(held), false) = (self.planted, self.cell, self.revoked) {
            self.rules.ownership_begun(term, held.epoch, self.length);
        }
    }

    pub(crate) fn round_acknowledged(&mut self, mut round: Round, from: NodeId, now: Instant) {
        if self.planted == Planted::CountsFromReceipt {
            round.sent = now;
        }
        self.rules.round_acknowledged(round, from);
        self.publish(now);
    }

    pub(crate) fn wait_until(
        &self,
        term: Term,
        longest: Duration,
        now: Instant,
    ) -> Option<Instant> {
        let until = self.rules.wait_until(term, longest)?;
        if self.planted == Planted::NoLeaseWait {
            return Some(now);
        }
        if self.planted == Planted::NoClockFactor {
            // Cancel out the drift margin that the rules add.
            return self.rules.wait_until(term, longest * 95 / 105);
        }
        Some(until)
    }

    pub(crate) fn ownership_begun(
        &mut self,
        term: Term,
        epoch: Epoch,
        length: Duration,
        now: Instant,
    ) {
        self.rules.ownership_begun(term, epoch, length);
        self.length = length;
        self.publish(now);
    }

    pub(crate) fn ownership_ended(&mut self, now: Instant) {
        self.rules.ownership_ended(now);
        if self.planted != Planted::EndsWithoutFencing {
            self.revoked = true;
        }
    }

    pub(crate) fn deposed(&mut self) {
        self.rules.deposed();
    }

    /// Extends the lease of a single-node cluster, which receives no acknowledgements.
    pub(crate) fn refresh(&mut self, now: Instant) {
        self.publish(now);
    }

    /// Returns the lease if the packet path may forward at `now`.
    pub(crate) fn valid_lease(&self, now: Instant) -> Option<Lease> {
        self.cell.filter(|lease| !self.revoked && now < lease.until)
    }

    /// Updates the cell with a newer epoch, or with a later deadline for an unrevoked epoch.
    fn publish(&mut self, now: Instant) {
        let Some(lease) = self.rules.lease(now) else {
            return;
        };
        match &mut self.cell {
            Some(held) if held.epoch == lease.epoch => {
                if !self.revoked {
                    held.until = held.until.max(lease.until);
                }
            }
            Some(held) if held.epoch > lease.epoch => {}
            _ => {
                self.cell = Some(lease);
                self.revoked = false;
            }
        }
    }
}
