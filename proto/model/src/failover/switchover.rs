//! The steps from speaking to a successor that speaks.

use std::time::Duration;

use super::{Action, ActionResult, OwnedEpoch, StopReason};
use crate::Instant;
use crate::command::{Control, Response};
use crate::ids::{Epoch, NodeId};

/// A successor has the whole log within this, or is none; until then this ATM speaks.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Silent, this ATM waits no longer for a successor to get the end of the log: nobody speaks
/// meanwhile.
const LAST_ENTRY_TIMEOUT: Duration = Duration::from_secs(1);

/// From silence to the successor's ownership. Past that the switchover has failed, and whoever is
/// elected claims the VIPs.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a switchover did not happen.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    /// Only the active ATM can.
    #[error("this ATM is not active")]
    NotActive,
    /// No such member.
    #[error("no ATM named {0} in the group (there are: {1})")]
    Unknown(String, String),
    /// It already is.
    #[error("{0} is already active")]
    AlreadyActive(String),
    /// Nobody to hand over to.
    #[error("no other ATM is reachable and caught up")]
    NoSuccessor,
    /// It must not become active.
    #[error("{0} cannot take over: {1}")]
    Ineligible(String, String),
    /// It did not acknowledge a heartbeat.
    #[error("{0} does not answer; nothing was changed")]
    Unreachable(String),
    /// It does not have the log yet; this ATM goes on.
    #[error("{0} has not caught up within {1:?}; nothing was changed")]
    Behind(String, Duration),
    /// It was lost on the way.
    #[error("{0} did not take over; the ATMs elect another")]
    Lost(String),
    /// The cluster did not commit it.
    #[error("the end of the epoch was not committed: {0}")]
    NotCommitted(String),
}

/// A switchover that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchedOver {
    /// Who was active.
    pub from: String,
    /// Who is.
    pub to: String,
    /// Its ownership.
    pub epoch: Epoch,
    /// From the request to the successor's ownership.
    pub elapsed: Duration,
}

/// A member of the group, as a switchover sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuccessorCandidate {
    /// Its number.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// It acknowledged a heartbeat within the election timeout.
    pub reachable: bool,
    /// The last entry it is known to have; `None`: nothing is known.
    pub matched: Option<u64>,
    /// Why it must not become active; `None`: it may.
    pub ineligible: Option<String>,
}

/// Whether the action of a stage was given out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    NotStarted,
    InFlight,
    Finished,
}

#[derive(Debug)]
pub(super) struct SwitchoverState {
    pub(super) owned: OwnedEpoch,
    /// The disk has stalled: silent from the beginning.
    pub(super) stalled: bool,
    pub(super) to: NodeId,
    pub(super) name: String,
    pub(super) requested_at: Instant,
    /// When the packet path fell silent.
    pub(super) stopped_at: Instant,
    pub(super) step: SwitchoverStep,
    pub(super) progress: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SwitchoverStep {
    CatchUp,
    Stop,
    End,
    CatchUpAgain,
    Transfer,
    Await,
}

impl SwitchoverState {
    pub(super) fn next(&mut self) -> Action {
        if self.progress != Progress::NotStarted {
            return Action::Idle;
        }
        self.progress = Progress::InFlight;
        let epoch = self.owned.epoch;
        match self.step {
            SwitchoverStep::CatchUp => {
                Action::CatchUp(self.to, self.requested_at + CATCH_UP_TIMEOUT)
            }
            SwitchoverStep::Stop => Action::StopForwarding(StopReason::Requested),
            SwitchoverStep::End => Action::Propose(Control::EndEpoch { epoch }),
            SwitchoverStep::CatchUpAgain => {
                Action::CatchUp(self.to, self.stopped_at + LAST_ENTRY_TIMEOUT)
            }
            SwitchoverStep::Transfer => Action::Transfer(self.to),
            SwitchoverStep::Await => {
                Action::AwaitSuccessor(epoch, self.stopped_at + SUCCESSOR_TIMEOUT)
            }
        }
    }

    /// The ownership that goes on if this is over now.
    pub(super) fn resumable(&self) -> Option<OwnedEpoch> {
        (self.step == SwitchoverStep::CatchUp && !self.stalled).then_some(self.owned)
    }

    /// `Some`: it is over.
    pub(super) fn complete(
        &mut self,
        result: ActionResult,
        now: Instant,
        from: &str,
    ) -> Option<Result<SwitchedOver, SwitchoverError>> {
        self.progress = Progress::NotStarted;
        let not_committed = |what: String| Some(Err(SwitchoverError::NotCommitted(what)));
        self.step = match (self.step, result) {
            (SwitchoverStep::CatchUp, ActionResult::CaughtUp(true)) => SwitchoverStep::Stop,
            (SwitchoverStep::CatchUp, ActionResult::CaughtUp(false)) => {
                let name = std::mem::take(&mut self.name);
                return Some(Err(SwitchoverError::Behind(name, CATCH_UP_TIMEOUT)));
            }
            (SwitchoverStep::Stop, ActionResult::Stopped) => {
                self.stopped_at = now;
                SwitchoverStep::End
            }
            (SwitchoverStep::End, ActionResult::Proposed(Ok(Response::EpochEnded))) => {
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
                // An answer to something else: what is under way stays so.
                self.progress = Progress::InFlight;
                step
            }
        };
        None
    }
}
