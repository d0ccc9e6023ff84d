//! The failover state machine. It takes an ATM from winning an election to forwarding, and back to
//! backup. It makes every decision but performs no IO.
//!
//! Each process has one [`Failover`]. The caller gets the next action from
//! [`step`](Failover::step), performs it, and reports the result to
//! [`complete`](Failover::complete). At most one action is in flight at a time.
//!
//! Invariant: the lease begins only after (1) `BeginEpoch` is committed in this ATM's term, (2) the
//! dataplane has applied everything up to that entry, and (3) all older leases have expired. In a
//! switchover, `EndEpoch` is proposed only after the engine has confirmed that it has stopped
//! forwarding, or its lease has expired.

mod claim;
mod switchover;

use std::time::Duration;

use claim::{Claim, ClaimStep, CommittedEpoch};
use model::command::{Control, Response};
use model::ids::{Epoch, NodeId};
use model::planted::Bug;
use model::{Instant, planted};
pub use switchover::{CATCH_UP_TIMEOUT, SwitchedOver, SwitchoverError};
use switchover::{StepProgress, SwitchoverState, SwitchoverStep};

use crate::lease::Term;

/// Timestamps of the phases of this ATM's latest attempt to become active, on its boot-time clock.
/// A phase that has not been reached has the value `Instant::BOOT`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeline {
    pub epoch: Epoch,
    /// Time at which the last message from the previous leader arrived.
    pub last_heard: Instant,
    /// Time at which this ATM won the election.
    pub leader: Instant,
    /// Time at which `BeginEpoch` was committed and applied.
    pub begun: Instant,
    /// Time at which the dataplane finished loading the service table and all connections.
    pub table: Instant,
    /// Time by which all older leases have expired.
    pub wait_until: Instant,
    /// Time at which this ATM's lease began.
    pub claimed: Instant,
}

/// The local conditions that the caller passes to each [`Failover::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The term in which this process is the Raft leader with a committed vote, or `None` if it is
    /// not the leader.
    pub leading: Option<Term>,

    /// Whether the replicated state has a configuration.
    pub configured: bool,
    /// The latest epoch in the replicated state.
    pub latest: Epoch,
}

/// An action for the caller to perform. `Idle` and `Wait` may repeat; other actions are returned
/// once each time they are needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do nothing until the observation changes or a switchover is requested.
    Idle,
    /// Wait until this instant, then call `step` again.
    Wait(Instant),
    /// Notify the lease rules that this process is the leader of this term.
    Elected(Term),
    /// Notify the lease rules that this process is no longer the leader. It may forward until its
    /// current lease expires.
    Deposed(Epoch),
    /// Propose the initial configuration, and report [`ActionResult::Proposed`].
    ProposeConfig,
    /// Propose this command, and report [`ActionResult::Proposed`]. For `BeginEpoch`, the caller
    /// sets `above` from the latest acknowledgements, which report the epochs used without a
    /// quorum.
    Propose(Control),
    /// Wait until the dataplane has processed all applied log entries (the catch-up barrier), and
    /// report [`ActionResult::BarrierPassed`].
    Barrier,
    /// Call [`LeaseRules::wait_until`](crate::lease::LeaseRules::wait_until) to learn when
    /// older leases expire, and report [`ActionResult::LeaseWait`].
    QueryLeaseWait {
        /// The term that this process won.
        term: Term,
        /// Duration of the longest lease that an earlier owner may still hold.
        longest: Duration,
    },
    /// Start the lease of this epoch, which lets the ATM forward.
    Begin {
        term: Term,
        epoch: Epoch,
        /// Duration of the lease, measured from the send time of each acknowledged heartbeat round.
        length: Duration,
    },
    /// End the lease immediately, wait until the dataplane has stopped sending, and report
    /// [`ActionResult::Stopped`].
    StopForwarding,
    /// Commit an entry that has no effect, and report [`ActionResult::Committed`]. Heartbeats are
    /// acknowledged without the disk, so only a commit proves that a majority can write.
    TestCommit,
    /// Wait until this member has the whole log or the deadline passes, and report
    /// [`ActionResult::CaughtUp`].
    CatchUp(NodeId, Instant),
    /// Transfer Raft leadership to this member, and report [`ActionResult::Transferred`].
    Transfer(NodeId),
    /// Wait until a later epoch begins or the deadline passes, and report
    /// [`ActionResult::Successor`].
    AwaitSuccessor(Epoch, Instant),
    /// Send this result to the requester of the switchover.
    Respond(Result<SwitchedOver, SwitchoverError>),
}

/// The result of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionResult {
    /// The state machine's response to the proposal, or an error if the proposal may not have been
    /// committed.
    Proposed(Result<Response, String>),
    /// Holds `true` if the dataplane has caught up, and `false` if it has shut down.
    BarrierPassed(bool),
    /// The time by which all older leases expire, or `None` if this process is no longer the leader
    /// of the term.
    LeaseWait(Option<Instant>),
    /// The dataplane will send no more packets in this epoch.
    Stopped,
    /// Holds `true` if the test entry was committed in time.
    Committed(bool),
    /// Holds `true` if the member has the whole log, and `false` if the deadline passed.
    CaughtUp(bool),
    /// Whether the leadership transfer was started.
    Transferred(Result<(), String>),
    /// The successor's epoch and name, or `None` if the deadline passed.
    Successor(Option<(Epoch, String)>),
}

/// The state machine that decides when this ATM is active.
#[derive(Debug)]
pub struct Failover {
    me: NodeId,
    name: String,
    /// Duration of this ATM's lease.
    lease: Duration,
    stage: Stage,

    timeline: Timeline,
}

#[derive(Debug)]
enum Stage {
    Backup,
    /// The attempt to become active was abandoned. The next step returns `Idle`, so that retries do
    /// not form a busy loop.
    GaveUp,
    Claiming(Claim),
    Active(OwnedEpoch),
    SwitchingOver(SwitchoverState),
    /// A switchover has finished and its result must be reported. If it failed before forwarding
    /// stopped, the second field holds the epoch in which this ATM remains active.
    Responding(Result<SwitchedOver, SwitchoverError>, Option<OwnedEpoch>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OwnedEpoch {
    term: Term,
    epoch: Epoch,
}

impl Failover {
    /// Creates the state machine in the backup stage. `lease` is the duration of this ATM's leases.
    pub fn new(me: NodeId, name: String, lease: Duration) -> Self {
        Self {
            me,
            name,
            lease,
            stage: Stage::Backup,

            timeline: Timeline::default(),
        }
    }

    /// Returns the timestamps of this ATM's latest attempt to become active.
    pub const fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// Records in the timeline when the previous leader was last heard from. Call this after
    /// [`Action::Elected`].
    pub fn note_last_heard(&mut self, at: Option<Instant>) {
        self.timeline.last_heard = at.unwrap_or_default();
    }

    /// Returns this ATM's epoch if it is active and no switchover is in progress. This does not
    /// check whether the lease is still valid.
    pub fn active(&self) -> Option<Epoch> {
        self.owned_epoch().map(|owned| owned.epoch)
    }

    /// Returns true if this ATM is not active, and is neither claiming the VIPs nor giving them up.
    pub fn is_backup(&self) -> bool {
        matches!(self.stage, Stage::Backup | Stage::GaveUp)
    }

    /// Advances the state machine, and returns the next action.
    pub fn step(&mut self, observed: Observation, now: Instant) -> Action {
        if let Some(owned) = self.owned_epoch()
            && observed.leading != Some(owned.term)
        {
            self.stage = Stage::Backup;
            return Action::Deposed(owned.epoch);
        }
        if let Stage::Claiming(claim) = &self.stage
            && !claim.is_in_flight()
            && observed.leading != Some(claim.term)
        {
            self.stage = Stage::Backup;
        }
        match &mut self.stage {
            Stage::GaveUp => {
                self.stage = Stage::Backup;
                Action::Idle
            }
            Stage::Backup => match observed.leading {
                None => Action::Idle,
                Some(term) => {
                    let mut claim = Claim::new(term);
                    if planted::is(Bug::ClaimBeforeApply) {
                        claim.guess_epoch(Epoch(observed.latest.0 + 1), self.lease);
                    }
                    self.stage = Stage::Claiming(claim);
                    self.timeline = Timeline {
                        leader: now,
                        ..Timeline::default()
                    };
                    Action::Elected(term)
                }
            },
            Stage::Claiming(_) => self.claim(observed, now),

            Stage::Active(_) => Action::Idle,
            Stage::SwitchingOver(switchover) => switchover.next(),
            Stage::Responding(outcome, resumable) => {
                let outcome = outcome.clone();
                self.stage = resumable.map_or(Stage::Backup, Stage::Active);
                Action::Respond(outcome)
            }
        }
    }

    /// Reports the result of the action in flight.
    pub fn complete(&mut self, result: ActionResult, now: Instant) {
        match &mut self.stage {
            Stage::Claiming(claim) => {
                let kept = claim.complete(result, now, &mut self.timeline);
                if !kept {
                    self.stage = Stage::GaveUp;
                }
            }
            Stage::SwitchingOver(switchover) => {
                if let Some(outcome) = switchover.complete(result, now, &self.name) {
                    self.stage = Stage::Responding(outcome, switchover.resumable());
                }
            }
            Stage::Backup | Stage::GaveUp | Stage::Active(_) | Stage::Responding(..) => {}
        }
    }

    /// Starts a switchover to the member `to`, which is called `name`. [`Action::Respond`] later
    /// delivers the result. Fails unless this ATM is [active](Self::active).
    pub fn switchover(
        &mut self,
        to: NodeId,
        name: String,
        now: Instant,
    ) -> Result<(), SwitchoverError> {
        let owned = self.owned_epoch().ok_or(SwitchoverError::NotActive)?;
        self.stage = Stage::SwitchingOver(SwitchoverState {
            owned,

            to,
            name,
            requested_at: now,
            patience: Duration::ZERO,
            stopped_at: now,
            step: SwitchoverStep::TestCommit,
            progress: StepProgress::NotStarted,
        });
        Ok(())
    }

    /// Lets the running switchover wait for slow disks.
    pub(crate) const fn allow_slow_commits(&mut self) {
        if let Stage::SwitchingOver(it) = &mut self.stage {
            it.patience = switchover::SLOW_COMMIT;
        }
    }

    /// Abandons a switchover that has not stopped the forwarding, and returns whether there was
    /// one.
    pub(crate) fn cancel_switchover(&mut self) -> bool {
        let Stage::SwitchingOver(it) = &self.stage else {
            return false;
        };
        it.resumable()
            .map(|owned| self.stage = Stage::Active(owned))
            .is_some()
    }

    /// Returns the time by which the timeout of each commit is extended.
    pub(crate) const fn patience(&self) -> Duration {
        if let Stage::SwitchingOver(it) = &self.stage {
            it.patience
        } else {
            Duration::ZERO
        }
    }

    fn owned_epoch(&self) -> Option<OwnedEpoch> {
        match &self.stage {
            Stage::Active(owned) => Some(*owned),
            Stage::Backup
            | Stage::GaveUp
            | Stage::Claiming(_)
            | Stage::SwitchingOver(_)
            | Stage::Responding(..) => None,
        }
    }

    fn claim(&mut self, observed: Observation, now: Instant) -> Action {
        let Stage::Claiming(claim) = &mut self.stage else {
            return Action::Idle;
        };
        if claim.is_in_flight() {
            return Action::Idle;
        }
        if now < claim.retry_at {
            return Action::Wait(claim.retry_at);
        }
        let term = claim.term;
        match claim.step {
            ClaimStep::Config if !observed.configured => {
                claim.step = ClaimStep::ConfigInFlight;
                Action::ProposeConfig
            }
            ClaimStep::Config | ClaimStep::Begin => {
                claim.step = ClaimStep::BeginInFlight;
                Action::Propose(Control::BeginEpoch {
                    node: self.me,
                    name: self.name.clone(),
                    term,
                    lease: self.lease,
                    above: Epoch(0),
                })
            }
            ClaimStep::Barrier(begun) => {
                claim.step = ClaimStep::BarrierInFlight(begun);
                Action::Barrier
            }
            ClaimStep::Query(begun) => {
                claim.step = ClaimStep::QueryInFlight(begun);
                let longest = begun.longest;
                Action::QueryLeaseWait { term, longest }
            }
            ClaimStep::LeaseWait(_, until) if now < until => Action::Wait(until),
            ClaimStep::LeaseWait(CommittedEpoch { epoch, .. }, _) => {
                self.timeline.claimed = now;
                let length = self.lease;
                if claim.guessed {
                    *claim = Claim::new(term);
                } else {
                    self.stage = Stage::Active(OwnedEpoch { term, epoch });
                }
                Action::Begin {
                    term,
                    epoch,
                    length,
                }
            }
            ClaimStep::ConfigInFlight
            | ClaimStep::BeginInFlight
            | ClaimStep::BarrierInFlight(_)
            | ClaimStep::QueryInFlight(_) => Action::Idle,
        }
    }
}
