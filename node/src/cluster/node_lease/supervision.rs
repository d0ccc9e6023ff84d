//! Proposes the changes that [`model::node_leases::supervisor`] asks for, one at a time.
//!
//! Invariant: a change is decided only while this ATM is active, so every earlier active ATM's
//! lease has ended, and it is fenced by that epoch.

use std::time::Duration;

use model::command::{Command, Control, Response};
use model::health::EventKind;
use model::ids::Epoch;
use model::node_leases::LeaseChange;
use model::node_leases::rules::ForwardingRules;
use model::node_leases::supervisor::Supervisor;
use model::state::State;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::cluster::Node;

/// The timeout for one change. It is decided again afterwards.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval at which addresses that the cluster no longer has are looked for.
const LEFTOVERS_INTERVAL: Duration = Duration::from_secs(2);

/// The active ATM asks the voters this often for their last grants while a lease is revoked. Its
/// addresses are not served meanwhile.
const ASK_INTERVAL: Duration = Duration::from_millis(10);

/// Runs until it is dropped.
pub(super) async fn run(node: &Node) {
    tokio::join!(observe(node), decide(node));
}

/// Keeps the supervisor's clock running, also during a proposal, and logs the lapses.
async fn observe(node: &Node) {
    let leases = &node.node_leases;
    let (mut tables, mut lapses) = (leases.sent_tables(), 0);
    while tables.wait_for(Option::is_some).await.is_ok() {
        node.state_machine.read_at(|state, applied| {
            leases.supervise(|supervisor, now| supervisor.observe(state, applied, now));
        });
        // Expiry wakes no task.
        leases.update(|_| ());
        let before = std::mem::replace(&mut lapses, leases.lapses());
        if lapses > before {
            warn!("node lease lapsed: forwarding stopped");
        }
        sleep(node.timing.heartbeat / 2).await;
    }
}

async fn decide(node: &Node) {
    let leases = &node.node_leases;
    let (mut tables, mut states) = (leases.sent_tables(), node.state_machine.watch());
    let (mut active, mut look_at) = (node.lease.changes(), Instant::now());
    let mut asked = Instant::now();
    while tables.wait_for(Option::is_some).await.is_ok() {
        let mut wait = node.timing.heartbeat / 4;
        let lease = node.lease.current().filter(|_| node.is_active());
        if let Some(epoch) = lease.map(|lease| lease.epoch) {
            if node.is_alone() {
                end_leases_in_fork(node, epoch).await;
            } else if let Some(control) = next(node, epoch, &mut look_at) {
                if propose(node, control).await {
                    continue;
                }
                sleep(wait).await;
            } else if node.read_group(|state| state.node_leases().any(|it| it.is_revoked)) {
                wait = wait.min(ASK_INTERVAL);
                if asked.elapsed() >= wait {
                    asked = Instant::now();
                    leases.renew_now();
                }
            }
        }
        tokio::select! {
            () = leases.news() => {}
            _ = active.changed() => {}
            _ = states.changed() => {}
            () = sleep(wait) => {}
        }
    }
}

/// Returns the next change. `look_at` is the next time to look for leftover addresses.
fn next(node: &Node, epoch: Epoch, look_at: &mut Instant) -> Option<Control> {
    let leases = &node.node_leases;
    node.state_machine.read_at(|state, applied| {
        // The rest of a deposed ATM's lease is valid, but it decides nothing.
        state.ownership().filter(|it| it.epoch == epoch)?;
        if leases.update(|forwarding| forwarding.is_ending()) {
            let change = LeaseChange::End { above: Epoch(0) };
            return Some(Control::Lease { epoch, change });
        }
        let urgent = leases.supervise(|supervisor, now| {
            supervisor.observe(state, applied, now);
            supervisor.next(state, epoch, now)
        });
        if urgent.is_some() || Instant::now() < *look_at {
            return urgent;
        }
        *look_at = Instant::now() + LEFTOVERS_INTERVAL;
        Supervisor::leftovers(state).map(|change| Control::Lease { epoch, change })
    })
}

/// Commits a change, and returns true if it had an effect.
async fn propose(node: &Node, control: Control) -> bool {
    let mut news = None;
    if let Control::Lease { epoch, change } = &control {
        if matches!(change, LeaseChange::End { .. }) {
            let begin = |forwarding: &mut ForwardingRules| forwarding.begin_ending(*epoch);
            node.node_leases.update(begin);
        }
        news = node.read_group(|state| describe(node, state, change));
    }
    let command = Command::Control(control);
    let outcome = node.propose_to_group(&command, PROPOSAL_TIMEOUT).await;
    if !matches!(outcome, Ok((Response::Changed(true), _))) {
        debug!(?command, ?outcome, "node leases not changed");
        return false;
    }
    match news {
        Some((text, true)) => {
            warn!(why = text, "node lease revoked");
            node.record_event(EventKind::LeaseRevoked, text);
        }
        Some((text, false)) => info!(change = text, "node leases changed"),
        None => {}
    }
    true
}

/// Describes a change for operators, and says whether it follows from a failure.
fn describe(node: &Node, state: &State, change: &LeaseChange) -> Option<(String, bool)> {
    match change {
        LeaseChange::Open { node: member, .. } => {
            let name = &state.members().get(member)?.name;
            Some((format!("{name} has a lease"), false))
        }
        LeaseChange::Revoke(lease) => {
            let lease = state.node_lease(*lease)?;
            let leases = &node.node_leases;
            let cause = leases.supervise(|supervisor, now| supervisor.cause(state, lease, now))?;
            let text = format!("{} loses its lease: {cause}", lease.name);
            Some((text, state.needs_node_leases()))
        }
        LeaseChange::Close(lease) => {
            let name = &state.node_lease(*lease)?.name;
            Some((format!("the lease of {name} is closed"), false))
        }
        LeaseChange::End { .. } => Some(("all leases are closed".to_owned(), false)),
        LeaseChange::Reached { .. } | LeaseChange::Release(_) => None,
    }
}

/// Gives all addresses to this ATM, which serves alone, once the other's lease has expired. That
/// lease needs this ATM's grants, and it gives none while it has a fork.
async fn end_leases_in_fork(node: &Node, epoch: Epoch) {
    let is_due =
        node.read(|state| state.has_node_leases() && node.node_leases.have_grants_expired(state));
    if !is_due {
        return;
    }
    let change = LeaseChange::End { above: Epoch(0) };
    let command = Command::Control(Control::Lease { epoch, change });
    let applied = node.state_machine.apply_to_fork(command).await;
    if matches!(applied, Some((Response::Changed(true), _))) {
        info!("serving alone: took all addresses");
    }
}
