//! Decides when this ATM transfers leadership, and uses [`rank`] to choose the successor.
//!
//! Invariant: a switchover begins only once the successor has acknowledged a recent heartbeat with
//! a synced log. The peer table is not enough, because it may list a dead ATM as fit.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::LazyLock;
use std::time::Duration;

use model::ids::NodeId;
use model::planted::Bug;
use model::state::address_groups::AddressGroup;
use model::{Instant, planted};

use super::{Context, Member, Report, SwitchoverRequest};
use crate::condition::Kind;
use crate::fitness::Fitness;
use crate::lease::Term;
use crate::placement::{Placement, Reason, find_defect};
use crate::preemption::preferred;
use crate::rank::{Candidate, rank};
use crate::takeover::{Failover, SwitchedOver, SwitchoverError};
use crate::tie_breaker::TieBreakerRules;

/// Hold-down time after a fault-triggered switchover or a failed preemption. It limits flapping
/// between two ATMs with bad links.
const PAUSE: Duration = Duration::from_secs(5);

/// Replaces [`PAUSE`] after an attempt that failed before forwarding stopped. Over a lossy link, a
/// switchover may need several.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Timeout for a new leader's successor to catch up, and again for the leadership transfer. It is
/// short because no ATM serves in the meantime.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial interval at which a leader that is stepping down polls its successor's progress.
const STEP_DOWN_POLL: Duration = Duration::from_millis(2);

/// The fitness that a ready beacon stands for.
static FAULTLESS: LazyLock<Fitness> = LazyLock::new(Fitness::default);

/// Starts and tracks switchovers on the active ATM.
#[derive(Debug, Default)]
pub(super) struct Successors {
    placement: Placement,
    request: Option<SwitchoverRequest>,
    /// True if a needed switchover has just failed for lack of a commit.
    has_failed: bool,
    /// The ATM to which this one has yielded on request, and when.
    yielded: Option<(NodeId, Instant)>,
    /// The time at which a switchover started waiting for the successor's acknowledgement.
    wanted_since: Option<Instant>,
    /// The cause of the running switchover, and its report if not yet emitted.
    running: Option<(Cause, Option<Report>)>,
    paused_until: Instant,
    /// The earliest time to retry a failed preemption. Fault-triggered switchovers ignore it.
    preempts_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Request,
    Fault,
    Degradation,
    Preemption,
}

impl Successors {
    pub(super) fn request(&mut self, request: SwitchoverRequest) {
        (self.request, self.wanted_since) = (Some(request), None);
    }

    /// Tells the damping which ATM is active. Returns true if that is this ATM, and it must keep
    /// the addresses although it may be degraded.
    pub(super) fn observe_owner(&mut self, cx: &Context<'_>) -> bool {
        // An ATM that serves alone is known only by its beacons.
        let heard = cx.leases.leader.renewals().map(|(id, it)| (it.epoch, id));
        let logged = cx.state().leader_epoch().map(|it| (it.epoch, it.node));
        let Some(owner) = heard.chain(logged).max().and_then(|(_, id)| cx.member(id)) else {
            return false;
        };
        let (mut owner, is_own) = (cx.candidate(owner), owner.id == cx.settings.me);
        // Remember why this ATM gave way. Without the load, it looks healthy again.
        owner.fitness = owner
            .fitness
            .filter(|_| !is_own || cx.leader_epoch().is_some());
        !self.placement.observe(&default_group(cx), &owner, cx.now) && is_own
    }

    /// Begins a switchover if one is due, and returns true if so. Call this while `failover` is
    /// idle.
    pub(super) fn step(&mut self, cx: &mut Context<'_>, failover: &mut Failover) -> bool {
        let since = self.wanted_since.take().unwrap_or(cx.now);
        let is_active = failover.active().is_some();
        let wanted = match &self.request {
            None => self.choose(cx, is_active),
            Some(request) => match choose_requested(cx, request.to.as_deref(), is_active, since) {
                Ok(to) => Some((to, Cause::Request, request.why.clone())),
                Err(error) => {
                    self.request = None;
                    cx.report(Report::Response(Err(error)));
                    None
                }
            },
        };
        let Some((to, cause, why)) = wanted else {
            return false;
        };
        if !has_answered(cx, to.id, since) {
            self.wanted_since = Some(since);
            cx.wake_in(cx.settings.heartbeat / 8);
            return false;
        }
        let (id, to) = (to.id, to.name.to_owned());
        let has_begun = failover.switchover(id, to.clone(), cx.now).is_ok();
        if needs_slow_disks(cx) && matches!(cause, Cause::Request | Cause::Fault) {
            failover.allow_slow_commits();
        }
        self.running = Some((cause, Some(Report::SwitchingOver { to, why })));
        self.request = None;
        has_begun
    }

    /// Makes a needed move in a pair whose log is stalled. An election would need both disks, so
    /// the other ATM takes over by the tie-breaker (ADR-0051).
    pub(super) fn yield_if_stalled(
        &mut self,
        cx: &mut Context<'_>,
        alone: &mut TieBreakerRules,
        is_active: bool,
    ) {
        if let Some((id, at)) = self.yielded {
            let to = cx.member(id).map(|it| it.name.clone()).unwrap_or_default();
            let begun = cx
                .leases
                .leader
                .renewals()
                .find(|(from, it)| *from == id && it.at > at);
            let (from, elapsed) = (cx.settings.name.clone(), cx.now.saturating_since(at));
            cx.report(Report::Response(match begun {
                Some((_, it)) => Ok(SwitchedOver {
                    from,
                    to,
                    epoch: it.epoch,
                    elapsed,
                }),
                None if alone.is_yielding(cx.now) => return,
                None => Err(SwitchoverError::Lost(to)),
            }));
            self.yielded = None;
        }
        let has_failed = std::mem::take(&mut self.has_failed);
        let Some(peer) = peer_to_yield_to(cx) else {
            return;
        };
        // Yielding loses the fork, so a healthy ATM tries a switchover first.
        let is_last_resort = has_failed || !is_active || !is_reachable(cx, peer.id);
        let is_valid = |it: &mut SwitchoverRequest| {
            is_last_resort && it.to.as_ref().is_none_or(|to| *to == peer.name)
        };
        self.yielded = self.request.take_if(is_valid).map(|_| (peer.id, cx.now));
        let is_broken = cx
            .seen
            .fitness
            .failures()
            .any(|(kind, _)| !kind.is_degradation());
        if is_broken || has_failed || self.yielded.is_some() {
            alone.yield_to(&mut cx.leases.leader, peer.id, cx.now);
            cx.leases.refresh(cx.now);
        }
    }

    /// Returns true if the running switchover is needed, although it will be slow.
    pub(super) fn may_leave_fork(&self, cx: &Context<'_>) -> bool {
        cx.was_stalled && matches!(self.running, Some((Cause::Request | Cause::Fault, _)))
    }

    /// Cancels a slow switchover whose fault has passed meanwhile, and returns true if so.
    pub(super) fn cancel_if_needless(&mut self, cx: &Context<'_>, failover: &mut Failover) -> bool {
        let defect = find_defect(&own_candidate(cx), &default_group(cx));
        let is_needless = !failover.patience().is_zero()
            && !cx.seen.is_log_full
            && defect.is_none_or(|it| it.is_voluntary());
        self.running
            .take_if(|(cause, _)| {
                *cause == Cause::Fault && is_needless && failover.cancel_switchover()
            })
            .is_some()
    }

    /// Reports the running switchover, once.
    pub(super) fn announce(&mut self, cx: &mut Context<'_>) {
        let report = self.running.as_mut().and_then(|(_, report)| report.take());
        cx.step.reports.extend(report);
    }

    pub(super) fn finish(
        &mut self,
        cx: &mut Context<'_>,
        outcome: Result<SwitchedOver, SwitchoverError>,
    ) {
        self.placement.restart_delays();
        self.has_failed = outcome == Err(SwitchoverError::NoQuorum)
            && self.may_leave_fork(cx)
            && peer_to_yield_to(cx).is_some();
        match (self.running.take().map(|(cause, _)| cause), &outcome) {
            (Some(Cause::Request), _) if self.has_failed => {
                return self.request(SwitchoverRequest {
                    to: None,
                    why: String::new(),
                });
            }
            (Some(Cause::Request), _) => return cx.report(Report::Response(outcome)),

            (Some(Cause::Preemption), Ok(_)) => self.placement.record_preemption(""),
            (Some(Cause::Degradation), Ok(_)) => {}
            (Some(Cause::Preemption), Err(_)) => self.preempts_at = cx.now + PAUSE,
            (
                Some(Cause::Fault | Cause::Degradation),
                Err(SwitchoverError::NoQuorum | SwitchoverError::Behind(..)),
            ) => {
                self.paused_until = cx.now + RETRY_DELAY;
            }
            (Some(Cause::Fault | Cause::Degradation), _) => self.paused_until = cx.now + PAUSE,
            (None, _) => {}
        }
        cx.report(Report::SwitchedOver(outcome));
    }

    /// Returns the ATM that should replace this one, because it is fitter or `Preempt` prefers it.
    fn choose<'a>(
        &mut self,
        cx: &Context<'a>,
        is_active: bool,
    ) -> Option<(Candidate<'a>, Cause, String)> {
        let may_switch =
            is_active && cx.leader_epoch().is_some() && (!cx.is_forked() || cx.was_stalled);
        if !may_switch || cx.now < self.paused_until {
            self.placement.restart_delays();
            return None;
        }
        let (group, mut candidates) = (default_group(cx), successors(cx));
        candidates.retain(|it| is_reachable(cx, it.id));
        if cx.seen.is_log_full
            && let Some(to) = candidates.iter().find(|it| it.is_fit_for(&group))
        {
            return Some((
                *to,
                Cause::Fault,
                "its log cannot wait any longer for its disk".to_owned(),
            ));
        }
        if planted::is(Bug::SwitchoverForPeerFault) {
            let fit = candidates.iter().filter(|it| it.is_fit_for(&group)).count();
            if (2..cx.seen.members.len()).contains(&(fit + 1)) {
                return Some((
                    candidates[0],
                    Cause::Fault,
                    "another ATM is unfit".to_owned(),
                ));
            }
        }
        candidates.push(own_candidate(cx));
        let me = Some(cx.settings.me);
        let (to, why) = self
            .placement
            .choose(&group, me, &candidates, &cx.pool, cx.now)?;
        if why.is_voluntary() && !cx.moves_quickly_to(to.id) {
            return None;
        }
        let cause = if why.is_voluntary() {
            Cause::Degradation
        } else {
            Cause::Fault
        };
        let fault = match why {
            Reason::Failed(why) | Reason::Degraded(why) => Some(why),
            Reason::CheckFails(check) => Some(format!("the tracked check `{check}` fails")),
            Reason::NoOwner | Reason::Leaving | Reason::Preferred => None,
        };
        if let Some(why) = fault {
            return (!planted::is(Bug::FaultKeepsRole)).then_some((to, cause, why));
        }
        let why = "it preempts, as it comes earlier in AtmPool";
        // Until the node leases are open, a switchover would move every group of addresses.
        let is_ready = !cx.state().needs_node_leases() || cx.node_lease(to.id).is_some();
        (is_ready && cx.now >= self.preempts_at).then(|| (to, Cause::Preemption, why.to_owned()))
    }
}

/// Returns the other ATM of a pair with a stalled log, if it could take over from this one.
fn peer_to_yield_to<'a>(cx: &Context<'a>) -> Option<&'a Member> {
    let is_stuck = cx.has_two_voters() && cx.was_stalled && cx.is_forked() && cx.is_standalone();
    cx.member(cx.ready_peer?).filter(|_| is_stuck)
}

/// Chooses the successor for a request made at `since`. Skips ATMs that do not respond within the
/// failure detection timeout.
fn choose_requested<'a>(
    cx: &Context<'a>,
    to: Option<&str>,
    is_active: bool,
    since: Instant,
) -> Result<Candidate<'a>, SwitchoverError> {
    if cx.is_forked() && cx.leader_epoch().is_some() && !cx.was_stalled {
        return Err(SwitchoverError::NoSuccessor);
    } else if !is_active {
        return Err(SwitchoverError::NotActive);
    }
    let may_answer = |it: &Candidate<'_>| {
        cx.now < since + cx.settings.detection || has_answered(cx, it.id, since)
    };
    let Some(name) = to.map(str::to_owned) else {
        let best = successors(cx).into_iter().find(may_answer);
        refuse_return(
            cx,
            best.filter(|it| it.is_fit_for(&AddressGroup::default())),
        )?;
        return best.ok_or(SwitchoverError::NoSuccessor);
    };
    if name == cx.settings.name {
        return Err(SwitchoverError::AlreadyActive(name));
    }
    let Some(member) = cx.seen.members.iter().find(|it| it.name == name) else {
        let all: Vec<&str> = cx.seen.members.iter().map(|it| it.name.as_str()).collect();
        return Err(SwitchoverError::Unknown(name, all.join(", ")));
    };
    if let Some(why) = why_ineligible(cx, member) {
        return Err(SwitchoverError::Ineligible(name, why));
    }
    let to = Some(cx.candidate(member));
    refuse_return(cx, to)?;
    to.filter(may_answer)
        .ok_or(SwitchoverError::Unreachable(name))
}

/// Fails if the successor would immediately switch back because of `Track`, `Preempt`, its BGP
/// session, or an address that it cannot serve. A disabled, failed or stopping ATM may switch over
/// to any successor.
fn refuse_return(cx: &Context<'_>, to: Option<Candidate<'_>>) -> Result<(), SwitchoverError> {
    let (own, fitness, preempts) = (
        &cx.settings.name,
        cx.seen.fitness,
        cx.pool.preempt.is_some(),
    );
    let has_checks = fitness.checks.values().any(|it| it.is_of_pool)
        || cx.state().current().is_some_and(|it| it.config.uses_bgp());
    let others = cx.seen.members.iter().filter(|it| it.id != cx.settings.me);
    let mut faults = others.flat_map(|it| &it.fitness).flat_map(|it| &it.faults);
    let is_impaired = faults.any(|(kind, _)| kind.has_addresses());
    let must_go = cx.seen.is_stopping
        || cx.state().ineligibility(own).is_some()
        || fitness.failures().next().is_some();
    let weight_down = |it: Candidate<'_>| it.weight_down(&AddressGroup::default());
    let why = match to {
        _ if must_go || !(preempts || has_checks || is_impaired) => return Ok(()),
        None => "no other ATM can serve clients".to_owned(),
        Some(Candidate { name, .. })
            if preempts && preferred(&cx.pool.atms, name).contains(own) =>
        {
            format!("with `Preempt`, {own} would take the role back from {name}")
        }
        Some(to) if weight_down(to) > weight_down(own_candidate(cx)) => {
            format!("the tracked checks that {} fails weigh more", to.name)
        }
        Some(to) => match to.fitness.and_then(|it| it.faults.values().next()) {
            Some(fault) => format!("{} cannot serve clients: {fault}", to.name),
            None => return Ok(()),
        },
    };
    Err(SwitchoverError::WouldReturn(why, own.clone()))
}

/// A new leader's attempt to transfer leadership before claiming any address. Even a witness can
/// win an election, because its log may be the longest.
#[derive(Debug, Default)]
pub(super) struct StepDown(Option<Attempt>);

#[derive(Debug)]
struct Attempt {
    term: Term,
    since: Instant,
    /// The successor needs the log up to this index.
    last_index: u64,
    transferred_at: Option<Instant>,
}

impl StepDown {
    pub(super) const fn is_under_way(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the member to transfer leadership to. `bar` is the reason why this ATM must not
    /// become active. A faulty but eligible ATM stays leader if no fitter ATM takes over in time.
    pub(super) fn step(&mut self, cx: &mut Context<'_>, bar: Option<String>) -> Option<NodeId> {
        let (earlier, now) = (self.0.take(), cx.now);
        let term = cx.seen.leading.filter(|_| !cx.is_standalone())?;
        let standalone = cx.standalone_member();
        let bar = standalone
            .map(|_| "that ATM serves alone".to_owned())
            .or(bar);
        let must_go = bar.is_some();
        let why = bar.or_else(|| cx.reason_to_give_way().cloned())?;
        let mut attempt = earlier.filter(|it| it.term == term).unwrap_or(Attempt {
            term,
            since: now,
            last_index: cx.seen.last_index,
            transferred_at: None,
        });
        if let Some(deadline) = attempt.transferred_at.map(|at| at + STEP_DOWN_TIMEOUT) {
            cx.wake_at(deadline);
            match now < deadline {
                true => self.0 = Some(attempt),
                false => cx.report(Report::StepDownTimedOut),
            }
            return None;
        }
        let (group, own) = (own_addresses(cx), own_candidate(cx));
        let ranked = standalone.map_or_else(
            || successors(cx),
            |id| {
                Vec::from_iter(
                    cx.member(id)
                        .filter(|it| it.is_voter)
                        .map(|it| cx.candidate(it)),
                )
            },
        );
        // Two ATMs that are equally degraded must not pass the leadership back and forth.
        let is_broken = must_go || cx.seen.fitness.is_broken();
        let is_fitter = |it: &Candidate<'_>| {
            (is_broken && it.is_fit_for(&group)) || it.outranks(&own, &group, false)
        };
        let is_early = now < attempt.since + STEP_DOWN_TIMEOUT;
        let awaits_fitter = is_early && ranked.iter().any(is_fitter);
        // Check reachability: the top-ranked ATM may be the one whose failure caused the election.
        let has_log =
            |it: &Candidate<'_>| it.matched >= Some(attempt.last_index) && is_reachable(cx, it.id);
        // An ineligible leader accepts even a faulty successor, which may still serve some clients.
        let is_wanted = |it: &Candidate<'_>| is_fitter(it) || (must_go && !awaits_fitter);
        let to = ranked.into_iter().filter(has_log).find(is_wanted);
        if let Some(to) = to.map(|it| it.name.to_owned()) {
            attempt.transferred_at = Some(now);
            cx.report(Report::SteppingDown { to, why });
        } else if !must_go && !awaits_fitter {
            return None;
        } else if is_early {
            cx.wake_in(STEP_DOWN_POLL);
        }
        self.0 = Some(attempt);
        to.map(|it| it.id)
    }
}

/// Returns the group that stands for all addresses of the active ATM.
fn default_group(cx: &Context<'_>) -> AddressGroup {
    AddressGroup {
        is_floating: cx.state().services().is_empty(),
        ..own_addresses(cx)
    }
}

/// Returns a group with the addresses that follow the active ATM, and no other property.
fn own_addresses(cx: &Context<'_>) -> AddressGroup {
    let addresses = match cx.groups.iter().find(|it| it.is_default()) {
        Some(group) => group.addresses.clone(),
        None if cx.groups.is_empty() => BTreeSet::new(),
        // There are none, but an empty set would stand for all. No condition names this address.
        None => BTreeSet::from([Ipv4Addr::UNSPECIFIED.into()]),
    };
    AddressGroup {
        addresses,
        ..AddressGroup::default()
    }
}

/// Returns the other members that may become active, the best first.
fn successors<'a>(cx: &Context<'a>) -> Vec<Candidate<'a>> {
    let others = cx.seen.members.iter().filter(|it| it.id != cx.settings.me);
    let eligible = others.filter(|it| why_ineligible(cx, it).is_none());
    let mut candidates: Vec<_> = eligible.map(|it| cx.candidate(it)).collect();
    // Over a lossy link, a beacon arrives long before a status query succeeds.
    let ready = candidates
        .iter_mut()
        .filter(|it| Some(it.id) == cx.ready_peer);
    ready.for_each(|it| it.fitness = it.fitness.or(Some(&FAULTLESS)));
    rank(&AddressGroup::default(), &candidates, &cx.pool)
}

/// Returns this ATM as a candidate. It is never marked as leaving, because shutdown requests its
/// own switchover, and being disabled counts as a fault.
fn own_candidate<'a>(cx: &Context<'a>) -> Candidate<'a> {
    Candidate {
        id: cx.settings.me,
        name: &cx.settings.name,
        is_leaving: false,
        matched: None,
        fitness: Some(cx.seen.fitness),
    }
}

fn why_ineligible(cx: &Context<'_>, member: &Member) -> Option<String> {
    let learns = || (!member.is_voter).then(|| "it does not vote yet".to_owned());
    cx.why_leaving(member).or_else(learns)
}

fn is_reachable(cx: &Context<'_>, id: NodeId) -> bool {
    has_answered(cx, id, cx.now.saturating_sub(cx.settings.detection))
}

/// Returns true if a member has acknowledged a heartbeat that was sent after `since`, with its log
/// synced. A slow disk is hardly ever idle, so the test commit alone has to prove that it works.
fn has_answered(cx: &Context<'_>, id: NodeId, since: Instant) -> bool {
    let is_slow = cx
        .member(id)
        .and_then(|it| it.fitness.as_ref())
        .is_some_and(|it| it.faults.contains_key(&Kind::DiskSlow));
    cx.leases.has_synced(id, since)
        || (is_slow && needs_slow_disks(cx) && cx.leases.leader.last_acknowledged(id) > Some(since))
}

/// Returns true if commits are slow, and no tie-breaker offers a move without them.
fn needs_slow_disks(cx: &Context<'_>) -> bool {
    (cx.was_stalled || !cx.has_quick_majority()) && !(cx.has_two_voters() && cx.has_tie_breaker)
}
