//! Drives the failover state machine ([`model::failover`]): feeds it Raft events, runs its
//! actions, and reports the results.
//!
//! Invariant: the state machine makes all decisions. Actions run strictly one after another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use model::Instant;
use model::command::{Command, Control, Response};
use model::failover::{
    Action, ActionResult, Failover as Rules, Observation, StopReason, SuccessorCandidate,
};
pub(crate) use model::failover::{SwitchedOver, SwitchoverError, Timeline};
use model::health::EventKind;
use model::ids::{ConfigNumber, Epoch, NodeId, VirtualServiceId};
use model::planted::{self, Bug};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, MissedTickBehavior};
use tracing::{debug, info, trace, warn};

use crate::cluster::Node;
use crate::cluster::peer::local_node::HelloPurpose;
use crate::cluster::raft::{RoleMetrics, voters};
use crate::cluster_file::{ClusterFile, peer_addrs};
use crate::forwarding::dataplane::Dataplane;

/// The timeout for a Raft proposal. After a timeout, the proposal is retried as long as this ATM is
/// the leader.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The time allowed for a leadership transfer. It is short because no ATM serves the VIPs
/// meanwhile.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before retrying a leadership transfer.
const TRANSFER_RETRY: Duration = Duration::from_millis(200);

type Responder = oneshot::Sender<Result<SwitchedOver, SwitchoverError>>;

#[derive(Debug)]
pub(crate) struct SwitchoverRequest {
    /// The successor. `None` picks the most up-to-date ATM, with ties broken by configuration
    /// order.
    pub(crate) to: Option<String>,
    /// The reason for the switchover, which is written to the event log.
    pub(crate) why: String,
    pub(crate) respond_to: Responder,
}

struct FailoverDriver {
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    /// The configuration file. It is committed as the first version if the group has none.
    file: ClusterFile,
    requests: mpsc::Receiver<SwitchoverRequest>,
    /// The timestamps of the latest failover, which the API reads.
    timeline: Arc<Mutex<Timeline>>,
}

/// Drives failovers and switchovers until shutdown.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    file: ClusterFile,
    requests: mpsc::Receiver<SwitchoverRequest>,
    timeline: Arc<Mutex<Timeline>>,
) {
    let driver = FailoverDriver {
        node,
        dataplane,
        file,
        requests,
        timeline,
    };
    driver.run().await;
}

/// The mutable state of the driver's loop.
struct DriverState {
    /// The last time that this ATM tried to step down because it is not allowed to become active.
    stepped_down_at: Option<Instant>,
    rules: Rules,
    metrics: RoleMetrics,
    tick: Interval,
    /// The caller that waits for the current switchover, if there is one.
    requester: Option<Responder>,
    /// The reason for the switchover. Cleared once it is in the event log.
    why: String,
    /// True once the expiry of the lease has been logged.
    is_fenced: bool,
    /// True once this ATM has logged that its disk is stalled and no successor is available.
    is_stuck: bool,
    election: Election,
    /// The services that had no unrecorded connection when forwarding stopped for a switchover.
    recorded: Vec<VirtualServiceId>,
}

/// The circumstances of the latest election that this ATM won.
#[derive(Default)]
struct Election {
    /// Why a quorum suspected the leader. Empty if the election had another cause.
    suspicion: String,
    /// The time since the last append, if this process has received one.
    silence: Option<Duration>,
    /// The latest epoch in which this process was active.
    held: Option<Epoch>,
}

impl DriverState {
    /// Logs once per disk stall that the switchover is not possible.
    fn log_stuck(&mut self, error: &SwitchoverError) {
        if !std::mem::replace(&mut self.is_stuck, true) {
            warn!(%error, "disk stalled, and no other ATM can take over yet");
        }
    }
}

impl FailoverDriver {
    async fn run(mut self) {
        let mut run = DriverState {
            stepped_down_at: None,
            rules: Rules::new(
                self.node.id,
                self.node.local.name.clone(),
                self.node.timing.lease,
            ),
            metrics: self.node.raft.server_metrics(),
            tick: tokio::time::interval(self.node.timing.heartbeat / 2),
            requester: None,
            why: String::new(),
            is_fenced: false,
            is_stuck: false,
            election: Election::default(),
            recorded: Vec::new(),
        };
        run.tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut state_watches = self.node.state_machine.watch();
        while !self.node.stop.is_cancelled() {
            self.log_quorum_change(&mut run);
            let seen = self.observe(&run.metrics, run.rules.active());
            run.is_stuck &= seen.disk_stalled;
            if seen.leading.is_none() && run.rules.is_backup() {
                self.step_down_if_barred(&mut run).await;
            }
            let action = run.rules.step(seen, self.node.clock.now());
            if action == Action::Idle {
                self.rejoin_if_possible(run.rules.active()).await;
                tokio::select! {
                    () = self.node.stop.cancelled() => return,
                    changed = run.metrics.changed() => if changed.is_err() { return },
                    changed = state_watches.changed() => if changed.is_err() { return },
                    _ = run.tick.tick() => self.node.lease.refresh(),
                    Some(request) = self.requests.recv() => self.switchover(&mut run, request).await,
                }
            } else if let Some(done) = self.act(action, &mut run).await {
                run.rules.complete(done, self.node.clock.now());
            }
        }
    }

    /// Logs when the quorum is lost or regained. This polls, because lease expiry wakes no task.
    fn log_quorum_change(&self, run: &mut DriverState) {
        let is_fenced = run.rules.active().is_some() && !self.node.is_active();
        if is_fenced && !run.is_fenced {
            warn!("lost quorum: lease expired, forwarding stopped");
        } else if run.is_fenced && !is_fenced && run.rules.active().is_some() {
            info!("quorum restored: forwarding resumed");
        }
        run.is_fenced = is_fenced;
    }

    /// Passes the current voters to the lease, and collects the state machine's inputs.
    fn observe(&self, metrics: &RoleMetrics, active: Option<Epoch>) -> Observation {
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let at = membership.log_id().map_or(0, |id| id.index());
        self.node.lease.set_voters(at, voters(membership));
        let (configured, latest) = self.node.read_group(|state| {
            let latest = state
                .ownership()
                .map_or(Epoch(0), |ownership| ownership.epoch);
            (state.current().is_some(), latest)
        });
        let leads = metrics.state == ServerState::Leader && metrics.vote.is_committed();
        // An ineligible ATM must not become active. If it is already active, it must keep leading
        // to complete the switchover.
        let may_lead = active.is_some() || self.is_serving_alone() || self.bar().is_none();
        let may_lead = may_lead && self.may_lead_beside_tie_breaker(active);
        Observation {
            leading: (leads && may_lead).then_some(metrics.vote.leader_id().term),
            disk_stalled: self.node.store.busy_for() > self.node.timing.disk_stall_timeout()
                && !self.node.is_alone(),
            configured,
            latest,
        }
    }

    /// Returns false if this ATM, which is `active` in an epoch or not, must leave the VIPs to a
    /// lease from the tie-breaker, or must claim them again (ADR-0031).
    fn may_lead_beside_tie_breaker(&self, active: Option<Epoch>) -> bool {
        let lease = &self.node.lease;
        self.lone_member().is_none()
            && match active {
                Some(epoch) => epoch > lease.used_epoch(),
                None => !self.node.is_alone() || lease.has_quorum(self.node.timing.lease),
            }
    }

    /// Returns the other member that serves alone, unless this ATM has a lease too.
    fn lone_member(&self) -> Option<NodeId> {
        let member = self.node.lease.lone_member(self.node.timing.lease);
        member.filter(|_| !self.node.is_active())
    }

    fn is_serving_alone(&self) -> bool {
        self.node.lease.lone_report().serving.is_some()
    }

    /// Merges the fork, once this ATM is `active` in an epoch of the group and can commit again.
    async fn rejoin_if_possible(&self, active: Option<Epoch>) {
        let node = &self.node;
        let held = node.lease.current().map(|lease| lease.epoch);
        if let Some(epoch) = active.filter(|_| node.is_alone() && held == active)
            && node.is_active()
            && node.lease.has_quorum(node.timing.lease)
            && self.test_commit().await
        {
            match node.rejoin(epoch).await {
                Ok(()) => info!(epoch = epoch.0, "quorum restored: no longer alone"),
                Err(error) => info!(%error, "not merged with the group yet; trying again"),
            }
        }
    }

    /// Returns why this ATM must not become active, for example because it is a witness.
    fn bar(&self) -> Option<String> {
        if planted::is(Bug::WitnessClaims) {
            return None;
        }
        let bar = self
            .node
            .read(|state| state.ineligibility(&self.node.local.name));
        bar.map(|bar| bar.to_string())
    }

    /// Runs one action to completion, and returns its result if the state machine expects one.
    async fn act(&self, action: Action, run: &mut DriverState) -> Option<ActionResult> {
        match action {
            Action::Idle => None,
            Action::Wait(until) => {
                let timeline = run.rules.timeline();
                if timeline.wait_until == until {
                    self.publish(timeline);
                }
                let left = until.saturating_since(self.node.clock.now());
                tokio::time::sleep(left.min(self.node.timing.heartbeat)).await;
                None
            }
            Action::Elected(term) => {
                run.rules.note_last_heard(self.node.lease.last_append());
                run.election = Election {
                    suspicion: self.node.why_elected.get(),
                    silence: self.node.lease.silence(),
                    held: run.election.held,
                };
                self.node.why_elected.set(String::new());
                info!(term, "elected");
                self.step_down_if_not_ready(term).await;
                // From here on, the appends of this ATM restart its successor's lease wait.
                self.node.lease.elected(term);
                None
            }
            Action::Deposed(epoch) => {
                let left_ms = millis(self.node.lease.left());
                info!(
                    epoch = epoch.0,
                    left_ms, "lost leadership; the lease will expire"
                );
                self.node.lease.deposed();
                self.node.why_elected.set(String::new());
                None
            }
            Action::ProposeConfig => {
                Some(ActionResult::Proposed(self.propose_first_config().await))
            }
            Action::Propose(control) => {
                let recorded = std::mem::take(&mut run.recorded);
                let result = self.propose_step(control, recorded).await;
                Some(ActionResult::Proposed(result))
            }
            Action::Barrier => Some(ActionResult::BarrierPassed(
                self.dataplane.barrier().await.is_ok(),
            )),
            Action::QueryLeaseWait { term, longest } => Some(ActionResult::LeaseWait(
                self.node.lease.wait_until(term, longest),
            )),
            Action::Begin {
                term,
                epoch,
                length,
            } => {
                let timeline = run.rules.timeline();
                self.publish(timeline);
                let (applied_ns, table_ns) = (timeline.begun.as_nanos(), timeline.table.as_nanos());
                let now_ns = timeline.claimed.as_nanos();
                trace!(target: "lease", epoch = epoch.0, applied_ns, table_ns, now_ns, "claimed");
                let why = self.why_elected(&run.election);
                info!(why, "reason for the election");
                self.node.why_elected.set(why);
                run.election.held = Some(epoch);
                self.node.lease.ownership_begun(term, epoch, length);
                info!(
                    epoch = epoch.0,
                    term,
                    since_elected_ms = millis(timeline.claimed.saturating_since(timeline.leader)),
                    waited_ms = millis(timeline.wait_until.saturating_since(timeline.table)),
                    "lease acquired"
                );
                None
            }
            Action::StopForwarding(why) => {
                match why {
                    StopReason::DiskStalled => warn!("disk stalled: releasing the lease"),
                    StopReason::Requested => info!("releasing the lease for a switchover"),
                }
                self.node.lease.ownership_ended();
                let engine = self.dataplane.engine();
                // An error means that the engine has stopped. It sends no packets then, and any
                // service may have orphans. With a node lease, it goes on forwarding.
                let recorded = if self.node.node_leases.is_relinquished() {
                    engine.relinquish().await
                } else {
                    engine.barrier().await.map(|()| Vec::new())
                };
                run.recorded = recorded.unwrap_or_default();
                Some(ActionResult::Stopped)
            }
            Action::FindSuccessor => {
                let group = self.group(self.node.timing.election_max);
                let begun = run.rules.switchover(None, &group, self.node.clock.now());
                if let Err(error) = begun {
                    run.log_stuck(&error);
                }
                None
            }
            Action::TestCommit => {
                let may_go_on = self.test_commit().await && !self.node.is_alone();
                Some(ActionResult::Committed(may_go_on))
            }
            Action::CatchUp(member, deadline) => {
                let caught_up = self.wait_for_log(member.0, deadline).await;
                if caught_up && !run.why.is_empty() {
                    let (to, why) = (self.node.name_of(member), std::mem::take(&mut run.why));
                    let text = format!("{} to {to}: {why}", self.node.local.name);
                    let kind = EventKind::Switchover;
                    self.node.record_event(kind, text);
                }
                Some(ActionResult::CaughtUp(caught_up))
            }
            Action::Transfer(member) => {
                info!(to = self.node.name_of(member), "switching over");
                let begun = self.node.raft.trigger().transfer_leader(member.0).await;
                Some(ActionResult::Transferred(
                    begun.map_err(|error| error.to_string()).map(|_| ()),
                ))
            }
            Action::AwaitSuccessor(epoch, deadline) => Some(ActionResult::Successor(
                self.later_ownership(epoch, deadline).await,
            )),
            Action::Respond(outcome) => {
                if run.rules.active().is_none() {
                    self.node.why_elected.set(String::new());
                }
                run.why.clear();
                match run.requester.take() {
                    // The requester may have disconnected.
                    Some(requester) => drop(requester.send(outcome)),
                    None => {
                        if let Err(error) = outcome {
                            run.log_stuck(&error);
                        }
                    }
                }
                None
            }
        }
    }

    /// Describes the cause of an election for operators. The epoch must have begun, because only
    /// then has this ATM applied the end of the previous one.
    fn why_elected(&self, election: &Election) -> String {
        let suspicion = election.suspicion.clone();
        match (self.node.state_machine.predecessor(), election.silence) {
            _ if self.is_serving_alone() => "it served alone, and has a quorum again".to_owned(),
            (None, _) => "the first of this group".to_owned(),
            (Some(before), _) if before.ended => format!("{} switched over", before.name),
            (Some(_), _) if !suspicion.is_empty() => suspicion,
            (Some(before), _) if election.held == Some(before.epoch) => {
                "it was active before, and lost quorum in between".to_owned()
            }
            (Some(before), Some(silence)) if silence < self.node.timing.detection => {
                format!(
                    "another ATM transferred leadership; {} was active",
                    before.name
                )
            }
            (Some(before), Some(silence)) => {
                format!(
                    "no leader was heard for {} ms; {} was active",
                    millis(silence),
                    before.name
                )
            }
            (Some(before), None) => {
                format!("all ATMs have been restarted; {} was active", before.name)
            }
        }
    }

    /// Transfers leadership if this ATM cannot serve clients, so that it does not claim VIPs that
    /// would be unreachable. If no other ATM takes over in time, this one claims them anyway.
    async fn step_down_if_not_ready(&self, term: u64) {
        if let Some(why) = self.node.local.readiness.fault()
            && !self.is_serving_alone()
            && let Some(to) = self.first_successor(true).await
        {
            self.transfer_leadership(term, to, &why).await;
        }
    }

    /// Transfers leadership away from a witness or a disabled ATM. Either can win an election,
    /// because its log may be the longest. Also transfers it to an ATM that serves alone.
    async fn step_down_if_barred(&self, run: &mut DriverState) {
        let term = {
            let metrics = run.metrics.borrow_watched();
            let leads = metrics.state == ServerState::Leader && metrics.vote.is_committed();
            leads.then_some(metrics.vote.leader_id().term)
        };
        let lone = self.lone_member();
        let why = lone.map(|_| "that ATM serves alone".to_owned());
        let (Some(term), Some(why)) = (term, why.or_else(|| self.bar())) else {
            return;
        };
        let now = self.node.clock.now();
        if run
            .stepped_down_at
            .is_none_or(|at| now.saturating_since(at) > TRANSFER_RETRY)
        {
            run.stepped_down_at = Some(now);
            self.node.why_elected.set(String::new());
            // An ATM with a fault may still serve some clients, and this one serves none.
            let to = match lone {
                Some(id) => self.caught_up_voter(id).await,
                None => match self.first_successor(true).await {
                    None => self.first_successor(false).await,
                    healthy @ Some(_) => healthy,
                },
            };
            if let Some(to) = to {
                self.transfer_leadership(term, to, &why).await;
            }
        }
    }

    /// Returns the member `id` once it has the whole log, if it votes and its disk works.
    async fn caught_up_voter(&self, id: NodeId) -> Option<SuccessorCandidate> {
        let votes = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let mut voters = metrics.membership_config.voter_ids();
            voters.any(|voter| voter == id.0)
        };
        let mut members = self.group(self.node.timing.election_max).into_iter();
        let member = members.find(|it| it.id == id && it.reachable && votes)?;
        let deadline = self.node.clock.now() + TRANSFER_TIMEOUT;
        self.wait_for_log(id.0, deadline).await.then_some(member)
    }

    /// Returns the first eligible voter that responds and has the whole log. It does not wait for
    /// the others, because one of them is usually the ATM whose failure caused the election.
    async fn first_successor(&self, must_be_healthy: bool) -> Option<SuccessorCandidate> {
        let deadline = self.node.clock.now() + TRANSFER_TIMEOUT;
        // An ATM that is being removed may not know it yet.
        let wanted = self.node.read(|state| peer_addrs(state, 0));
        let stays = |name: &str| wanted.is_empty() || wanted.iter().any(|atm| atm.name == name);
        let mut members = self.group(self.node.timing.election_max);
        members.retain(|it| it.id != self.node.id && it.ineligible.is_none() && stays(&it.name));
        let ask = |member: SuccessorCandidate| async move {
            let peer = self.node.peers.named(&member.name)?;
            let reply = peer
                .hello(&self.node.local, HelloPurpose::Query)
                .await
                .ok()?;
            let is_fit = reply.node == member.id.0 && (reply.fault.is_empty() || !must_be_healthy);
            (is_fit && self.wait_for_log(member.id.0, deadline).await).then_some(member)
        };
        let asked: FuturesUnordered<_> = members.into_iter().map(ask).collect();
        asked.filter_map(std::future::ready).next().await
    }

    async fn transfer_leadership(&self, term: u64, member: SuccessorCandidate, why: &str) {
        let to = member.name;
        info!(
            to,
            why, "transferring leadership to an ATM that can serve clients"
        );
        let deadline = self.node.clock.now() + TRANSFER_TIMEOUT;
        if let Err(error) = self.node.raft.trigger().transfer_leader(member.id.0).await {
            warn!(%error, to, "leadership transfer failed");
            return;
        }
        let mut metrics = self.node.raft.metrics();
        let deposed = async {
            loop {
                {
                    let now = metrics.borrow_watched();
                    if now.state != ServerState::Leader || now.current_term != term {
                        return;
                    }
                }
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let left = deadline.saturating_since(self.node.clock.now());
        if tokio::time::timeout(left, deposed).await.is_err() {
            warn!(to, "leadership transfer timed out");
        }
    }

    /// Starts a switchover. The successor must have responded after the request was made, because
    /// an earlier response may come from an ATM that has since died.
    async fn switchover(&self, run: &mut DriverState, request: SwitchoverRequest) {
        if self.node.is_alone() && self.node.is_active() {
            // The requester may have disconnected.
            drop(request.respond_to.send(Err(SwitchoverError::NoSuccessor)));
            return;
        }
        let asked = tokio::time::Instant::now();
        let responses = async {
            let is_missing =
                |member: &SuccessorCandidate| member.id != self.node.id && !member.reachable;
            while self.group(asked.elapsed()).iter().any(is_missing) {
                tokio::time::sleep(self.node.timing.heartbeat / 4).await;
            }
        };
        // Proceed without the ATMs that have not responded in time.
        let _ = tokio::time::timeout(self.node.timing.detection, responses).await;
        let group = self.group(asked.elapsed());
        let begun = run
            .rules
            .switchover(request.to, &group, self.node.clock.now());
        match begun {
            Ok(()) => (run.requester, run.why) = (Some(request.respond_to), request.why),
            // The requester may have disconnected.
            Err(error) => drop(request.respond_to.send(Err(error))),
        }
    }

    /// Returns true if a blank entry is committed in time. It is appended only when all earlier
    /// entries are committed, so that repeated attempts do not fill the log.
    async fn test_commit(&self) -> bool {
        if !self.wait_for_commit().await {
            return false;
        }
        let written = tokio::time::timeout(PROPOSAL_TIMEOUT, self.node.raft.write_blank()).await;
        matches!(written, Ok(Ok(_)))
    }

    /// Returns true if all entries that are in the log now are committed in time.
    async fn wait_for_commit(&self) -> bool {
        let raft = &self.node.raft;
        let last = raft.metrics().borrow_watched().last_log_index;
        let earlier = raft.wait(Some(PROPOSAL_TIMEOUT));
        earlier.applied_index_at_least(last, "commit").await.is_ok()
    }

    async fn propose_first_config(&self) -> Result<Response, String> {
        let first = self.file.clone();
        let at_ms = self.node.unix_ms();
        let first = first.proposal(Some(ConfigNumber(0)), &self.node.local.name, at_ms);
        let command = Command::Control(first);
        let result = self.propose(&command).await;
        match &result {
            Ok(Response::Applied(number)) => {
                info!(version = number.0, "first configuration committed");
            }
            Ok(other) => warn!(?other, "first configuration refused"),
            Err(error) => debug!(error, "first configuration not committed, trying again"),
        }
        result
    }

    /// Proposes the start or the end of an epoch. The end lists the services in `complete` as
    /// recorded.
    async fn propose_step(
        &self,
        mut control: Control,
        complete: Vec<VirtualServiceId>,
    ) -> Result<Response, String> {
        if let Control::BeginEpoch { above, .. } = &mut control {
            // The acknowledgements of this term's first entry say what the voters have done alone.
            let may_claim = self.node.tie_breaker().is_none() || self.wait_for_commit().await;
            if !may_claim || self.lone_member().is_some() {
                return Err("the other ATMs are silent, or one serves alone".to_owned());
            }
            *above = self.node.lease.used_epoch();
        } else if let Control::EndEpoch { epoch, recorded } = &mut control {
            // The engine's list holds neither for a fork's IDs nor after another lease.
            if !self.node.is_alone() && self.node.lease.current().is_none() {
                *recorded = complete;
            }
            // The state may have been forked during the switchover. The successor needs its
            // connections.
            let merged = self.node.rejoin(*epoch).await;
            merged.map_err(|error| error.to_string())?;
        }
        let result = self.propose(&Command::Control(control)).await;
        match &result {
            Ok(Response::EpochBegun { .. } | Response::EpochEnded) => {}
            Ok(other) => warn!(?other, "ownership refused"),
            Err(error) => debug!(error, "ownership not committed"),
        }
        result
    }

    async fn propose(&self, command: &Command) -> Result<Response, String> {
        let outcome = self.node.propose_to_group(command, PROPOSAL_TIMEOUT).await;
        outcome
            .map(|(response, _)| response)
            .map_err(|error| error.to_string())
    }

    /// Lists the members, and marks those that acknowledged a heartbeat sent in the last `within`.
    fn group(&self, within: Duration) -> Vec<SuccessorCandidate> {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = |id: &u64| {
            let replication = metrics.replication.as_ref()?;
            replication
                .get(id)
                .copied()
                .flatten()
                .map(|log_id| log_id.index())
        };
        let has_contact = |id: &u64| {
            let acknowledged = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeats| heartbeats.get(id).copied().flatten());
            acknowledged.is_some_and(|at| at.elapsed() < within)
                && self.node.lease.has_synced_ack(NodeId(*id), within)
        };
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let bar = |id: &u64, name: &str| {
            let bar = self.node.read(|state| state.ineligibility(name));
            let learns = (!voters.contains(id)).then(|| "it does not vote yet".to_owned());
            let stops = self.node.local.stops.contains(NodeId(*id));
            let stops = stops.then(|| "its atmd is shutting down".to_owned());
            bar.map(|bar| bar.to_string()).or(learns).or(stops)
        };
        metrics
            .membership_config
            .nodes()
            .map(|(id, atm)| SuccessorCandidate {
                id: NodeId(*id),
                name: atm.name.clone(),
                reachable: has_contact(id),
                matched: matched(id),
                ineligible: bar(id, &atm.name),
            })
            .collect()
    }

    /// Waits until a member has replicated the log, and returns false at the deadline. The log
    /// keeps growing while this ATM forwards traffic, so only the entries that exist now are
    /// awaited.
    async fn wait_for_log(&self, member: u64, deadline: Instant) -> bool {
        let mut metrics = self.node.raft.metrics();
        let enough = self
            .node
            .lease
            .current()
            .and(metrics.borrow_watched().last_log_index);
        let caught_up = async {
            loop {
                {
                    let now = metrics.borrow_watched();
                    let matched = now
                        .replication
                        .as_ref()
                        .and_then(|replication| replication.get(&member).copied().flatten());
                    if matched.map(|id| id.index()) >= enough.or(now.last_log_index) {
                        return true;
                    }
                }
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
        };
        let left = deadline.saturating_since(self.node.clock.now());
        tokio::time::timeout(left, caught_up).await.unwrap_or(false)
    }

    /// Waits for an ATM to own the VIPs in an epoch later than `epoch`. Returns `None` at the
    /// deadline.
    async fn later_ownership(&self, epoch: Epoch, deadline: Instant) -> Option<(Epoch, String)> {
        let mut state_watches = self.node.state_machine.watch();
        let taken = state_watches.wait_for(|state_watch| {
            state_watch
                .ownership
                .as_ref()
                .is_some_and(|ownership| ownership.epoch > epoch)
        });
        let left = deadline.saturating_since(self.node.clock.now());
        let state_watch = tokio::time::timeout(left, taken).await.ok()?.ok()?;
        let ownership = state_watch.ownership.as_ref()?;
        Some((ownership.epoch, ownership.name.clone()))
    }

    fn publish(&self, timeline: Timeline) {
        *self.timeline.lock() = timeline;
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
