//! The switchover: the steps by which the active ATM passes the VIPs to a successor.

use std::time::Duration;

use model::Instant;
use model::command::{Control, Response};
use model::connections::handover::Handover;
use model::ids::{Epoch, NodeId};

use super::{Action, ActionResult, OwnedEpoch};

/// Time allowed for the successor to catch up with the log. The active ATM keeps forwarding
/// meanwhile.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for the successor to receive the last log entries after forwarding has stopped. The
/// timeout is short because no ATM forwards traffic during this wait.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed between stopping forwarding and the start of the successor's epoch. After that the
/// switchover fails, and the winner of the next election claims the VIPs.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The extra time for each commit of a switchover that is needed although the log is stalled.
pub(crate) const SLOW_COMMIT: Duration = Duration::from_secs(4);

/// The reason why a switchover failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    /// Only the active ATM can start a switchover.
    #[error("this ATM is not active")]
    NotActive,
    #[error("no ATM named {0} in the group (there are: {1})")]
    Unknown(String, String),
    #[error("{0} is already active")]
    AlreadyActive(String),
    #[error("no other ATM is reachable and caught up")]
    NoSuccessor,
    /// The target may not become active, for the given reason.
    #[error("{0} cannot take over: {1}")]
    Ineligible(String, String),
    /// The target would immediately switch back. The fields are the reason and this ATM's name.
    #[error("{0}; nothing was changed. To move the role anyway, run `atmctl atm disable {1}`")]
    WouldReturn(String, String),
    /// The target did not acknowledge a heartbeat.
    #[error("{0} does not answer; nothing was changed")]
    Unreachable(String),
    /// A test entry was not committed, so neither `EndEpoch` nor an election would succeed. This
    /// ATM stays active.
    #[error("no majority of the ATMs can write to its log; nothing was changed")]
    NoQuorum,
    /// The target did not catch up with the log in time. This ATM stays active.
    #[error("{0} has not caught up within {1:?}; nothing was changed")]
    Behind(String, Duration),
    /// The target failed to take over after this ATM had stopped forwarding.
    #[error("{0} did not take over; the ATMs elect another")]
    Lost(String),
    /// `EndEpoch` was not committed, or the leadership transfer could not be started.
    #[error("the end of the epoch was not committed: {0}")]
    NotCommitted(String),
}

/// The result of a successful switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchedOver {
    /// Name of the previously active ATM.
    pub from: String,
    /// Name of the newly active ATM.
    pub to: String,
    /// The successor's epoch.
    pub epoch: Epoch,
    /// Time from the request to the start of the successor's epoch.
    pub elapsed: Duration,
}

/// The progress of the current stage's action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepProgress {
    NotStarted,
    InFlight,
}

#[derive(Debug)]
pub(super) struct SwitchoverState {
    pub(super) owned: OwnedEpoch,

    pub(super) to: NodeId,
    pub(super) name: String,
    pub(super) requested_at: Instant,
    /// The extra time for each commit.
    pub(super) patience: Duration,
    /// Time at which the dataplane stopped forwarding.
    pub(super) stopped_at: Instant,
    pub(super) step: SwitchoverStep,
    pub(super) progress: StepProgress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SwitchoverStep {
    TestCommit,
    CatchUp,
    Stop,
    End,
    CatchUpAgain,
    Transfer,
    Await,
}

impl SwitchoverState {
    pub(super) fn next(&mut self) -> Action {
        if self.progress != StepProgress::NotStarted {
            return Action::Idle;
        }
        self.progress = StepProgress::InFlight;
        let epoch = self.owned.epoch;
        match self.step {
            SwitchoverStep::TestCommit => Action::TestCommit,
            SwitchoverStep::CatchUp => Action::CatchUp(
                self.to,
                self.requested_at + CATCH_UP_TIMEOUT + 4 * self.patience,
            ),
            SwitchoverStep::Stop => Action::StopForwarding,
            // The driver fills in `handover`, because only the dataplane has that information.
            SwitchoverStep::End => Action::Propose(Control::EndEpoch {
                epoch,
                handover: Handover::default(),
            }),
            SwitchoverStep::CatchUpAgain => Action::CatchUp(
                self.to,
                self.stopped_at + LAST_ENTRY_TIMEOUT + self.patience,
            ),
            SwitchoverStep::Transfer => Action::Transfer(self.to),
            SwitchoverStep::Await => Action::AwaitSuccessor(
                epoch,
                self.stopped_at + SUCCESSOR_TIMEOUT + 4 * self.patience,
            ),
        }
    }

    /// Returns the epoch that continues if the switchover fails now, or `None` if forwarding has
    /// stopped.
    pub(super) fn resumable(&self) -> Option<OwnedEpoch> {
        matches!(
            self.step,
            SwitchoverStep::TestCommit | SwitchoverStep::CatchUp
        )
        .then_some(self.owned)
    }

    /// Applies the result of the step in flight. Returns the outcome once the switchover has
    /// finished.
    pub(super) fn complete(
        &mut self,
        result: ActionResult,
        now: Instant,
        from: &str,
    ) -> Option<Result<SwitchedOver, SwitchoverError>> {
        self.progress = StepProgress::NotStarted;
        let not_committed = |what: String| Some(Err(SwitchoverError::NotCommitted(what)));
        self.step = match (self.step, result) {
            (SwitchoverStep::TestCommit, ActionResult::Committed(true)) => SwitchoverStep::CatchUp,
            (SwitchoverStep::TestCommit, ActionResult::Committed(false)) => {
                return Some(Err(SwitchoverError::NoQuorum));
            }
            (SwitchoverStep::CatchUp, ActionResult::CaughtUp(true)) => SwitchoverStep::Stop,
            (SwitchoverStep::CatchUp, ActionResult::CaughtUp(false)) => {
                let name = std::mem::take(&mut self.name);
                return Some(Err(SwitchoverError::Behind(name, CATCH_UP_TIMEOUT)));
            }
            (SwitchoverStep::Stop, ActionResult::Stopped) => {
                self.stopped_at = now;
                SwitchoverStep::End
            }
            (SwitchoverStep::End, ActionResult::Proposed(Ok(Response::HandedOver(_)))) => {
                SwitchoverStep::CatchUpAgain
            }
            (SwitchoverStep::End, ActionResult::Proposed(Ok(other))) => {
                return not_committed(format!("{other:?}"));
            }
            (SwitchoverStep::End, ActionResult::Proposed(Err(error))) => {
                return not_committed(error);
            }
            (SwitchoverStep::CatchUpAgain, ActionResult::CaughtUp(true)) => {
                SwitchoverStep::Transfer
            }
            (SwitchoverStep::Transfer, ActionResult::Transferred(Ok(()))) => SwitchoverStep::Await,
            (SwitchoverStep::Transfer, ActionResult::Transferred(Err(error))) => {
                return not_committed(error);
            }
            (SwitchoverStep::Await, ActionResult::Successor(Some((epoch, to)))) => {
                return Some(Ok(SwitchedOver {
                    from: from.to_owned(),
                    to,
                    epoch,
                    elapsed: now.saturating_since(self.requested_at),
                }));
            }
            (SwitchoverStep::CatchUpAgain, ActionResult::CaughtUp(false))
            | (SwitchoverStep::Await, ActionResult::Successor(None)) => {
                return Some(Err(SwitchoverError::Lost(std::mem::take(&mut self.name))));
            }
            (step, _) => {
                // Ignore a result that belongs to another action, and keep waiting.
                self.progress = StepProgress::InFlight;
                step
            }
        };
        None
    }
}
