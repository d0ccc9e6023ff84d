//! The task that sends the probes and records the outages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::Instant;
use model::ha::assignment::Owner;
use model::ids::Epoch;
use model::state::State;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::outages::{self, Outages};
use super::plan::{Method, Plan};
use super::probe::Sender;
use super::schedule::{Attempt, ProbedOwner};
use super::{Endpoint, Evidence, Kind, clients, mtu, ports};
use crate::cluster::Node;
use crate::forwarding::dataplane::Dataplane;
use crate::health::ping::Pinger;
use crate::timing::poll_interval;

/// The pause after a pass, as a multiple of the time that it took, and its limit. It keeps the
/// passes to a tenth of a CPU during a storm of changes.
const PAUSE_FACTOR: u32 = 9;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Probes and records outages until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>, evidence: Evidence) {
    dataplane.wait_for_end_of_migration().await;
    let sender = Sender {
        dataplane,
        pinger: Pinger::new(node.host.pings()),
        host: Arc::clone(&node.host),
    };
    let (methods, planned) = watch::channel(BTreeMap::new());
    tokio::join!(
        clients::run(&node, &sender.dataplane, &evidence),
        mtu::run(&node, &sender.dataplane, &sender.pinger, &evidence),
        ports::run(&node, &evidence, sender.dataplane.firewall().report()),
        follow_state(&node, &evidence, methods),
        send_probes(&node, &evidence, &sender, planned),
        record_outages(&node, &evidence),
    );
}

type Methods = BTreeMap<Endpoint, Method>;

/// Keeps the plan and the schedule up to date.
async fn follow_state(node: &Node, evidence: &Evidence, methods: watch::Sender<Methods>) {
    let (mut changes, mut is_first) = (node.state_machine.watch(), true);
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        // A stale state may name addresses that now belong to somebody else.
        if !node.has_caught_up() {
            continue;
        }
        let begun = node.clock.now();
        let plan = Arc::new(node.read(Plan::new));
        let before = std::mem::replace(&mut evidence.shared.lock().plan, Arc::clone(&plan));
        if std::mem::take(&mut is_first) || before.floating != plan.floating {
            evidence.ports_are_due.notify_one();
        }
        let all = plan.methods(&node.local.name);
        let owners = node
            .read(|state| BTreeMap::from_iter(all.keys().map(|at| (*at, owner(node, state, *at)))));
        (evidence.shared.lock().schedule).follow(&owners, node.clock.now());
        (evidence.shared.lock().clients).retain(|it, _| all.contains_key(it));
        methods.send_replace(all);
        evidence.changed.notify_one();
        rest(node, begun).await;
    }
}

/// Pauses after a pass that began at `begun`.
async fn rest(node: &Node, begun: Instant) {
    let took = node.clock.now().saturating_since(begun);
    match took < Duration::from_millis(1) {
        // A timer would cost more than such a pass.
        true => tokio::task::yield_now().await,
        false => sleep(PAUSE_MAX.min(took * PAUSE_FACTOR)).await,
    }
}

fn owner(node: &Node, state: &State, Endpoint { address, kind, .. }: Endpoint) -> ProbedOwner {
    if kind == Kind::Atm {
        return ProbedOwner::Other(Epoch(0));
    }
    let holder = match state.leases().owner(address) {
        Owner::Nobody => None,
        Owner::All { .. } => return ProbedOwner::All,
        Owner::Leader => state.leader_epoch().map(|it| (&it.name, it.epoch)),
        Owner::Node(_) => state.owner_of(address).map(|it| (&it.name, it.epoch)),
    };
    let other = holder.filter(|(name, _)| **name != node.local.name);
    other.map_or(ProbedOwner::NoOther, |(_, epoch)| ProbedOwner::Other(epoch))
}

async fn send_probes(
    node: &Node,
    evidence: &Evidence,
    sender: &Sender,
    mut methods: watch::Receiver<Methods>,
) {
    let mut peers = node.local.peer_table.changes();
    let mut probes = JoinSet::<(Attempt, Result<(), super::ProbeError>)>::new();
    loop {
        let now = node.clock.now();
        let (attempt, due) = {
            let schedule = &mut evidence.shared.lock().schedule;
            (schedule.take(now), schedule.due())
        };
        if let Some(attempt) = attempt
            && let Some(method) = methods.borrow().get(&attempt.endpoint).cloned()
        {
            let sender = sender.clone();
            probes.spawn(async move {
                let probe = sender.probe(attempt.endpoint, &method, attempt.egress);
                (attempt, probe.await)
            });
        }
        tokio::select! {
            changed = methods.changed() => if changed.is_err() { return },
            Ok(()) = peers.changed() => evidence.follow_peers(node),
            () = evidence.probe_is_due.notified() => {}
            () = sleep(due.unwrap_or(Instant::BOOT).saturating_since(now)), if due.is_some() => {}
            Some(Ok((attempt, result))) = probes.join_next() => {
                if evidence.shared.lock().schedule.record(attempt, result) {
                    evidence.has_news.notify_one();
                    evidence.changed.notify_one();
                }
            }
        }
    }
}

async fn record_outages(node: &Node, evidence: &Evidence) {
    let (mut changes, mut servings) = (node.state_machine.watch(), node.serving.subscribe());
    let mut unrouted = node.unrouted_addresses.subscribe();
    let mut tick = poll_interval(&*node.clock, outages::INTERVAL);
    let (mut outages, mut failures) = (Outages::default(), outages::Failures::default());
    loop {
        let may_differ = tokio::select! {
            Ok(()) = changes.changed() => false,
            Ok(()) = servings.changed() => false,
            Ok(()) = unrouted.changed() => false,
            _ = tick.tick() => true,
            () = evidence.changed.notified() => true,
        };
        let begun = node.clock.now();
        if may_differ {
            let own = evidence.own(node);
            evidence.share(node, &own);
            failures = outages::find_failures(node, evidence, &own);
        }
        outages::update(node, evidence, &mut outages, &failures);
        rest(node, begun).await;
    }
}
