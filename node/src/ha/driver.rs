//! Drives the [`Controller`]: collects its inputs, starts its actions, and publishes what this ATM
//! serves.
//!
//! Invariant: the controller makes all decisions, and its loop never blocks on an action.

use std::sync::Arc;
use std::time::Duration;

use dataplane_core::{Hop, LinkReplies};
use failover::condition::Kind;
use failover::controller;
use failover::controller::{Action, Controller, Event, Member, Observation, Settings, Step, Task};
use failover::fitness::{Check, Fitness};
pub(crate) use failover::takeover::{SwitchedOver, SwitchoverError, Timeline};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use model::ha::beacon::Request;
use model::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use proto::peer::v1;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::link::Survey;
use super::reports::Reporter;
use crate::cluster::Node;
use crate::cluster::peer_table::read_fitness;
use crate::cluster::raft::{QUEUE_MAX, RoleMetrics, StoredMembership, matched, voters};
use crate::cluster::sync_latency::SLOW;
use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::Dataplane;
use crate::health::HealthView;

/// The maximum number of tie-breaker requests queued for a busy engine. Any more are dropped.
const REQUESTS_MAX: usize = 2;

pub(super) type Responder = oneshot::Sender<Result<SwitchedOver, SwitchoverError>>;

#[derive(Debug)]
pub(crate) struct SwitchoverRequest {
    /// The name of the successor, or `None` to choose the best candidate.
    pub(crate) to: Option<String>,
    /// The reason for the switchover, which is written to the event log.
    pub(crate) why: String,
    pub(crate) respond_to: Responder,
}

/// The task that drives failovers, switchovers and moves.
pub(crate) struct Driver {
    pub(crate) node: Arc<Node>,
    pub(crate) dataplane: Arc<Dataplane>,
    /// The last version applied before startup or, if there is none, the initial file.
    pub(crate) file: ClusterFile,
    pub(crate) health: HealthView,
    /// The timestamps of the latest failover, which the API reads.
    pub(crate) takeover: Arc<Mutex<super::last_takeover::LastTakeover>>,
    /// The latest epoch that this ATM has chosen alone, until it is on disk.
    pub(crate) unsaved_epoch: watch::Sender<Option<model::ids::Epoch>>,
}

impl Driver {
    /// Runs until shutdown.
    pub(crate) async fn run(self, switchovers: mpsc::Receiver<SwitchoverRequest>) {
        let (surveyed, surveys) = watch::channel(Survey::default());
        let (requests, mut unsent) = mpsc::channel(REQUESTS_MAX);
        let send = async {
            while let Some((hop, request)) = unsent.recv().await {
                // Ignore errors, because another task reports a stopped engine.
                let _gone = self.dataplane.engine().ask_tie_breaker(hop, request).await;
            }
        };
        tokio::select! {
            biased;
            // Poll this branch first, because a flood of frames can exhaust the task's budget.
            _ = async { tokio::join!(send, self.survey_link(&surveyed)) } => {}
            _ = self.drive(switchovers, surveys, requests) => {}
            () = super::repair::run(&self.node) => {}
        }
    }

    /// Returns when Raft has stopped.
    async fn drive(
        &self,
        mut switchovers: mpsc::Receiver<SwitchoverRequest>,
        mut surveys: watch::Receiver<Survey>,
        requests: mpsc::Sender<(Hop, Request)>,
    ) -> Option<()> {
        let node = &self.node;
        // A sole voter must not serve until it knows whether its learner could be serving.
        surveys.changed().await.ok()?;
        let settings = Settings {
            me: node.id,
            name: node.local.name.clone(),
            heartbeat: node.timing.heartbeat,
            lease: node.timing.lease,
            detection: node.timing.detection,
        };
        let mut controller = Controller::new(settings, node.clock.now());
        let (mut roles, mut states) = (node.raft.server_metrics(), node.state_machine.watch());
        let (mut own, mut peers) = (
            node.local.monitor.changes(),
            node.local.peer_table.changes(),
        );
        let (mut frames, mut heard) = (self.dataplane.engine().heard(), LinkReplies::default());
        let (mut running, mut events) = (FuturesUnordered::new(), Vec::new());
        let (mut reporter, mut role) = (Reporter::default(), read_role(&roles));
        loop {
            events.extend(std::iter::from_fn(|| running.next().now_or_never()?));
            let survey = *surveys.borrow_and_update();
            let before = std::mem::replace(&mut heard, frames.borrow_and_update().clone());
            events.extend(new_frames(&heard, &before));
            let step = self.step(&mut controller, std::mem::take(&mut events), survey);
            let request = step.request.map(|it| Request {
                needs_own_frame: survey.needs_own_frame(),
                ..it
            });
            let _lost = survey.hop.zip(request).map(|it| requests.try_send(it));
            if step.renews_now {
                node.lease.renew_now();
            }
            for report in step.reports {
                reporter.report(self, report);
            }
            reporter.log_lapses(node, controller.active());
            if !Arc::ptr_eq(&node.serving.borrow(), controller.serving()) {
                node.serving.send_replace(Arc::clone(controller.serving()));
            }
            self.publish_link(survey, controller.tie_breaker(), &heard);
            running.extend(
                step.actions
                    .into_iter()
                    .map(|it| self.run_action(it, step.patience)),
            );
            tokio::select! {
                biased;
                Some(done) = running.next() => events.push(done),
                Some(request) = switchovers.recv(), if reporter.requester.is_none() => {
                    let SwitchoverRequest { to, why, respond_to } = request;
                    events.push(Event::Switchover(controller::SwitchoverRequest { to, why }));
                    reporter.requester = Some(respond_to);
                }
                changed = roles.changed() => {
                    changed.ok()?;
                    // Refresh the peers' status: a new leader may need a successor immediately.
                    if std::mem::replace(&mut role, read_role(&roles)) != role {
                        node.local.peer_table.refresh();
                    }
                }
                Ok(()) = states.changed() => {}
                Ok(()) = frames.changed() => {}
                Ok(()) = surveys.changed() => {}
                Ok(()) = own.changed() => {}
                Ok(()) = peers.changed() => {}
                () = node.lease.news.notified() => {}
                () = sleep(step.wake.saturating_since(node.clock.now())) => {}
            }
        }
    }

    fn step(&self, controller: &mut Controller, events: Vec<Event>, survey: Survey) -> Step {
        let (node, local) = (&self.node, &self.node.local);
        let role = node.raft.server_metrics().borrow_watched().clone();
        let membership = &role.membership_config;
        let id = membership.log_id();
        let (term, at) = id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index()));
        node.lease.voters_reported(term, at, voters(membership));
        let leads = role.state.is_leader() && role.vote.is_committed();
        let (fitness, members) = self.describe_members(membership);
        let last_index = node.raft.metrics().borrow_watched().last_log_index;
        let is_registered = local.is_registered();
        let is_disk_stalled = node.store.busy_for() >= SLOW;
        node.state_machine
            .read_with_fork(|replicated, applied, fork| {
                let seen = Observation {
                    replicated,
                    applied,
                    fork,
                    last_index: last_index.unwrap_or(0),
                    leading: leads.then_some(role.vote.leader_id().term),
                    members: &members,
                    fitness: &fitness,
                    is_registered,
                    is_migrating: self.dataplane.is_migrating(),
                    is_stopping: local.stops.is_own(),
                    is_enabling: local.enabling.try_lock().is_err(),
                    is_disk_stalled,
                    // The rest of the queue is left for the merge and the switchover.
                    is_log_full: node.store.queued() >= QUEUE_MAX / 2,
                    link: (!node.is_portless).then(|| survey.link()),
                };
                node.lease
                    .update(|leases, now| controller.step(events, leases, seen, now))
            })
    }

    /// Returns this ATM's fitness, and a list of all members with their fitness.
    fn describe_members(&self, membership: &StoredMembership) -> (Fitness, Vec<Member>) {
        let (node, local) = (&self.node, &self.node.local);
        let (checks, bgp) = (local.monitor.tracked(), local.bgp());
        // Require each peer to pass this ATM's tracked checks too, because the peer may not have
        // the latest configuration yet.
        let describe = |fitness, theirs: &[v1::TrackedCheck], session: Option<&v1::BgpSession>| {
            let mut fitness = with_checks(fitness, theirs);
            let of_pool = checks.iter().chain(theirs).filter(|it| it.is_of_pool());
            let mut required = of_pool.filter(|it| it.weight == 0);
            if !required.all(|it| fitness.check(&it.name).passes) {
                fitness.unproven.insert(Kind::TrackedDown);
            }
            if bgp.is_some() && !session.is_some_and(v1::BgpSession::is_usable) {
                fitness.unproven.insert(Kind::BgpDown);
            }
            fitness
        };
        let own = describe(local.monitor.conditions().fitness(), &checks, bgp.as_ref());
        let (statuses, suspected) = (local.peer_table.last_known(), self.health.suspected());
        let members = membership.nodes().map(|(id, atm)| {
            let (status, id) = (statuses.iter().find(|it| it.node == *id), NodeId(*id));
            let fitness = status.map(|it| {
                let mut fitness = describe(read_fitness(it), &it.tracked, it.bgp.as_ref());
                // Count an ATM as unproven if it seems unable to reach the servers. It may not have
                // noticed the fault itself yet.
                fitness
                    .unproven
                    .extend(suspected.get(&id).map(|_| Kind::NoServers));
                fitness
            });
            let is_stopping = local.stops.contains(id) || status.is_some_and(|it| it.is_stopping);
            let (is_stopping, fitness, migration) = match id == node.id {
                true => (local.stops.is_own(), Some(own.clone()), local.migration()),
                false => (
                    is_stopping,
                    fitness,
                    status.and_then(|it| it.standby.clone()),
                ),
            };
            Member {
                id,
                name: atm.name.clone(),
                is_voter: membership.voter_ids().any(|voter| voter == id.0),
                is_stopping,
                matched: matched(&node.raft.metrics().borrow_watched(), id.0),
                fitness,
                migration: migration.map(|it| controller::MigrationHost {
                    address: it.address.parse().ok(),
                    runs_keepalived: it.may_take_over,
                    macs: it.macs,
                }),
            }
        });
        let members = members.collect();
        (own, members)
    }

    async fn run_action(&self, (task, action): (Task, Action), patience: Duration) -> Event {
        let result = self
            .perform(action, patience)
            .await
            .map_err(|it| it.to_string());
        match &result {
            Err(error) if task == Task::Standalone => warn!(error, "cannot serve alone"),
            Err(error) => debug!(?task, error, "action failed"),
            Ok(_) => {}
        }
        Event::Done(task, result)
    }
}

/// Returns the role, the vote and the members, without the time of the last append.
fn read_role(roles: &RoleMetrics) -> impl PartialEq + use<> {
    let mut role = roles.borrow_watched().clone();
    role.last_leader_contact = None;
    role
}

fn with_checks(fitness: Fitness, checks: &[v1::TrackedCheck]) -> Fitness {
    let convert = |check: &v1::TrackedCheck| Check {
        passes: check.passes(),
        is_down: check.is_down(),
        is_of_pool: check.is_of_pool(),
        drops_addresses: check.drops_addresses,
        weight: check.weight,
    };
    let checks = checks.iter().map(|it| (it.name.clone(), convert(it)));
    Fitness {
        checks: checks.collect(),
        ..fitness
    }
}

/// Returns the frames that are in `heard` but not in `known`, with the tie-breaker's reply last.
fn new_frames(heard: &LinkReplies, known: &LinkReplies) -> impl Iterator<Item = Event> {
    let beacons = heard.beacons.iter();
    let beacons = beacons.filter(|(id, latest)| known.beacons.get(id) != Some(latest));
    let claim = (heard.claim != known.claim).then_some(Event::VipClaimed);
    let reply = heard.reply.filter(|_| heard.reply != known.reply);
    let beacons = beacons.map(|(_, (beacon, _))| Event::Beacon(*beacon));
    beacons
        .chain(claim)
        .chain(reply.map(Event::TieBreakerReply))
}
