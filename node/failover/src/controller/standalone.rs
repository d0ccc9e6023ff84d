//! Runs [`TieBreakerRules`], and prepares the fork on which an ATM serves without a quorum.
//!
//! Invariant: the engine loads the fork before the lease begins (P3).

use std::time::Duration;

use model::Instant;
use model::command::{Control, Response};
use model::ha::beacon::Beacon;
use model::ids::Epoch;
use model::state::{Ineligibility, State};

use super::supervision::end_leases;
use super::{Action, Context, Outcome, Report, Settings, Task};
use crate::takeover::Timeline;
use crate::tie_breaker;
use crate::tie_breaker::{Change, Observation, TieBreakerRules};

#[derive(Debug)]
pub(super) struct Standalone {
    pub(super) rules: TieBreakerRules,
    awaited: Option<Awaited>,
    /// After an error, no action starts before this time.
    retry_at: Instant,

    /// The timeline of the most recently prepared takeover.
    takeover: Timeline,
}

/// The action in flight. The variants from `Fork` onwards are the steps that prepare a takeover, in
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    ForkOrDiscard,
    Fork,
    Save(Epoch),
    Begin,
    /// Waits for the end of the other ATM's node lease. No action is in flight.
    Grants,
    EndLeases,
    Barrier,
}

impl Standalone {
    pub(super) fn new(settings: &Settings, now: Instant) -> Self {
        Self {
            rules: TieBreakerRules::new(settings.me, settings.heartbeat, settings.lease, now),
            awaited: None,
            retry_at: now,

            takeover: Timeline::default(),
        }
    }

    /// Handles a beacon. Beacons are unauthenticated and can delay a failover, so they are ignored
    /// unless there is a tie-breaker or a fork. Beacons from learners are always accepted, because
    /// a learner may still have an older configuration.
    pub(super) fn beacon_received(&mut self, cx: &mut Context<'_>, beacon: Beacon) {
        let is_configured = cx.seen.link.is_some_and(|link| link.is_configured);
        if is_configured || cx.is_forked() || cx.member(beacon.node).is_some_and(|it| !it.is_voter)
        {
            self.rules
                .beacon_received(&mut cx.leases.leader, beacon, cx.now);
        }
    }

    /// Returns true while the state in use may be about to change to or from a fork.
    pub(super) fn is_forking(&self) -> bool {
        self.awaited == Some(Awaited::ForkOrDiscard)
    }

    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        let (seen, now) = (cx.seen, cx.now);
        let Some(link) = seen.link else { return };
        if self.awaited == Some(Awaited::Grants) {
            self.end_node_leases(cx);
        }

        // Until this process has registered, only a fork shows whether this ATM is still disabled.
        let is_barred = (seen.is_registered || cx.is_forked()) && is_barred(cx, cx.state());
        let last = cx.state().leader_epoch();
        let observation = Observation {
            tie_breaker: link.tie_breaker,
            has_peer: link.has_peer,
            is_deaf: link.is_deaf,
            can_be_outvoted: seen.members.len() > 2,
            has_link: link.has_carrier,
            is_eligible: !seen.is_stopping && !is_barred,
            has_fault: cx.reason_to_give_way().is_some(),
            is_forked: cx.is_forked(),
            is_stalled: cx.is_stalled,
            is_busy: self.awaited.is_some() || now < self.retry_at,
            longest_lease: last.map_or(Duration::ZERO, |it| it.lease.max(it.longest_older_lease)),
        };
        let step = self.rules.step(&mut cx.leases.leader, observation, now);
        cx.step.request = step.request;
        cx.wake_at(step.wake);
        if let Some(Change::TookOver(_)) = step.change {
            self.takeover.claimed = now;
            cx.report(Report::TookOverAlone(self.takeover));
        }
        cx.step.reports.extend(step.change.map(Report::Standalone));
        match step.task {
            None => {}
            Some(tie_breaker::Task::Prepare) => {
                (self.takeover.leader, self.takeover.wait_until) = (now, now);
                self.run(cx, Action::Fork, Awaited::Fork);
            }
            Some(tie_breaker::Task::Fork) => {
                cx.report(Report::Forking {
                    is_stalled: cx.is_stalled,
                });
                self.run(cx, Action::Fork, Awaited::ForkOrDiscard);
            }
            Some(tie_breaker::Task::Discard) => {
                self.run(cx, Action::DiscardFork, Awaited::ForkOrDiscard)
            }
        }
    }

    pub(super) fn complete(&mut self, cx: &mut Context<'_>, result: Result<Outcome, String>) {
        if result.is_err() {
            self.retry_at = cx.now + cx.settings.lease;
        }
        match (self.awaited.take(), result) {
            (None | Some(Awaited::ForkOrDiscard), _) => {}
            (Some(Awaited::Fork), Ok(_)) if let Some(epoch) = choose_epoch(cx) => {
                self.run(cx, Action::SaveEpoch(epoch), Awaited::Save(epoch));
            }
            (Some(Awaited::Save(epoch)), Ok(_)) => {
                cx.leases.leader.epoch_saved(epoch);
                let begin = Control::BeginEpoch {
                    node: cx.settings.me,
                    name: cx.settings.name.clone(),
                    term: cx.state().leader_epoch().map_or(0, |last| last.term),
                    lease: cx.settings.lease,
                    above: Epoch(epoch.0 - 1),
                };
                self.run(cx, Action::ApplyToFork(begin), Awaited::Begin);
            }
            (Some(Awaited::Begin), Ok(Outcome::Response(Response::EpochBegun { epoch, .. }))) => {
                (self.takeover.epoch, self.takeover.begun) = (epoch, cx.now);
                self.awaited = Some(Awaited::Grants);
            }
            (Some(Awaited::EndLeases), Ok(_)) => self.run(cx, Action::Barrier, Awaited::Barrier),
            (Some(Awaited::Barrier), Ok(_)) => {
                (self.takeover.table, self.takeover.claimed) = (cx.now, cx.now);
                self.takeover.last_heard = cx.leases.leader.last_append().unwrap_or_default();
                cx.report(Report::Prepared(self.takeover));
                self.rules.prepared(Some(self.takeover.epoch), cx.now);
            }
            // Preparation failed, for example because the quorum returned and the fork was dropped.
            (Some(_), _) => self.rules.prepared(None, cx.now),
        }
    }

    /// Takes all addresses before the lease begins. The roles in the fork may be ones that a sole
    /// voter has since changed without this ATM (P3).
    fn end_node_leases(&mut self, cx: &mut Context<'_>) {
        let Some(fork) = cx.seen.fork.filter(|it| it.has_node_leases()) else {
            return self.run(cx, Action::Barrier, Awaited::Barrier);
        };
        let expiry = cx.leases.grantor.expiry(cx.settings.me, fork);
        match cx.now < expiry {
            true => cx.wake_at(expiry),
            false => self.run(
                cx,
                Action::ApplyToFork(end_leases(self.takeover.epoch)),
                Awaited::EndLeases,
            ),
        }
    }

    fn run(&mut self, cx: &mut Context<'_>, action: Action, awaited: Awaited) {
        cx.run(Task::Standalone, action);
        self.awaited = Some(awaited);
    }
}

/// Returns true if `state` forbids this ATM to take over, and no operator is enabling it.
fn is_barred(cx: &Context<'_>, state: &State) -> bool {
    match state.ineligibility(&cx.settings.name) {
        Some(Ineligibility::Witness) => true,
        Some(Ineligibility::Disabled(_)) => !cx.seen.is_enabling,
        None => false,
    }
}

/// Returns the epoch for a takeover, or `None` if the fork shows that this ATM must not serve.
fn choose_epoch(cx: &mut Context<'_>) -> Option<Epoch> {
    let (fork, members, name) = (cx.seen.fork?, cx.seen.members, &cx.settings.name);
    let position = members.iter().position(|it| it.id == cx.settings.me)?;
    let is_eligible = cx.pool.atms.contains(name) && !is_barred(cx, fork);
    is_eligible.then(|| cx.reserve_epoch(true, position as u64, members.len() as u64))
}
