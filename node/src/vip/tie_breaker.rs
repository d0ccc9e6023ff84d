//! Drives the lease by tie-breaker ([`model::tie_breaker`], ADR-0031): sends its requests, passes
//! on what the engine hears, and forks the state.
//!
//! Invariant: the loop that renews the lease waits for no disk, no firewall and no other ATM.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conf::TieBreaker;
use dataplane_core::{Heard, Hop};
use model::Instant;
use model::command::{Command, Control, Response};
use model::failover::Timeline;
use model::ids::{Epoch, NodeId};
use model::state::State;
use model::tie_breaker::{
    BEACON_VALIDITY, Change, Hearing, Observation, Role, Step, Task, TieBreakerRules, next_epoch,
};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, trace, warn};

use crate::cluster::peer::identity;
use crate::cluster::peer_table::QUERY_INTERVAL;
use crate::cluster::{Node, TieBreakerStatus};
use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::{Dataplane, ServerRoute};
use crate::host::{self, Host};

/// The interval at which the tie-breaker's address and the members are looked up.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

/// The state is forked if no entry has been applied for this long, although some are waiting. That
/// happens if either disk of a pair hangs.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after the unheard members could not be saved.
const SAVE_RETRY: Duration = Duration::from_secs(10);

/// The task that lets this ATM serve without a quorum.
#[derive(Clone)]
pub(crate) struct TieBreakerDriver {
    pub(crate) node: Arc<Node>,
    pub(crate) dataplane: Arc<Dataplane>,
    pub(crate) host: Arc<dyn Host>,
    /// The last version in force before the start. The state may be older until it has caught up.
    pub(crate) file: Arc<ClusterFile>,
    pub(crate) data_dir: PathBuf,
    /// The timestamps of the latest failover, which the API reads.
    pub(crate) timeline: Arc<Mutex<Timeline>>,
}

/// The conditions that change slowly, or take a while to look up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Survey {
    is_configured: bool,
    hop: Option<Hop>,
    has_peer: bool,
    has_link: bool,
    /// True if a router separates this ATM from another, which then cannot hear its beacons.
    is_apart: bool,
    /// True if this ATM would not hear another that serves (rule 12).
    is_deaf: bool,
    is_stalled: bool,
}

/// The ATMs whose beacons count. Beacons are not authenticated, and can delay a failover.
enum Senders {
    /// With a tie-breaker, any ATM may serve alone, even one that joined while this one was away.
    All,
    /// Without one, only members that have no vote: they may still have an older configuration.
    Learners(Vec<NodeId>),
}

impl Senders {
    fn learners(members: impl Iterator<Item = u64>, voters: &[u64]) -> Self {
        let learners = members.filter(|id| !voters.contains(id));
        Self::Learners(learners.map(NodeId).collect())
    }

    fn contains(&self, id: NodeId) -> bool {
        match self {
            Self::All => true,
            Self::Learners(learners) => learners.contains(&id),
        }
    }
}

impl TieBreakerDriver {
    /// Runs until shutdown. A witness has no packet port, and never serves.
    pub(crate) async fn run(self) {
        if self.node.is_portless {
            return;
        }
        let mut hearing = Hearing::new(identity::unheard(&self.data_dir));
        let (verdicts, to_save) = watch::channel(hearing.unheard().clone());
        let first = self.survey(Survey::default(), &mut hearing).await;
        let (sender, surveys) = watch::channel(first);
        tokio::select! {
            () = self.node.stop.cancelled() => {}
            () = self.keep_surveying(sender, hearing, verdicts) => {}
            () = self.keep_saving(to_save) => {}
            () = self.drive(surveys) => {}
        }
    }

    async fn drive(&self, mut surveys: watch::Receiver<Survey>) {
        let (node, engine) = (&self.node, self.dataplane.engine());
        let timing = node.timing;
        let mut rules =
            TieBreakerRules::new(node.id, timing.heartbeat, timing.lease, node.clock.now());
        let (mut news, mut known) = (engine.heard(), Heard::default());
        let (mut tasks, mut takeover) = (JoinSet::new(), Timeline::default());
        loop {
            let survey = *surveys.borrow_and_update();
            let heard = news.borrow_and_update().clone();
            let seen = self.observe(survey, !tasks.is_empty());
            let senders = self.senders(survey);
            let step = self.step(&mut rules, seen, &senders, &heard, &known);
            known = heard;
            if let Some((hop, request)) = survey.hop.zip(step.request)
                && engine.ask_tie_breaker(hop, request).await.is_err()
            {
                return;
            }
            if let Some(task) = step.task {
                tasks.spawn(self.clone().perform(task));
            }
            if let Some(change) = step.change {
                self.report(change, takeover);
            }
            self.publish(survey, &rules, &known);
            let left = step.wake.saturating_since(node.clock.now());
            let is_idle = !survey.is_configured && !node.is_alone();
            tokio::select! {
                biased;
                Some(Ok((task, prepared))) = tasks.join_next() => if task == Task::Prepare {
                    rules.prepared(prepared.map(|it| it.epoch), node.clock.now());
                    takeover = prepared.unwrap_or_default();
                },
                changed = news.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(left), if !is_idle => {}
                _ = surveys.changed(), if is_idle => {}
            }
        }
    }

    fn senders(&self, survey: Survey) -> Senders {
        if survey.is_configured || self.node.is_alone() {
            return Senders::All;
        }
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let members = membership.nodes().map(|(id, _)| *id);
        Senders::learners(members, &membership.voter_ids().collect::<Vec<_>>())
    }

    /// Passes on the frames that are in `heard` but not in `known`, and takes a step.
    fn step(
        &self,
        rules: &mut TieBreakerRules,
        seen: Observation,
        senders: &Senders,
        heard: &Heard,
        known: &Heard,
    ) -> Step {
        self.node.lease.update(|lease, now| {
            for (id, latest) in &heard.beacons {
                if known.beacons.get(id) != Some(latest) && senders.contains(*id) {
                    rules.beacon_received(lease, latest.0, now);
                }
            }
            if heard.claim != known.claim {
                rules.vip_claimed();
            }
            if let Some(arrived) = heard.reply.filter(|_| heard.reply != known.reply) {
                rules.reply_received(lease, arrived, now);
            }
            rules.step(lease, seen, now)
        })
    }

    fn observe(&self, survey: Survey, is_busy: bool) -> Observation {
        let node = &self.node;
        let (is_barred, longest_lease) = node.read(|state| {
            let last = state.ownership();
            let longest = last.map(|last| last.lease.max(last.longest_older_lease));
            let is_barred = state.ineligibility(&node.local.name).is_some();
            (is_barred, longest.unwrap_or_default())
        });
        Observation {
            tie_breaker: survey.hop.map(|hop| hop.address),
            has_peer: survey.has_peer,
            is_deaf: survey.is_deaf,
            can_be_outvoted: self.members().len() > 2,
            has_link: survey.has_link,
            // After a start, only the fork shows whether this ATM is still disabled.
            is_eligible: !(node.local.stops.is_own() || (is_barred && node.has_caught_up())),
            has_fault: node.local.readiness.fault().is_some(),
            is_forked: node.is_alone(),
            is_stalled: survey.is_stalled && !self.is_log_applied(),
            is_busy,
            longest_lease,
        }
    }

    /// Returns the node IDs of all members, sorted.
    fn members(&self) -> Vec<u64> {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.nodes();
        members.map(|(id, _)| *id).collect()
    }

    fn is_log_applied(&self) -> bool {
        let (applied, last) = self.log_positions();
        applied >= last
    }

    /// Returns the indexes of the last applied entry and of the last entry.
    fn log_positions(&self) -> (Option<u64>, Option<u64>) {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.map(|id| id.index());
        (applied, metrics.last_log_index)
    }

    async fn keep_surveying(
        &self,
        surveys: watch::Sender<Survey>,
        mut hearing: Hearing,
        verdicts: watch::Sender<BTreeSet<NodeId>>,
    ) {
        let mut round_at = self.node.clock.now();
        let mut progress = (None, self.node.clock.now());
        loop {
            tokio::time::sleep(SURVEY_INTERVAL).await;
            let before = *surveys.borrow();
            if self.node.clock.now() >= round_at {
                round_at = self.node.clock.now() + QUERY_INTERVAL;
                let answers = self.node.tie_breaker().is_some_and(|it| it.answers);
                let peers = self.node.local.peer_table.statuses().into_iter();
                let senders = peers.filter(|it| answers && it.hears_tie_breaker);
                let senders = senders.map(|it| NodeId(it.node));
                hearing.record_round(senders.filter(|id| *id != self.node.id));
            }
            let mut survey = self.survey(before, &mut hearing).await;
            if *verdicts.borrow() != *hearing.unheard() {
                verdicts.send_replace(hearing.unheard().clone());
            }
            let ((applied, last), now) = (self.log_positions(), self.node.clock.now());
            if applied >= last || applied != progress.0 {
                progress = (applied, now);
            }
            survey.is_stalled = now >= progress.1 + STALL_TIMEOUT;
            if survey != before {
                surveys.send_replace(survey);
            }
            if self.node.local.is_registered() {
                for server in self.node.state_machine.take_unmerged() {
                    warn!(server, "an admin state that was set while alone is lost");
                }
            }
        }
    }

    /// Saves the unheard members, because both ATMs may restart while they cannot reach each other.
    async fn keep_saving(&self, mut verdicts: watch::Receiver<BTreeSet<NodeId>>) {
        while verdicts.changed().await.is_ok() {
            let (directory, members) =
                (self.data_dir.clone(), verdicts.borrow_and_update().clone());
            let save = move || identity::save_unheard(&directory, &members);
            if let Err(error) = host::blocking(&*self.host, save).await.flatten() {
                warn!(%error, "cannot save which ATMs are not heard");
                tokio::time::sleep(SAVE_RETRY).await;
                verdicts.mark_changed();
            }
        }
    }

    /// Adds the latest beacons to `hearing`. Returns true if any has arrived since the start.
    fn listen(&self, hearing: &mut Hearing) -> bool {
        let (node, members) = (&self.node, self.members());
        let (heard, now) = (self.dataplane.engine().heard(), node.clock.now());
        let beacons = &heard.borrow().beacons;
        hearing.clear(|id| {
            // Just after the start, Raft has not published its members yet.
            let has_left = !members.is_empty() && !members.contains(&id.0);
            has_left
                || beacons
                    .get(&id)
                    .is_some_and(|(_, at)| now < *at + BEACON_VALIDITY)
        });
        beacons.keys().any(|id| *id != node.id)
    }

    async fn survey(&self, before: Survey, hearing: &mut Hearing) -> Survey {
        let node = &self.node;
        let is_current = node.has_caught_up();
        let read = |state: &State| {
            let current = state.current().filter(|_| is_current)?;
            Some((
                current.config.atm_pool.tie_breaker,
                current.config.uses_bgp(),
            ))
        };
        // A fork never learns that the group has turned the tie-breaker off. Such a group sends no
        // beacons, so nothing else would stop this ATM.
        let configured = if node.local.is_registered() {
            node.read_group(read)
        } else {
            node.read(read)
        };
        let file = &self.file.config;
        let (configured, uses_bgp) =
            configured.unwrap_or_else(|| (file.atm_pool.tie_breaker, file.uses_bgp()));
        let candidates = match configured {
            TieBreaker::None => return Survey::default(),
            TieBreaker::Address(address) => vec![address],
            TieBreaker::Gateway => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        };
        let mut hop = None;
        for candidate in candidates {
            hop = hop.or(self.dataplane.independent_neighbour(candidate).await);
        }
        // The kernel removes the routes of an interface that goes down.
        let last = before.hop.filter(|last| match configured {
            TieBreaker::Address(address) => address == last.address,
            TieBreaker::Gateway | TieBreaker::None => true,
        });
        let last = match last.filter(|_| hop.is_none()) {
            Some(last) if self.dataplane.is_independent(last.address).await => Some(last),
            Some(_) | None => None,
        };
        let has_link = self.dataplane.without_link().await.is_empty();
        // Without BGP, the ATMs may share an Ethernet across subnets, so a beacon refutes the
        // routes. An ATM that has not caught up may not know the addresses of the others'
        // interfaces.
        let has_heard = self.listen(hearing);
        let goes_by_routes = uses_bgp || (node.local.is_registered() && !has_heard);
        // Without a link, no route is known.
        let is_apart = goes_by_routes
            && if has_link {
                self.is_apart().await
            } else {
                before.is_apart
            };
        Survey {
            is_configured: true,
            is_apart,
            is_deaf: is_apart || !hearing.unheard().is_empty(),
            hop: hop.or(last).filter(|_| !(is_apart && uses_bgp)),
            has_peer: !is_current || self.has_peer(),
            has_link,
            is_stalled: false,
        }
    }

    /// Returns true if another ATM that may serve has no address on a network of this one.
    async fn is_apart(&self) -> bool {
        let is_current = self.node.has_caught_up();
        let others: Vec<Vec<IpAddr>> = self.node.read(|state| {
            let current = state.current().filter(|_| is_current);
            let config = current.map_or(&self.file.config, |current| &current.config);
            let atms = config.atm_pool.atms.iter().filter(|atm| !atm.witness);
            let atms = atms.map(|atm| (atm, atm.host.to_string()));
            let others = atms.filter(|(_, name)| *name != self.node.local.name);
            let addresses = others.map(|(atm, name)| {
                let configured = match current {
                    Some(current) => current.address(&atm.host),
                    None => self.file.address(&atm.host),
                };
                let members = state.members().values().filter(|it| it.name == name);
                let ifaces = members.flat_map(|member| &member.ifaces);
                let reported = ifaces.flat_map(|iface| iface.addresses.iter().copied());
                reported.chain(configured).collect()
            });
            addresses.collect()
        });
        for addresses in others {
            let mut is_near = false;
            for address in addresses {
                is_near |= self.dataplane.route_to(address).await == ServerRoute::Via(address);
            }
            if !is_near {
                return true;
            }
        }
        false
    }

    /// Returns true if another member has run with this group, and is no witness.
    fn has_peer(&self) -> bool {
        self.node.read(|state| {
            let atms = state.current().map(|current| &current.config.atm_pool.atms);
            let atms = atms.into_iter().flatten().filter(|atm| !atm.witness);
            let names: Vec<String> = atms.map(|atm| atm.host.to_string()).collect();
            let mut members = state.members().iter();
            members.any(|(id, member)| *id != self.node.id && names.contains(&member.name))
        })
    }

    /// Runs a task. Returns it, with the timeline so far if it has prepared a takeover.
    async fn perform(self, task: Task) -> (Task, Option<Timeline>) {
        let outcome = match task {
            Task::Prepare => self.prepare().await,
            Task::Fork => {
                warn!("no quorum: serving alone while the tie-breaker answers");
                let forked = self.node.fork_state().await;
                forked.map(|()| None).map_err(|error| error.to_string())
            }
            Task::Discard => {
                info!("another ATM serves: dropping the changes that were made while alone");
                self.node.discard_fork().await;
                Ok(None)
            }
        };
        if let Err(error) = &outcome {
            warn!(error, "cannot serve alone");
            tokio::time::sleep(self.node.timing.lease).await;
        }
        (task, outcome.ok().flatten())
    }

    /// Gets ready for a takeover. Returns `None` if this ATM must not take over.
    async fn prepare(&self) -> Result<Option<Timeline>, String> {
        let (node, decided) = (&self.node, self.node.clock.now());
        node.fork_state().await.map_err(|error| error.to_string())?;
        let name = node.local.name.clone();
        let found = node.read(|state| {
            let mut atms = state.current()?.config.atm_pool.atms.iter();
            let is_listed = atms.any(|atm| atm.host.to_string() == name);
            let last = state
                .ownership()
                .map(|last| (state.last_epoch(), last.term));
            (is_listed && state.ineligibility(&name).is_none()).then(|| last.unwrap_or_default())
        });
        let Some((latest, term)) = found else {
            return Ok(None);
        };
        let members = self.members();
        let Some(position) = members.iter().position(|id| *id == node.id.0) else {
            return Ok(None);
        };
        let used = latest.max(node.lease.used_epoch());
        let epoch = next_epoch(used, position as u64, members.len() as u64);
        let directory = self.data_dir.clone();
        let save = move || identity::save_lone_epoch(&directory, epoch);
        let saved = host::blocking(&*self.host, save).await.flatten();
        saved.map_err(|error| format!("cannot save the epoch: {error}"))?;
        node.lease.update(|lease, _| lease.epoch_saved(epoch));
        let begin = Command::Control(Control::BeginEpoch {
            node: node.id,
            name,
            term,
            lease: node.timing.lease,
            above: Epoch(epoch.0 - 1),
        });
        // The fork is gone if the group has returned meanwhile.
        let Some((Response::EpochBegun { epoch: begun, .. }, index)) =
            node.state_machine.apply_to_fork(begin).await
        else {
            return Ok(None);
        };
        let applied = node.clock.now();
        let barrier = self.dataplane.barrier().await;
        barrier.map_err(|gone| gone.to_string())?;
        let (atm, table) = (node.local.name.as_str(), node.clock.now());
        let (applied_ns, now_ns) = (applied.as_nanos(), table.as_nanos());
        trace!(target: "lease", epoch = begun.0, atm, index, now_ns = applied_ns, "begun");
        trace!(target: "lease", epoch = begun.0, applied_ns, table_ns = now_ns, now_ns, "claimed");
        Ok(Some(Timeline {
            epoch: begun,
            last_heard: node.lease.last_append().unwrap_or_default(),
            leader: decided,
            begun: applied,
            table,
            wait_until: decided,
            claimed: table,
        }))
    }

    /// Tells operators about a change. `takeover` is the timeline of the last preparation.
    fn report(&self, change: Change, takeover: Timeline) {
        match change {
            Change::TookOver(epoch) => {
                let claimed = self.node.clock.now();
                *self.timeline.lock() = Timeline {
                    claimed,
                    ..takeover
                };
                let why = "no other ATM was heard, and the tie-breaker answers";
                self.node.why_elected.set(why.to_owned());
                warn!(epoch = epoch.0, "no other ATM is heard: took over alone");
            }
            Change::Lapsed => {
                warn!("no quorum and no reply from the tie-breaker: forwarding stopped")
            }
            Change::Yielded(to, why) => {
                warn!(to = self.node.name_of(to), %why, "yielding to another ATM");
            }
        }
    }

    fn publish(&self, survey: Survey, rules: &TieBreakerRules, heard: &Heard) {
        let now = self.node.clock.now();
        let is_recent = |at: Instant| now < at + BEACON_VALIDITY;
        let mut beacons = heard.beacons.values().filter(|(_, at)| is_recent(*at));
        let active = beacons.find(|(beacon, _)| matches!(beacon.role, Role::Serves | Role::Leads));
        let status = survey.is_configured.then(|| TieBreakerStatus {
            address: survey.hop.map(|hop| hop.address),
            answers: rules.answers(),
            heard_active: active.map(|(beacon, _)| beacon.node),
        });
        *self.node.local.tie_breaker.lock() = status;
        let deaf = survey.is_deaf.then(|| {
            let name = &self.node.local.name;
            let why = if survey.is_apart {
                "the ATMs share no Ethernet"
            } else {
                "the broadcasts of another ATM do not arrive"
            };
            format!(
                "{why}, so {name} does not take over without a majority: add a witness, or let ARP \
                 broadcasts pass between the ATMs"
            )
        });
        self.node.local.note("beacons", deaf);
        // An older claim is that of the ATM that this one replaces.
        let is_current = |at: Instant| now < at + self.node.timing.lease;
        let claim = heard.claim;
        let claim = claim.filter(|(.., at)| rules.is_probing() && is_current(*at));
        let notice = claim.map(|(vip, mac, _)| {
            format!(
                "{} does not take over, because the host at {mac} answers for {vip}: take the \
                 address away from that host",
                self.node.local.name
            )
        });
        self.node.local.note("takeover", notice);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_tie_breaker_only_the_beacons_of_learners_count() {
        let counted = |senders: Senders| [1, 3, 9].map(|id| senders.contains(NodeId(id)));
        assert_eq!(counted(Senders::learners(1..=3, &[1, 2, 3])), [false; 3]);
        assert_eq!(
            counted(Senders::learners(1..=3, &[1, 2])),
            [false, true, false]
        );
        assert_eq!(counted(Senders::All), [true; 3]);
    }
}
