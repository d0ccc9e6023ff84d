//! From winning an election to speaking for the VIP, and from speaking to silence: every decision, and nothing that waits.
//!
//! One [`Failover`] per process. Its shell asks [`step`](Failover::step) what is to be done, does it, and says with
//! [`complete`](Failover::complete) what came of it. One thing at a time: while something is under way there is nothing else to do.
//!
//! Invariant: the lease begins only after (1) BeginEpoch is committed in our term, (2) the packet path has everything up to
//! it, (3) every older lease has run out. Ending in order: silent first, acknowledged by the engine, then EndEpoch.

mod claim;
mod switchover;

use std::cmp::Reverse;
use std::time::Duration;

use crate::Instant;
use crate::command::{Control, Response};
use crate::ids::{Epoch, NodeId};
use crate::lease::Term;
use crate::planted::{self, Bug};
use claim::{Claim, ClaimStep, CommittedEpoch, RETRY_DELAY, YIELD_DELAY};
pub use switchover::{CATCH_UP_TIMEOUT, SuccessorCandidate, SwitchedOver, SwitchoverError};
use switchover::{Progress, SwitchoverState, SwitchoverStep};

/// When what happened in the latest ownership, by this host's boot-time clock; `BOOT`: not yet.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeline {
    /// The ownership.
    pub epoch: Epoch,
    /// Last message from the previous leader.
    pub last_heard: Instant,
    /// Elected.
    pub leader: Instant,
    /// BeginEpoch committed and applied.
    pub begun: Instant,
    /// Forwarding table and connections in the packet path.
    pub table: Instant,
    /// Every older lease has run out.
    pub wait_until: Instant,
    /// The lease began.
    pub claimed: Instant,
}

/// What the process sees of itself when it asks for the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The term this process leads, with its vote committed; `None`: it follows.
    pub leading: Option<Term>,
    /// A sync of the log takes longer than is tolerable.
    pub disk_stalled: bool,
    /// The replicated state has a configuration.
    pub configured: bool,
    /// The latest ownership in the replicated state.
    pub latest: Epoch,
}

/// What is to be done next. Each but the first two is done once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing, until something is seen that was not before, or a switchover is asked for.
    Idle,
    /// Nothing before this instant; then ask again.
    Wait(Instant),
    /// Tell the lease that this process leads this term.
    Elected(Term),
    /// Tell the lease that this process does not lead any more; what is left of it may be used up.
    Deposed(Epoch),
    /// Propose the first configuration. Then [`ActionResult::Proposed`].
    ProposeConfig,
    /// Propose this. Then [`ActionResult::Proposed`].
    Propose(Control),
    /// Wait until everything that was applied is in the packet path. Then [`ActionResult::BarrierPassed`].
    Barrier,
    /// Ask the lease when every older one has run out; see [`LeaseRules::wait_until`](crate::lease::LeaseRules::wait_until).
    /// Then [`ActionResult::LeaseWait`].
    QueryLeaseWait {
        /// The term this process won.
        term: Term,
        /// The longest lease that may be left.
        longest: Duration,
    },
    /// Tell the lease that this ownership has begun: from now on it speaks.
    Begin {
        /// Its term.
        term: Term,
        /// Its number.
        epoch: Epoch,
        /// How long its lease lasts after each acknowledged round.
        length: Duration,
    },
    /// End the lease at once, and wait until the packet path will send nothing of it. Then [`ActionResult::Stopped`].
    StopForwarding(StopReason),
    /// Call [`switchover`](Failover::switchover) with nobody in particular: the disk has stalled. It
    /// comes again while nobody is found: whoever leads keeps the others from claiming.
    FindSuccessor,
    /// Wait until this member has the whole log, or the deadline. Then [`ActionResult::CaughtUp`].
    CatchUp(NodeId, Instant),
    /// Have this member elected. Then [`ActionResult::Transferred`].
    Transfer(NodeId),
    /// Wait for an ownership later than this, or the deadline. Then [`ActionResult::Successor`].
    AwaitSuccessor(Epoch, Instant),
    /// Answer the switchover that was asked for.
    Respond(Result<SwitchedOver, SwitchoverError>),
}

/// Why an ownership ends in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// A switchover was asked for.
    Requested,
    /// The disk has stalled.
    DiskStalled,
}

/// What came of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionResult {
    /// The proposal was applied, or why it may not have been.
    Proposed(Result<Response, String>),
    /// The packet path has everything; `false`: it has ended.
    BarrierPassed(bool),
    /// The lease's answer; `None`: the term is over.
    LeaseWait(Option<Instant>),
    /// Nothing of the ownership will be sent any more.
    Stopped,
    /// The member has the log; `false`: the deadline is over.
    CaughtUp(bool),
    /// The transfer was begun, or why not.
    Transferred(Result<(), String>),
    /// The successor's ownership and name; `None`: the deadline is over.
    Successor(Option<(Epoch, String)>),
}

/// Decides when this ATM is active.
#[derive(Debug)]
pub struct Failover {
    me: NodeId,
    name: String,
    /// How long a lease of ours lasts after each acknowledged round.
    lease: Duration,
    stage: Stage,
    timeline: Timeline,
}

#[derive(Debug)]
enum Stage {
    Backup,
    /// A claim was given up: the next begins when something new is seen.
    GaveUp,
    Claiming(Claim),
    Active(OwnedEpoch),
    /// The disk stalled; silent, or about to be.
    Stalled(OwnedEpoch, Progress),
    SwitchingOver(SwitchoverState),
    /// The switchover's outcome is to be told. Then the ownership goes on that it left untouched.
    Responding(Result<SwitchedOver, SwitchoverError>, Option<OwnedEpoch>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OwnedEpoch {
    term: Term,
    epoch: Epoch,
}

impl Failover {
    /// A process that follows, or does nothing yet. `lease`: how long its leases last after each acknowledged round.
    pub fn new(me: NodeId, name: String, lease: Duration) -> Self {
        Self {
            me,
            name,
            lease,
            stage: Stage::Backup,
            timeline: Timeline::default(),
        }
    }

    /// When what happened in the latest ownership.
    pub const fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// When the previous leader was heard last: for the timeline, after [`Action::Elected`].
    pub fn note_last_heard(&mut self, at: Option<Instant>) {
        self.timeline.last_heard = at.unwrap_or_default();
    }

    /// The ownership in which this process speaks, as far as it knows.
    pub fn active(&self) -> Option<Epoch> {
        match &self.stage {
            Stage::Active(owned) => Some(owned.epoch),
            Stage::Backup
            | Stage::GaveUp
            | Stage::Claiming(_)
            | Stage::Stalled(..)
            | Stage::SwitchingOver(_)
            | Stage::Responding(..) => None,
        }
    }

    /// Whether nothing of an ownership is under way, neither its beginning nor its end.
    pub fn is_backup(&self) -> bool {
        matches!(self.stage, Stage::Backup | Stage::GaveUp)
    }

    /// What is to be done next.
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
            Stage::Active(owned) if observed.disk_stalled => {
                self.stage = Stage::Stalled(*owned, Progress::InFlight);
                Action::StopForwarding(StopReason::DiskStalled)
            }
            Stage::Active(_) => Action::Idle,
            Stage::Stalled(_, progress) => match progress {
                Progress::Finished => Action::FindSuccessor,
                Progress::NotStarted | Progress::InFlight => Action::Idle,
            },
            Stage::SwitchingOver(switchover) => switchover.next(),
            Stage::Responding(outcome, resumable) => {
                let outcome = outcome.clone();
                self.stage = resumable.map_or(Stage::Backup, Stage::Active);
                Action::Respond(outcome)
            }
        }
    }

    /// What came of the action that is under way.
    pub fn complete(&mut self, result: ActionResult, now: Instant) {
        match &mut self.stage {
            Stage::Claiming(claim) => {
                let kept = claim.complete(result, now, &mut self.timeline);
                if !kept {
                    self.stage = Stage::GaveUp;
                }
            }
            Stage::Stalled(_, progress) => *progress = Progress::Finished,
            Stage::SwitchingOver(switchover) => {
                if let Some(outcome) = switchover.complete(result, now, &self.name) {
                    self.stage = Stage::Responding(outcome, switchover.resumable());
                }
            }
            Stage::Backup | Stage::GaveUp | Stage::Active(_) | Stage::Responding(..) => {}
        }
    }

    /// Begins a switchover to the named ATM, or to the one that was heard and has most of the log (the first in the group's
    /// order of equals). [`Action::Respond`] comes when it is over. An error changes nothing, but where the disk has stalled.
    pub fn switchover(
        &mut self,
        to: Option<String>,
        group: &[SuccessorCandidate],
        now: Instant,
    ) -> Result<(), SwitchoverError> {
        let (owned, stalled, step) = match &mut self.stage {
            Stage::Active(owned) => (*owned, false, SwitchoverStep::CatchUp),
            Stage::Stalled(owned, _) => (*owned, true, SwitchoverStep::CatchUp),
            Stage::Claiming(claim) if claim.yield_after.is_some() => {
                let epoch = claim.yield_after.take().unwrap_or_default();
                let term = claim.term;
                // The latest ownership may be somebody else's, who still speaks: it is not ours to end.
                (
                    OwnedEpoch { term, epoch },
                    true,
                    SwitchoverStep::CatchUpAgain,
                )
            }
            Stage::Backup
            | Stage::GaveUp
            | Stage::Claiming(_)
            | Stage::SwitchingOver(_)
            | Stage::Responding(..) => return Err(SwitchoverError::NotActive),
        };
        match self.successor(to, group) {
            Ok(successor) => {
                self.stage = Stage::SwitchingOver(SwitchoverState {
                    owned,
                    stalled,
                    to: successor.id,
                    name: successor.name.clone(),
                    requested_at: now,
                    stopped_at: now,
                    step,
                    progress: Progress::NotStarted,
                });
                Ok(())
            }
            Err(error) => {
                if matches!(self.stage, Stage::Stalled(..)) {
                    // Silent already: the next claim waits for the disk.
                    self.stage = Stage::GaveUp;
                }
                Err(error)
            }
        }
    }

    fn successor<'a>(
        &self,
        to: Option<String>,
        group: &'a [SuccessorCandidate],
    ) -> Result<&'a SuccessorCandidate, SwitchoverError> {
        let mut others = group.iter().filter(|member| member.id != self.me);
        if let Some(to) = to {
            if to == self.name {
                return Err(SwitchoverError::AlreadyActive(to));
            }
            let all: Vec<&str> = group.iter().map(|member| member.name.as_str()).collect();
            return match others.find(|member| member.name == to) {
                Some(SuccessorCandidate {
                    ineligible: Some(why),
                    ..
                }) => Err(SwitchoverError::Ineligible(to, why.clone())),
                Some(member) if member.reachable => Ok(member),
                Some(_) => Err(SwitchoverError::Unreachable(to)),
                None => Err(SwitchoverError::Unknown(to, all.join(", "))),
            };
        }
        others
            .filter(|member| member.reachable && member.ineligible.is_none())
            .max_by_key(|member| (member.matched, Reverse(member.id)))
            .ok_or(SwitchoverError::NoSuccessor)
    }

    fn owned_epoch(&self) -> Option<OwnedEpoch> {
        match &self.stage {
            Stage::Active(owned) => Some(*owned),
            Stage::Backup
            | Stage::GaveUp
            | Stage::Claiming(_)
            | Stage::Stalled(..)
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
            ClaimStep::Config if observed.disk_stalled => {
                if now < *claim.stalled_since.get_or_insert(now) + YIELD_DELAY {
                    return Action::Wait(now + RETRY_DELAY);
                }
                claim.stalled_since = None;
                claim.yield_after = Some(observed.latest);
                Action::FindSuccessor
            }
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
