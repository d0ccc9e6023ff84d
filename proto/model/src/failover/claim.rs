//! The steps from elected to speaking.

use std::time::Duration;

use super::{ActionResult, Timeline};
use crate::Instant;
use crate::command::Response;
use crate::ids::Epoch;
use crate::lease::Term;

/// Pause before a refused step is tried again. Short: a new leader refuses proposals for the moment it takes to store
/// its own vote, and every failover waits for that.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Before a successor is looked for, and then another, while the disk does not write. Most disks go
/// on sooner.
pub(super) const YIELD_DELAY: Duration = Duration::from_millis(100);

/// Pause after a refusal, which trying at once would only repeat.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Claim {
    pub(super) term: Term,
    pub(super) step: ClaimStep,
    /// A refused step is not tried again before.
    pub(super) retry_at: Instant,
    /// The planted bug: the claim that comes before the true one.
    pub(super) guessed: bool,
    /// Since when the disk has been seen to stall, or since a successor was looked for.
    pub(super) stalled_since: Option<Instant>,
    /// The disk has stalled, and somebody else is to claim: a later ownership than this.
    pub(super) yield_after: Option<Epoch>,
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
            stalled_since: None,
            yield_after: None,
        }
    }

    /// The planted bug: an ownership with a guessed epoch, as soon as older leases have run out.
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

    /// `false`: the claim is given up.
    pub(super) fn complete(
        &mut self,
        result: ActionResult,
        now: Instant,
        timeline: &mut Timeline,
    ) -> bool {
        match (&self.step, result) {
            (ClaimStep::ConfigInFlight, ActionResult::Proposed(answer)) => {
                self.step = ClaimStep::Config;
                self.retry_at = match answer {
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
            (ClaimStep::BeginInFlight, ActionResult::Proposed(answer)) => {
                self.step = ClaimStep::Begin;
                self.retry_at = now
                    + if answer.is_ok() {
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
