//! Proposes the node lease changes that the [`Supervisor`] requests, one at a time.
//!
//! Invariant: changes are decided only under a valid leader lease, so all earlier leader leases
//! have ended. Each change is fenced by that lease's epoch.

use std::time::Duration;

use model::Instant;
use model::command::{Control, Response};
use model::ha::node_leases::LeaseChange;
use model::ids::Epoch;

use super::{Action, Context, Outcome, Report, Task};
use crate::node_leases::supervisor::Supervisor;

/// The interval between scans for addresses that were removed from the cluster.
const LEFTOVERS_INTERVAL: Duration = Duration::from_secs(2);

/// The interval at which the active ATM asks the voters when they last renewed a revoked lease.
/// That lease's addresses are not served in the meantime.
const ASK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Supervision {
    is_busy: bool,
    /// The report to make if the change in flight has an effect.
    report: Option<Report>,
    retry_at: Instant,
    leftovers_at: Instant,
    ask_at: Instant,
}

impl Supervision {
    pub(super) fn step(&mut self, cx: &mut Context<'_>) {
        let (state, now) = (cx.seen.replicated, cx.now);
        if !cx.leases.uses_node_leases() {
            return;
        }
        cx.leases.supervisor.observe(state, cx.seen.applied, now);
        let Some(epoch) = cx.leader_epoch().filter(|_| !self.is_busy) else {
            return;
        };
        cx.wake_in(cx.settings.heartbeat / 4);
        if now < self.retry_at {
            return cx.wake_at(self.retry_at);
        }
        if let Some(fork) = cx.seen.fork {
            // The other ATM's lease will expire, because this ATM grants no renewals while forked.
            if fork.has_node_leases() && cx.leases.have_grants_expired(fork, now) {
                let (text, is_failure) = ("serving alone: took all addresses".to_owned(), false);
                (self.is_busy, self.report) = (true, Some(Report::NodeLeases { text, is_failure }));
                cx.run(Task::Supervision, Action::ApplyToFork(end_leases(epoch)));
            }
        } else if let Some(control) = self.next(cx, epoch) {
            if control == end_leases(epoch) {
                cx.leases.forwarding.begin_ending(epoch);
            }
            (self.is_busy, self.report) = (true, describe(cx, &control));
            cx.run(Task::Supervision, Action::Propose(control));
        } else if state.node_leases().any(|it| it.is_revoked) {
            if now >= self.ask_at {
                self.ask_at = now + ASK_INTERVAL.min(cx.settings.heartbeat / 4);
                cx.step.renews_now = true;
            }
            cx.wake_at(self.ask_at);
        }
    }

    pub(super) fn complete(&mut self, cx: &mut Context<'_>, result: &Result<Outcome, String>) {
        self.is_busy = false;
        if *result == Ok(Outcome::Response(Response::Changed(true))) {
            cx.step.reports.extend(self.report.take());
        } else {
            self.retry_at = cx.now + cx.settings.heartbeat / 4;
        }
    }

    fn next(&mut self, cx: &Context<'_>, epoch: Epoch) -> Option<Control> {
        let state = cx.seen.replicated;
        // A deposed ATM must not make decisions, even if its lease has not expired yet.
        state.leader_epoch().filter(|it| it.epoch == epoch)?;
        if cx.leases.forwarding.is_ending() {
            return Some(end_leases(epoch));
        }
        let urgent = cx.leases.supervisor.next(state, epoch, cx.now);
        if urgent.is_some() || cx.now < self.leftovers_at {
            return urgent;
        }
        self.leftovers_at = cx.now + LEFTOVERS_INTERVAL;
        Supervisor::leftovers(state).map(|change| Control::Lease { epoch, change })
    }
}

pub(super) const fn end_leases(epoch: Epoch) -> Control {
    let change = LeaseChange::End { above: Epoch(0) };
    Control::Lease { epoch, change }
}

/// Describes a change for operators.
fn describe(cx: &Context<'_>, control: &Control) -> Option<Report> {
    let (Control::Lease { change, .. }, state) = (control, cx.seen.replicated) else {
        return None;
    };
    let text = match change {
        LeaseChange::Open { node, .. } => {
            format!("{} has a lease", state.members().get(node)?.name)
        }
        LeaseChange::Revoke(lease) => {
            let lease = state.leases().node_lease(*lease)?;
            let cause = cx.leases.supervisor.cause(state, lease, cx.now)?;
            format!("{} loses its lease: {cause}", lease.name)
        }
        LeaseChange::Close(it) => format!(
            "the lease of {} is closed",
            state.leases().node_lease(*it)?.name
        ),
        LeaseChange::End { .. } => "all leases are closed".to_owned(),
        LeaseChange::Reached { .. } | LeaseChange::Release(_) => return None,
    };
    let is_failure = matches!(change, LeaseChange::Revoke(_)) && state.needs_node_leases();
    Some(Report::NodeLeases { text, is_failure })
}
