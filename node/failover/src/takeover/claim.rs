//! The steps by which an ATM claims the VIPs, from winning an election to holding the lease.

use std::time::Duration;

use model::Instant;
use model::command::Response;
use model::ids::Epoch;

use super::{ActionResult, Timeline};
use crate::lease::Term;

/// Delay before retrying a proposal that Raft did not commit. It is short because it adds to every
/// failover: a new leader rejects proposals until it has stored its own vote.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Delay before retrying a proposal that the state machine refused. An immediate retry would be
/// refused again.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Claim {
    pub(super) term: Term,
    pub(super) step: ClaimStep,
    /// The earliest time at which a failed step may be retried.
    pub(super) retry_at: Instant,
    /// True if the epoch was guessed instead of committed. Only mutation tests set this, through
    /// the planted bug `ClaimBeforeApply`.
    pub(super) guessed: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClaimStep {
    Config,
    ConfigInFlight,
    Begin,
    BeginInFlight,
    Barrier(CommittedEpoch),
    BarrierInFlight(CommittedEpoch),
    Query(CommittedEpoch),
    QueryInFlight(CommittedEpoch),
    LeaseWait(CommittedEpoch, Instant),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommittedEpoch {
    pub(super) epoch: Epoch,
    pub(super) longest: Duration,
}

impl Claim {
    pub(super) fn new(term: Term) -> Self {
        Self {
            term,
            step: ClaimStep::Config,
            retry_at: Instant::BOOT,
            guessed: false,
        }
    }

    /// Skips `BeginEpoch` and the catch-up barrier, and goes straight to the lease wait. This
    /// implements `ClaimBeforeApply`, a bug planted for mutation tests.
    pub(super) fn guess_epoch(&mut self, epoch: Epoch, longest: Duration) {
        self.step = ClaimStep::Query(CommittedEpoch { epoch, longest });
        self.guessed = true;
    }

    pub(super) fn is_in_flight(&self) -> bool {
        match self.step {
            ClaimStep::ConfigInFlight
            | ClaimStep::BeginInFlight
            | ClaimStep::BarrierInFlight(_)
            | ClaimStep::QueryInFlight(_) => true,
            ClaimStep::Config
            | ClaimStep::Begin
            | ClaimStep::Barrier(_)
            | ClaimStep::Query(_)
            | ClaimStep::LeaseWait(..) => false,
        }
    }

    /// Applies the result of the step in flight. Returns false if the claim must be abandoned.
    pub(super) fn complete(
        &mut self,
        result: ActionResult,
        now: Instant,
        timeline: &mut Timeline,
    ) -> bool {
        match (&self.step, result) {
            (ClaimStep::ConfigInFlight, ActionResult::Proposed(response)) => {
                self.step = ClaimStep::Config;
                self.retry_at = match response {
                    Ok(Response::Refused(_)) => now + REFUSAL_DELAY,
                    Ok(_) | Err(_) => now + RETRY_DELAY,
                };
                true
            }
            (
                ClaimStep::BeginInFlight,
                ActionResult::Proposed(Ok(Response::EpochBegun {
                    epoch,
                    longest_older_lease: longest,
                })),
            ) => {
                timeline.epoch = epoch;
                timeline.begun = now;
                self.step = ClaimStep::Barrier(CommittedEpoch { epoch, longest });
                true
            }
            (ClaimStep::BeginInFlight, ActionResult::Proposed(response)) => {
                self.step = ClaimStep::Begin;
                self.retry_at = now
                    + if response.is_ok() {
                        REFUSAL_DELAY
                    } else {
                        RETRY_DELAY
                    };
                true
            }
            (ClaimStep::BarrierInFlight(begun), ActionResult::BarrierPassed(true)) => {
                timeline.table = now;
                self.step = ClaimStep::Query(*begun);
                true
            }
            (ClaimStep::QueryInFlight(begun), ActionResult::LeaseWait(Some(until))) => {
                timeline.wait_until = until;
                self.step = ClaimStep::LeaseWait(*begun, until);
                true
            }
            _ => false,
        }
    }
}
