//! Runs [`Failover`], and coordinates the leader lease with forks and node leases.
//!
//! Invariant: a cluster epoch exceeds every epoch that a voter has begun without a quorum. No
//! cluster epoch begins while a voter still holds a tie-breaker lease (ADR-0031).

use model::command::{Control, Response};
use model::connections::handover::Handover;
use model::ha::node_leases::LeaseChange;
use model::ids::Epoch;
use model::planted::Bug;
use model::{Instant, planted};

use super::successor::{StepDown, Successors};
use super::{Action, Context, Outcome, Report, Settings, Task};
use crate::takeover::{Action as Next, ActionResult, Failover, Observation};
use crate::tie_breaker::TieBreakerRules;

#[derive(Debug)]
pub(super) struct Leadership {
    pub(super) failover: Failover,
    pub(super) successors: Successors,
    step_down: StepDown,
    awaited: Option<Awaited>,
    /// The engine's report from when forwarding stopped for a switchover.
    handover: Handover,
    /// The earliest time for the next attempt to merge the fork.
    merge_at: Instant,
}

/// The purpose of the action in flight.
#[derive(Debug)]
enum Awaited {
    Proposal,
    /// A commit or merge that must complete before the given command is proposed.
    Precondition(Control),
    Barrier,
    /// The engine's last batch before the lease is revoked.
    Quiet,
    Stop,
    TestCommit,
    /// The merge between a switchover's test commit and its next step.
    LastMerge,
    CatchUp,
    Transfer,
    /// Waits for a later epoch until the deadline. No action is in flight.
    Successor(Epoch, Instant),
    StepDown,
    /// The test commit before the fork is merged in this epoch.
    MergeTest(Epoch),
    Merge,
}

impl Leadership {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            failover: Failover::new(settings.me, settings.name.clone(), settings.lease),
            successors: Successors::default(),
            step_down: StepDown::default(),
            awaited: None,
            handover: Handover::default(),
            merge_at: Instant::BOOT,
        }
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>, alone: &mut TieBreakerRules) {
        loop {
            self.look_for_successor(cx);
            if self.awaited.is_some() {
                return;
            }
            if self.failover.is_backup() || self.failover.active().is_some() {
                self.successors
                    .yield_if_stalled(cx, alone, !self.failover.is_backup());
            }
            // A claim that cannot be committed would keep both ATMs of a pair from serving alone.
            let abstains = self.failover.active().is_none()
                && cx.has_two_voters()
                && (alone.is_yielding(cx.now) || (cx.is_stalled && alone.can_serve_alone()));
            let is_backup = self.failover.is_backup();
            if is_backup && abstains {
                cx.leases.leader.deposed();
            }
            if is_backup && let Some(to) = self.step_down.step(cx, ineligibility(cx)) {
                return self.run(cx, Action::Transfer(to), Awaited::StepDown);
            }
            let may_lead = self.may_lead(cx) && !(is_backup && self.step_down.is_under_way());
            let seen = Observation {
                leading: cx.seen.leading.filter(|_| may_lead && !abstains),

                configured: cx.seen.replicated.current().is_some(),
                latest: cx
                    .seen
                    .replicated
                    .leader_epoch()
                    .map_or(Epoch(0), |it| it.epoch),
            };
            let next = self.failover.step(seen, cx.now);
            if !self.perform(cx, next) {
                return;
            }
        }
    }

    /// Returns false if this ATM must not become active, or must claim a new epoch.
    fn may_lead(&self, cx: &Context<'_>) -> bool {
        let is_eligible = || cx.is_standalone() || ineligibility(cx).is_none();
        cx.standalone_member().is_none()
            && match self.failover.active() {
                // An ATM that has been disabled keeps leading, to complete the switchover.
                Some(epoch) => epoch > cx.leases.leader.used_epoch(),
                None => is_eligible() && (!cx.is_forked() || cx.has_quorum()),
            }
    }

    /// Returns false if there is nothing more to do in this step.
    fn perform(&mut self, cx: &mut Context<'_>, next: Next) -> bool {
        let (now, timeline) = (cx.now, self.failover.timeline());
        match next {
            Next::Idle => {
                let has_begun = self.successors.step(cx, &mut self.failover);
                self.begin_merge(cx);
                return has_begun;
            }
            Next::Wait(until) => {
                cx.wake_at(until);
                return false;
            }
            Next::Elected(term) => {
                self.step_down = StepDown::default();
                self.failover
                    .note_last_heard(cx.leases.leader.last_append());
                // After this call, each append that this ATM sends restarts the next leader's lease
                // wait.
                cx.leases.leader.elected(term, now);
                cx.report(Report::Elected(term));
            }
            Next::Deposed(epoch) => {
                cx.leases.leader.deposed();
                cx.report(Report::Deposed(epoch));
            }
            Next::ProposeConfig => self.run(cx, Action::ProposeConfig, Awaited::Proposal),
            Next::Propose(control) => self.prepare_proposal(cx, control),
            Next::Barrier => self.run(cx, Action::Barrier, Awaited::Barrier),
            Next::QueryLeaseWait { term, longest } => {
                let until = cx.leases.leader.wait_until(term, longest);
                self.failover.complete(ActionResult::LeaseWait(until), now);
            }
            Next::Begin {
                term,
                epoch,
                length,
            } => {
                cx.leases.leader.ownership_begun(term, epoch, length);
                cx.leases.refresh(now);
                cx.report(Report::Acquired(term, timeline));
            }
            Next::StopForwarding => {
                cx.report(Report::Releasing);
                let forwarding = &cx.leases.forwarding;
                match forwarding.has_node_leases() || forwarding.is_leaving() {
                    true => self.stop_forwarding(cx),
                    false => self.run(cx, Action::Quiesce, Awaited::Quiet),
                }
            }

            Next::TestCommit => self.run(cx, Action::TestCommit, Awaited::TestCommit),
            Next::CatchUp(to, until) => self.run(cx, Action::CatchUp(to, until), Awaited::CatchUp),
            Next::Transfer(to) => self.run(cx, Action::Transfer(to), Awaited::Transfer),
            Next::AwaitSuccessor(epoch, at) => self.awaited = Some(Awaited::Successor(epoch, at)),
            Next::Respond(outcome) => self.successors.finish(cx, outcome),
        }
        true
    }

    fn stop_forwarding(&mut self, cx: &mut Context<'_>) {
        cx.leases.end_leader_lease(cx.now);
        // With a node lease, the engine keeps forwarding.
        let goes_on = cx.leases.refresh(cx.now).is_some() || cx.leases.forwarding.has_node_leases();
        let action = if goes_on {
            Action::Flush
        } else {
            Action::Relinquish
        };
        self.run(cx, action, Awaited::Stop);
    }

    pub(super) fn complete(&mut self, cx: &mut Context<'_>, result: Result<Outcome, String>) {
        let Some(awaited) = self.awaited.take() else {
            return;
        };
        let is_ok = result.is_ok();
        let result = match awaited {
            Awaited::Precondition(control) if is_ok => return self.propose(cx, control),
            Awaited::Proposal | Awaited::Precondition(_) => {
                ActionResult::Proposed(result.map(|outcome| match outcome {
                    Outcome::Response(response) => response,
                    Outcome::Done | Outcome::Recorded(_) | Outcome::Answers(_) => Response::None,
                }))
            }
            Awaited::Barrier => ActionResult::BarrierPassed(is_ok),
            Awaited::Quiet => return self.stop_forwarding(cx),
            Awaited::Stop => {
                // After an error, the engine has ended or is fenced, and any service may have
                // unsynced connections.
                if let Ok(Outcome::Recorded(handover)) = result {
                    self.handover = handover;
                }
                ActionResult::Stopped
            }
            // Merge while this ATM still forwards, because that takes long on slow disks.
            Awaited::TestCommit
                if is_ok
                    && self.successors.may_leave_fork(cx)
                    && let Some(merge) = cx.leader_epoch().and_then(|it| plan_merge(cx, it)) =>
            {
                return self.run(cx, merge, Awaited::LastMerge);
            }
            Awaited::LastMerge => ActionResult::Committed(is_ok),
            Awaited::TestCommit => ActionResult::Committed(is_ok && !cx.is_forked()),
            Awaited::CatchUp if self.successors.cancel_if_needless(cx, &mut self.failover) => {
                return;
            }
            Awaited::CatchUp => {
                if is_ok {
                    self.successors.announce(cx);
                }
                ActionResult::CaughtUp(is_ok)
            }
            Awaited::Transfer => ActionResult::Transferred(result.map(drop)),
            Awaited::MergeTest(epoch)
                if is_ok
                    && !cx.was_stalled
                    && cx.leader_epoch() == Some(epoch)
                    && let Some(merge) = plan_merge(cx, epoch) =>
            {
                return self.run(cx, merge, Awaited::Merge);
            }
            Awaited::MergeTest(_) | Awaited::Merge => {
                self.merge_at = cx.now + cx.settings.heartbeat / 2;
                return;
            }
            Awaited::StepDown | Awaited::Successor(..) => return,
        };
        self.failover.complete(result, cx.now);
    }

    /// Proposes the start or end of an epoch, first running any prerequisite action.
    fn prepare_proposal(&mut self, cx: &mut Context<'_>, mut control: Control) {
        let complete = std::mem::take(&mut self.handover);
        if let Control::EndEpoch { epoch, handover } = &mut control {
            if cx.is_forked() {
                // The state was forked during the switchover. Merge the fork first, because the
                // successor needs the connections recorded in it.
                return match plan_merge(cx, *epoch) {
                    Some(merge) => self.run(cx, merge, Awaited::Precondition(control)),
                    None => self.fail_proposal(cx, "the other ATM's lease may not have expired"),
                };
            }
            // The list of fully recorded services is stale if this ATM has acquired a lease again.
            if cx.leases.leader_lease().is_none() {
                *handover = complete;
            }
        } else if cx.seen.link.is_some_and(|link| link.is_configured) {
            // Await this term's first commit: its acknowledgements show whether a voter served
            // alone.
            return self.run(cx, Action::AwaitCommit, Awaited::Precondition(control));
        }
        self.propose(cx, control);
    }

    fn propose(&mut self, cx: &mut Context<'_>, mut control: Control) {
        if let Control::BeginEpoch { above, .. } = &mut control {
            if cx.standalone_member().is_some() {
                return self.fail_proposal(cx, "another ATM serves alone");
            }
            *above = Epoch(reserve_epoch(cx).0 - 1);
        }
        self.run(cx, Action::Propose(control), Awaited::Proposal);
    }

    fn fail_proposal(&mut self, cx: &Context<'_>, why: &str) {
        let result = ActionResult::Proposed(Err(why.to_owned()));
        self.failover.complete(result, cx.now);
    }

    /// Ends a switchover when a later epoch has begun, at its deadline, or when this ATM has been
    /// elected again because the successor's election failed.
    fn look_for_successor(&mut self, cx: &mut Context<'_>) {
        let Some(Awaited::Successor(epoch, deadline)) = self.awaited else {
            return;
        };
        let latest = cx.state().leader_epoch();
        let is_reelected = cx.seen.leading > latest.map(|it| it.term);
        let later = latest.filter(|it| it.epoch > epoch);
        if later.is_some() || is_reelected || cx.now >= deadline {
            // The ATM may have begun an epoch in its own fork, because it hears no successor.
            let later = later.filter(|it| it.node != cx.settings.me);
            let later = later.map(|it| (it.epoch, it.name.clone()));
            self.failover
                .complete(ActionResult::Successor(later), cx.now);
            self.awaited = None;
        }
        cx.wake_at(deadline);
    }

    /// Starts merging the fork once this ATM has a quorum and serves in a cluster epoch.
    fn begin_merge(&mut self, cx: &mut Context<'_>) {
        if let Some(epoch) = self.failover.active()
            && cx.leader_epoch() == Some(epoch)
            && cx.now >= self.merge_at
            && !cx.seen.is_log_full
            && plan_merge(cx, epoch).is_some()
            && cx.has_quorum()
        {
            self.run(cx, Action::TestCommit, Awaited::MergeTest(epoch));
        }
    }

    fn run(&mut self, cx: &mut Context<'_>, action: Action, awaited: Awaited) {
        cx.run(Task::Leadership, action);
        self.awaited = Some(awaited);
    }
}

/// Returns the epoch to propose. If a member may take over via the tie-breaker before it knows of it,
/// that is one of this ATM's own position (ADR-0031, rule 9).
fn reserve_epoch(cx: &mut Context<'_>) -> Epoch {
    let members = cx.seen.members;
    let (position, count) = match members.iter().position(|it| it.id == cx.settings.me) {
        Some(at) if cx.seen.link.is_some_and(|link| link.has_peer) => {
            (at as u64, members.len() as u64)
        }
        Some(_) | None => (0, 1),
    };
    cx.reserve_epoch(false, position, count)
}

/// Returns why this ATM must not become active, for example because it is a witness.
fn ineligibility(cx: &Context<'_>) -> Option<String> {
    let bar = cx.state().ineligibility(&cx.settings.name)?;
    (!planted::is(Bug::WitnessClaims)).then(|| bar.to_string())
}

/// Returns the action that merges the fork, or `None` if there is no fork or another ATM's node
/// lease may still be valid. The action closes the cluster's node leases to match the fork. They
/// are reopened later (ADR-0036).
fn plan_merge(cx: &Context<'_>, epoch: Epoch) -> Option<Action> {
    let fork = cx.seen.fork.filter(|fork| !fork.has_node_leases())?;
    if !cx.seen.replicated.has_node_leases() {
        return Some(Action::Merge(epoch, None));
    }
    let above = fork.last_epoch();
    let change = LeaseChange::End { above };
    let has_expired = cx.leases.have_grants_expired(cx.seen.replicated, cx.now);
    has_expired.then_some(Action::Merge(epoch, Some(Control::Lease { epoch, change })))
}
