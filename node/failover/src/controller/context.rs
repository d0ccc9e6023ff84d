//! The inputs and the output of one step, with the queries that the controller's tasks share.

use std::sync::Arc;
use std::time::Duration;

use model::Instant;
use model::ids::{Epoch, NodeId};
use model::state::State;
use model::state::address_groups::AddressGroup;

use super::{Action, Member, Observation, Report, Settings, Step, Task};
use crate::leases::Leases;
use crate::rank::{Candidate, PoolOrder};
use crate::tie_breaker::next_epoch;

pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) leases: &'a mut Leases,
    pub(crate) seen: Observation<'a>,
    /// Empty unless the cluster has or needs node leases.
    pub(crate) groups: Arc<[AddressGroup]>,
    pub(super) pool: PoolOrder,
    /// The standby whose recent beacon says that it has no fault.
    pub(super) ready_peer: Option<NodeId>,
    /// True if the tie-breaker answers this ATM.
    pub(super) has_tie_breaker: bool,
    /// Whether the log is stalled now and may be forked, and whether it is or recently was stalled.
    pub(super) is_stalled: bool,
    pub(crate) was_stalled: bool,
    /// True if this ATM has the active role, and the damping forbids a voluntary move.
    pub(super) is_damped: bool,
    pub(crate) now: Instant,
    pub(super) step: Step,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        leases: &'a mut Leases,
        seen: Observation<'a>,
        now: Instant,
    ) -> Self {
        let current = seen.fork.unwrap_or(seen.replicated).current();
        let pool = current.map(|it| &it.config.atm_pool).map(|pool| PoolOrder {
            atms: pool.atms.iter().map(conf::AddAtm::name).collect(),
            preempt: pool.preempt,
        });
        let next_contact = leases.leader.contact_overdue_at(settings.heartbeat);
        let wake = next_contact.max(now + settings.heartbeat / 2);
        Self {
            settings,
            leases,
            seen,
            groups: Arc::default(),
            pool: pool.unwrap_or_default(),
            ready_peer: None,
            has_tie_breaker: false,
            is_stalled: false,
            was_stalled: false,
            is_damped: false,
            now,
            step: Step {
                wake,
                ..Step::default()
            },
        }
    }

    /// Returns the fork if there is one, otherwise the replicated state.
    pub(crate) fn state(&self) -> &'a State {
        self.seen.fork.unwrap_or(self.seen.replicated)
    }

    /// Returns why this ATM should leave the addresses to a fitter one, if it has no other way than
    /// to stop serving first. A bad disk is no reason, because forwarding needs none.
    pub(super) fn reason_to_give_way(&self) -> Option<&'a String> {
        let mut faults = self.seen.fitness.faults.iter();
        let found = faults
            .find(|(kind, _)| !(kind.is_of_disk() || kind.is_degradation() && self.is_damped));
        found.map(|(_, why)| why)
    }

    pub(super) const fn is_forked(&self) -> bool {
        self.seen.fork.is_some()
    }

    /// Returns the epoch of the leader lease, if the lease is valid.
    pub(crate) fn leader_epoch(&self) -> Option<Epoch> {
        let lease = self.leases.leader_lease()?;
        (self.now < lease.until).then_some(lease.epoch)
    }

    /// Reserves a new epoch for the member at `position` among `members`. The fork may be older
    /// than the replicated state, or newer, so the epoch exceeds those of both. `is_alone` is true
    /// for a takeover without a quorum.
    pub(super) fn reserve_epoch(&mut self, is_alone: bool, position: u64, members: u64) -> Epoch {
        let last = self.state().last_epoch();
        let last = last.max(self.seen.replicated.last_epoch());
        let choose = |used: Epoch| next_epoch(used.max(last), position, members);
        self.leases.leader.reserve_epoch(is_alone, choose)
    }

    /// Returns true if a quorum has acknowledged a heartbeat sent less than one lease duration ago.
    pub(super) fn has_quorum(&self) -> bool {
        let contact = self.leases.leader.quorum_contact(self.now);
        contact.is_some_and(|sent| self.now < sent + self.settings.lease)
    }

    /// Returns true if the tie-breaker renews this ATM's lease.
    pub(super) fn is_standalone(&self) -> bool {
        self.leases
            .leader
            .standalone_report(self.now)
            .serving
            .is_some()
    }

    /// Returns the other member that is serving without a quorum, if any. Returns `None` if this
    /// ATM holds a valid leader lease itself.
    pub(super) fn standalone_member(&self) -> Option<NodeId> {
        let member = self
            .leases
            .leader
            .standalone_member(self.settings.lease, self.now);
        member.filter(|_| self.leader_epoch().is_none())
    }

    /// Returns true unless a bad disk would prolong the gap of a move to `to`.
    pub(super) fn moves_quickly_to(&self, to: NodeId) -> bool {
        !self.is_forked()
            && self.member(to).is_some_and(has_quick_disk)
            && self.has_quick_majority()
    }

    pub(super) fn has_quick_majority(&self) -> bool {
        let voters = || self.seen.members.iter().filter(|it| it.is_voter);
        voters().filter(|it| has_quick_disk(it)).count() > voters().count() / 2
    }

    pub(super) fn has_two_voters(&self) -> bool {
        matches!(self.seen.members, [a, b] if a.is_voter && b.is_voter)
    }

    pub(super) fn member(&self, id: NodeId) -> Option<&'a Member> {
        self.seen.members.iter().find(|it| it.id == id)
    }

    /// Returns the reason, if any, why a member should own no addresses even if it is fit.
    pub(super) fn why_leaving(&self, member: &Member) -> Option<String> {
        let bar = self.state().ineligibility(&member.name);
        // An ATM may not have learned of its own removal yet, so check the configuration.
        let is_listed = self.pool.atms.is_empty() || self.pool.atms.contains(&member.name);
        let removed = (!is_listed).then_some("it leaves the group");
        let stopping = member.is_stopping.then_some("its atmd is shutting down");
        bar.map(|it| it.to_string())
            .or(removed.or(stopping).map(str::to_owned))
    }

    pub(super) fn candidate(&self, member: &'a Member) -> Candidate<'a> {
        Candidate {
            id: member.id,
            name: &member.name,
            is_leaving: self.why_leaving(member).is_some(),
            matched: member.matched,
            fitness: member.fitness.as_ref(),
        }
    }

    /// Returns the epoch of a member's node lease. Ignores revoked leases, and this ATM's leases
    /// from before a restart.
    pub(super) fn node_lease(&self, id: NodeId) -> Option<Epoch> {
        let lease = self
            .state()
            .leases()
            .lease_of(id)
            .filter(|it| !it.is_revoked)?;
        let is_usable = id != self.settings.me || self.leases.own_lease(self.state()).is_some();
        is_usable.then_some(lease.epoch)
    }

    /// Returns the members that have a [node lease](Self::node_lease).
    pub(crate) fn forwarders(&self) -> Vec<Candidate<'a>> {
        let members = self.seen.members.iter();
        let members = members.filter(|it| self.node_lease(it.id).is_some());
        members.map(|it| self.candidate(it)).collect()
    }

    pub(super) fn run(&mut self, task: Task, action: Action) {
        self.step.actions.push((task, action));
    }

    pub(super) fn report(&mut self, report: Report) {
        self.step.reports.push(report);
    }

    /// Schedules a step for `at`, unless that time has passed.
    pub(crate) fn wake_at(&mut self, at: Instant) {
        if at > self.now {
            self.step.wake = self.step.wake.min(at);
        }
    }

    pub(super) fn wake_in(&mut self, delay: Duration) {
        self.wake_at(self.now + delay);
    }
}

fn has_quick_disk(member: &Member) -> bool {
    !member
        .fitness
        .iter()
        .flat_map(|it| it.faults.keys())
        .any(|it| it.is_of_disk())
}
