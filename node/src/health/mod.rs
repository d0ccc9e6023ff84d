//! Health checking. Every ATM checks every server and service, and reports to the active ATM, which
//! decides by majority (see `model::health`).
//!
//! One task coordinates, and each check target and running script has a task of its own. The checks
//! also have their own thread. The active ATM proposes every majority result that differs from the
//! replicated state. Verdicts are replicated, as are the script runs that they trigger.

mod check;
mod connections;
mod disk;
mod error;
pub(crate) mod evidence;
mod local_failures;
pub(crate) mod passive;
mod ping;
mod prober;
mod reports;
mod scripts;
pub(crate) mod self_check;
mod silence;
mod throttle;
pub(crate) mod tracked;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use conf::ATMS_MAX;
use error::Reason;
use evidence::Evidence;
use futures_util::future::{BoxFuture, OptionFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use model::command::{Command, Control, Response};
use model::health::judge::{
    CheckReport, DownReason, Judge, Majority, REPORT_INTERVAL, SILENCE_MAX,
};
use model::health::role_votes::RoleVotes;
use model::health::{
    AdminState, CheckPlan, CheckTarget, EventKind, HealthVerdict, OverrideKey, ScriptStep,
};
use model::ids::{ConfigNumber, Epoch, NodeId, ServerId};
use model::state::Ineligibility;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use prober::Prober;
use proto::peer::v1;
use reports::{PeerReport, from_wire};
use scripts::{ActivePeriod, Scripts, Statuses};
use throttle::Throttle;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tracing::{debug, info};

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::replies::{Source, only_to_others};
use crate::forwarding::dataplane::Dataplane;
use crate::real_server::plans::Servers;
use crate::timing::poll_interval;

/// The capacity of the queue of incoming reports: two from each ATM.
pub(crate) const REPORTS_MAX: usize = 2 * ATMS_MAX;

/// The timeout for sending a health report. Abandoning one is safe, because every report contains
/// all results.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout for committing a proposal. A proposal that times out is retried if still needed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before repeating a refused proposal. It avoids a busy loop without delaying verdicts
/// much.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of proposals in flight.
const PROPOSALS_MAX: usize = 64;

/// The maximum number of new verdicts per log entry, which limits it to about 100 kB.
const VERDICTS_MAX: usize = 256;

/// A shared handle through which the API reads health details that are not replicated.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthView(Arc<Mutex<HealthDetails>>);

/// Health details that the active ATM derives from the reports but does not replicate.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthDetails {
    suspected: BTreeSet<NodeId>,
    /// The latest majority result for each target that is down, and the Unix time in milliseconds
    /// when the failure reason last changed (0 if it never did). The replicated state keeps only
    /// the initial reason.
    pub(crate) reasons: BTreeMap<CheckTarget, (Majority, u64)>,
    /// Targets for which no ATM has a result.
    pub(crate) unchecked: BTreeSet<CheckTarget>,
    /// The duration of this ATM's latest check of each target, and the number that have failed.
    pub(crate) checks: BTreeMap<CheckTarget, (Duration, u64)>,
}

impl HealthView {
    /// Returns the ATMs that report every target as down while other ATMs do not. The set is empty
    /// on a backup ATM.
    pub(crate) fn suspected(&self) -> BTreeSet<NodeId> {
        self.lock().suspected.clone()
    }

    pub(crate) fn details(&self) -> HealthDetails {
        self.lock().clone()
    }

    fn note_check(&self, result: &prober::CheckResult) {
        let checks = &mut self.lock().checks;
        let (took, failed) = checks.entry(result.target.clone()).or_default();
        *took = result.took;
        *failed += u64::from(result.outcome.is_err());
    }

    /// Records the failure reason of each target that is down. The timestamp is updated when the
    /// reason changes, but not when only the vote count does.
    fn note_reasons(&self, verdicts: &BTreeMap<CheckTarget, Majority>, at_ms: u64) {
        let reasons = &mut self.lock().reasons;
        let down = verdicts.iter().filter(|(_, latest)| latest.down.is_some());
        let down = down.map(|(target, latest)| {
            let changed_ms = match reasons.get(target) {
                Some((known, changed_ms)) if known.down == latest.down => *changed_ms,
                Some(_) => at_ms,
                None => 0,
            };
            (target.clone(), (latest.clone(), changed_ms))
        });
        *reasons = down.collect();
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HealthDetails> {
        self.0.lock()
    }
}

/// Identifies a proposal, so that the same one is never in flight twice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProposalKey {
    Verdicts,
    Role(ServerId, String),
    Run(u64),
    ActivePeriod(Epoch),
    Blocks,
    Deadline(OverrideKey),
}

/// A proposal in flight. The response is `None` if it was not committed.
type Proposal = BoxFuture<'static, (ProposalKey, Command, Option<Response>)>;

struct HealthTask {
    node: Arc<Node>,
    servers: Arc<Servers>,
    view: HealthView,
    evidence: Evidence,
    prober: Prober,
    scripts: Scripts,
    /// Every check target, with the time for which a result stays fresh.
    fresh_for: BTreeMap<CheckTarget, Duration>,
    /// The targets that await a verdict, and that this ATM has begun to check for it.
    pending: BTreeSet<CheckTarget>,
    /// The time of the next deadline of a drain, on the active ATM.
    next_deadline: Option<tokio::time::Instant>,
    /// True while this ATM's results differ from the verdicts.
    differs: bool,
    /// The targets that the dataplane avoids while it bypasses the log.
    bypass: Option<BTreeSet<CheckTarget>>,
    /// The targets that the active ATM has last doubted, and the time until which that counts.
    doubted: (BTreeSet<CheckTarget>, tokio::time::Instant),
    /// The generation of the configuration that the checks follow.
    generation: Option<u64>,
    /// The inputs of the checks, and the generation in which they last changed.
    plan: Option<(CheckPlan, u64)>,
    /// The addresses of the ATMs' interfaces when the checks were last planned.
    members: BTreeSet<std::net::IpAddr>,
    /// The version of the operator's file, and the first generation in which it was seen.
    version: Option<(ConfigNumber, u64)>,
    /// The sequence number of the latest cluster event. Used to detect changes to the script runs,
    /// since each change adds an event.
    events: u64,
    /// True if the script runs need to be examined again.
    scripts_are_due: bool,
    /// The active period and the judge that tallies health reports. `Some` only while this ATM
    /// holds the lease.
    judging: Option<(ActivePeriod, Judge)>,
    /// The roles that the ATMs report while this one is active.
    role_votes: RoleVotes,
    announced: Option<Epoch>,
    proposals: FuturesUnordered<Proposal>,
    proposed: BTreeSet<ProposalKey>,
    /// The report that is being sent to the leader.
    reporting: Option<BoxFuture<'static, ()>>,
    report: Throttle,
    /// Throttles the recomputation of verdicts, which is requested after each report, finished
    /// proposal and timer tick.
    judgement: Throttle,
}

/// Runs the health checks until shutdown. `arrived` carries the reports of the other ATMs.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    servers: Arc<Servers>,
    view: HealthView,
    evidence: Evidence,
    mut arrived: mpsc::Receiver<v1::ReportHealthRequest>,
    check_thread: Handle,
) {
    let (mut state_watches, mut serving) = (node.state_machine.watch(), node.serving.subscribe());
    let now = tokio::time::Instant::now();
    let mut task = HealthTask {
        prober: Prober::new(&node, Arc::clone(&dataplane), check_thread),
        scripts: Scripts::default(),
        fresh_for: BTreeMap::new(),
        pending: BTreeSet::new(),
        next_deadline: None,
        differs: false,
        bypass: None,
        doubted: (BTreeSet::new(), now),
        generation: None,
        plan: None,
        members: BTreeSet::new(),
        version: None,
        events: 0,
        scripts_are_due: false,
        judging: None,
        role_votes: RoleVotes::new(node.clock.now()),
        announced: None,
        proposals: FuturesUnordered::new(),
        proposed: BTreeSet::new(),
        reporting: None,
        report: Throttle::new(now),
        judgement: Throttle::new(now),
        node: Arc::clone(&node),
        servers,
        view,
        evidence: evidence.clone(),
    };
    let mut tick = poll_interval(&*node.clock, REPORT_INTERVAL);
    let mut compare = poll_interval(&*node.clock, local_failures::COMPARE_INTERVAL);
    loop {
        let (generation, events) = {
            let state_watch = state_watches.borrow_and_update();
            (state_watch.generation, state_watch.events)
        };
        if task.events != events {
            task.events = events;
            task.scripts_are_due = true;
        }
        // Ignore the configuration during the log replay: an old version may name a program that
        // must no longer run.
        let is_stale = node.state_machine.is_history();
        let has_moved = node.read(|state| state.member_addresses()) != task.members;
        if (task.generation != Some(generation) || has_moved) && !is_stale {
            task.follow_config();
        }
        task.follow_pending();
        task.note_results();
        task.act();
        task.follow_stall(&dataplane).await;
        tokio::select! {
            changed = state_watches.changed() => if changed.is_err() { return },
            Ok(()) = serving.changed() => {}
            _ = tick.tick() => {
                task.sample_conditions();
                task.report.request();
                task.judgement.request();
                task.scripts_are_due = true;
            }
            _ = compare.tick(), if task.differs => {
                task.differs = local_failures::compare(&node, &task.prober, &task.fresh_for);
            }
            () = task.prober.news() => {}
            Some(()) = OptionFuture::from(task.next_deadline.map(tokio::time::sleep_until)) => {
                (task.next_deadline, task.scripts_are_due) = (None, true);
            }
            Some(mut arrived) = arrived.recv() => if arrived.is_doubt {
                task.receive_doubts(from_wire(arrived));
            } else {
                let endpoints = std::mem::take(&mut arrived.endpoints);
                let atm = node.name_of(NodeId(arrived.from));
                evidence.receive(atm, endpoints, node.clock.now());
                task.receive(from_wire(arrived));
            },
            () = evidence.news() => task.report.request(),
            () = task.scripts.ended() => {
                task.report.request();
                task.scripts_are_due = true;
            }
            Some((key, command, response)) = task.proposals.next(),
                if !task.proposals.is_empty() => task.finish_proposal(key, &command, response),
            () = task.report.ready(), if task.can_report() => {}
            () = task.judgement.ready(), if task.judging.is_some() => {}
            Some(()) = OptionFuture::from(task.reporting.as_mut()) => task.reporting = None,
        }
    }
}

impl HealthTask {
    /// Starts and stops checks to match the current configuration.
    fn follow_config(&mut self) {
        let changed = self.node.read(|state| {
            let (generation, plan) = (state.generation(), state.catalog().check_plan());
            self.generation = Some(generation);
            let before = std::mem::replace(&mut self.members, state.member_addresses());
            let is_same = self.plan.as_ref().is_some_and(|(known, _)| *known == plan);
            if is_same && before == self.members {
                return None;
            }
            self.plan.take_if(|_| !is_same);
            self.plan.get_or_insert((plan, generation));
            // Changes to parts do not reset the votes: they are frequent, and parts have no roles.
            let number = state.config_number();
            if self.version.is_none_or(|(known, _)| known != number) {
                self.version = Some((number, generation));
                self.role_votes = RoleVotes::new(self.node.clock.now());
            }
            // A witness checks nothing, and may not even have a route to the servers.
            let mut targets = match state.ineligibility(&self.node.local.name) {
                Some(Ineligibility::Witness) => BTreeMap::new(),
                Some(_) | None => state.catalog().targets(),
            };
            for spec in targets.values_mut() {
                spec.method = state.reached_by(spec.method, spec.address);
            }
            Some((targets, state.pending().clone()))
        });
        let Some((targets, pending)) = changed else {
            return;
        };
        self.prober.checks.follow(&targets, &self.node);
        self.prober.follow(&targets, &pending);
        (self.view.lock().checks).retain(|it, _| targets.contains_key(it));
        let fresh = targets.into_iter();
        self.fresh_for = fresh
            .map(|(target, spec)| (target, spec.fresh_for()))
            .collect();
        self.report.request();
        self.judgement.request();
    }

    /// Checks the targets of a server that was just enabled, whose results may be from before a
    /// deployment.
    fn follow_pending(&mut self) {
        let has_changed = |state: &model::state::State| *state.pending() != self.pending;
        let Some(pending) = self
            .node
            .read(|it| has_changed(it).then(|| it.pending().clone()))
        else {
            return;
        };
        self.prober
            .check_again(&Vec::from_iter(pending.difference(&self.pending)));
        if let Some((_, judge)) = &mut self.judging {
            judge.set_pending(&pending, self.node.clock.now());
        }
        self.pending = pending;
    }

    fn note_results(&mut self) {
        for result in self.prober.take_results() {
            self.view.note_check(&result);
            if self.prober.note(result) {
                self.report.request();
            }
        }
    }

    /// Does all work that is due: reporting, judging, scripts and proposals.
    fn act(&mut self) {
        self.follow_lease();
        let now = tokio::time::Instant::now();
        if self.can_report() && self.report.try_start(now) {
            self.send_report();
            self.report.finish(now);
        }
        let Some((period, _)) = self.judging else {
            return;
        };
        if self.announced != Some(period.epoch) {
            let epoch = period.epoch;
            let at_ms = self.node.unix_ms();
            let announcement = Control::Note {
                at_ms,
                kind: EventKind::Active,
                text: self.describe_ownership(),
            };
            self.propose(ProposalKey::ActivePeriod(epoch), announcement);
        }
        if std::mem::replace(&mut self.scripts_are_due, false) {
            self.run_scripts(period);
            self.end_blocks();
            self.end_drains();
        }
        let now = tokio::time::Instant::now();
        if self.judgement.try_start(now) {
            self.judge(period);
            self.propose_roles(period);
            self.judgement.finish(now);
        }
    }

    /// Gives the dataplane this ATM's own results while no verdict can be committed.
    async fn follow_stall(&mut self, dataplane: &Dataplane) {
        let failing = self.prober.failures().map(|(target, _)| target.clone());
        let bypass = self.node.bypasses_log().then(|| failing.collect());
        if bypass == self.bypass {
            return;
        }
        self.node
            .local
            .monitor
            .set_if(Kind::LogStalled, bypass.is_some());
        self.bypass.clone_from(&bypass);
        dataplane.set_log_bypass(bypass).await;
    }

    /// Tells the monitor whether the servers reply only to other ATMs, and which checks cannot run.
    fn sample_conditions(&mut self) {
        self.prober.checks.sample(&self.node);
        let (local, is_silent) = (&self.node.local, self.prober.gets_no_reply());
        match is_silent {
            true => local.replies.note_silence(Source::AnyServer, SILENCE_MAX),
            false => local.replies.end_silence(Source::AnyServer),
        }
        let is_isolated =
            is_silent && only_to_others(&local.peer_table.statuses()).contains(&Source::AnyServer);
        // Another ATM may just be the first to see a server return.
        let grace = local_failures::grace(self.fresh_for.values().max()) + REPORT_INTERVAL;
        let finding = Finding::default().with_grace(grace);
        let monitor = &local.monitor;
        monitor.observe(Kind::NoServers, is_isolated.then_some(finding));
        self.differs = local_failures::compare(&self.node, &self.prober, &self.fresh_for);
        let mut reasons = BTreeMap::<&Reason, Vec<&CheckTarget>>::new();
        for (target, reason) in self.prober.unable() {
            reasons.entry(reason).or_default().push(target);
        }
        // A silent VIP has a warning of its own.
        let is_silent = !self.prober.checks.silent_vips().is_empty();
        let probe_path_error = self.prober.checks.probe_path_error().filter(|_| !is_silent);
        monitor.set(Kind::NoProbePath, probe_path_error);
        let (unable, refused) = self.node.read(|state| {
            let finding = |(reason, targets): (&Reason, Vec<&CheckTarget>)| {
                let what = local_failures::describe(state, targets.first()?);
                Some(match targets.len() - 1 {
                    0 => Finding::new(what, reason),
                    more => Finding::new(format!("{what} and {more} more"), reason),
                })
            };
            // Report programs that atmd.toml does not allow right away, because a script may not be
            // needed for months.
            let current = state.current().into_iter();
            let refused = current.flat_map(|current| self.node.programs.refusals(&current.config));
            let refused = refused.map(|it| Finding::new(it, ""));
            let unable = reasons.into_iter().filter_map(finding);
            (Vec::from_iter(unable), Vec::from_iter(refused))
        });
        monitor.observe(Kind::CannotCheck, unable);
        monitor.observe(Kind::ProgramRefused, refused);
    }

    fn describe_ownership(&self) -> String {
        let name = &self.node.local.name;
        match self.node.why_elected.lock().as_str() {
            "" => name.clone(),
            why => format!("{name}: {why}"),
        }
    }

    /// Computes the majority results, and proposes those that differ from the replicated state. At
    /// most one verdict proposal is in flight, so that verdicts cannot hold up other commands. The
    /// results are recomputed when that proposal completes.
    fn judge(&mut self, period: ActivePeriod) {
        let Some((_, judge)) = &mut self.judging else {
            return;
        };
        judge.set_owners(self.node.read(|state| {
            let vips = state.services().values().map(|it| it.vip);
            vips.filter_map(|it| Some(state.owner_of(it)?.node))
                .collect()
        }));
        let atms = self.node.peers.now().len() + 1;
        // A verdict must not rest on results from before an `enable` that this task has yet to see.
        let known = &self.pending;
        let judgement = judge.judge(&self.fresh_for, atms, self.node.clock.now());
        self.view.lock().suspected = judgement.suspected;

        let at_ms = self.node.unix_ms();
        self.view.note_reasons(&judgement.verdicts, at_ms);
        self.view.lock().unchecked = judgement.unchecked;
        let verdicts: Vec<_> = self.node.read(|state| {
            let all = judgement.verdicts.into_iter();
            let new = all.filter(|(target, verdict)| {
                state.health().is_down(target) != verdict.down.is_some()
                    || (state.pending().contains(target) && known.contains(target))
            });
            let new = new.map(|(target, majority)| HealthVerdict {
                target,
                healthy: majority.down.is_none(),
                is_kept: false,
                reason: majority.describe(),
            });
            let mut verdicts = new.take(VERDICTS_MAX).collect();
            let working =
                LazyCell::new(|| self.evidence.working_services(state, self.node.clock.now()));
            let failure = |target: &CheckTarget| self.prober.failure(target);
            let works = |id, is_kept| {
                working
                    .get(&id)
                    .is_some_and(|may_begin| is_kept || *may_begin)
            };
            state
                .availability()
                .keep_last_servers(&mut verdicts, at_ms, failure, works);
            // The next judgement finds the rest.
            verdicts.truncate(2 * VERDICTS_MAX);
            verdicts
        });
        if !verdicts.is_empty() {
            let change = Control::Verdicts {
                epoch: period.epoch,
                verdicts,
                at_ms,
            };
            self.propose(ProposalKey::Verdicts, change);
        }
    }

    /// Proposes the roles that differ from the replicated state. Proposals over the in-flight limit
    /// are deferred until the next judgement.
    fn propose_roles(&mut self, period: ActivePeriod) {
        let (atms, now) = (self.node.peers.now().len() + 1, self.node.clock.now());
        let mut roles = self.role_votes.count(&self.fresh_for, atms, now);
        self.node.read(|state| {
            roles.retain(|(server, service, role)| {
                state.availability().is_healthy(*server, service)
                    && state.health().role(*server, service) != Some(*role)
            });
        });
        for (server, service, role) in roles {
            let key = ProposalKey::Role(server, service.clone());
            let change = Control::SetRole {
                epoch: period.epoch,
                server,
                service,
                role,
                at_ms: self.node.unix_ms(),
            };
            self.propose(key, change);
        }
    }

    /// Proposes the start and the end of script runs.
    fn run_scripts(&mut self, period: ActivePeriod) {
        let (scripts, now) = (&mut self.scripts, self.node.clock.now());
        let found = self.node.read(|state| {
            scripts.next(
                state.script_runs(),
                |run| state.availability().is_obsolete(run),
                period,
                now,
            )
        });
        for (run, step) in found {
            let script = Control::Script {
                epoch: period.epoch,
                run,
                step,
                at_ms: self.node.unix_ms(),
            };
            self.propose(ProposalKey::Run(run), script);
        }
    }

    /// Proposes the removal of client blocks that have expired.
    fn end_blocks(&mut self) {
        let at_ms = self.node.unix_ms();
        let is_due = self.node.read(|state| {
            let mut blocks = state.blocks().values();
            blocks.any(|block| block.until_ms <= at_ms)
        });
        if is_due {
            self.propose(ProposalKey::Blocks, Control::EndBlocks { at_ms });
        }
    }

    /// Proposes the end of the drains whose deadline has come.
    fn end_drains(&mut self) {
        let at_ms = self.node.unix_ms();
        let (due, later): (Vec<_>, Vec<_>) = self.node.read(|state| {
            let deadlines = state.health().deadlines();
            let deadlines = deadlines.map(|(key, until_ms)| (key.clone(), until_ms));
            deadlines.partition(|(_, until_ms)| *until_ms <= at_ms)
        });
        let next_ms = later.iter().map(|(_, until_ms)| until_ms - at_ms).min();
        let wait = next_ms.map(|ms| Duration::from_millis(ms).min(REPORT_INTERVAL));
        self.next_deadline = wait.map(|it| tokio::time::Instant::now() + it);
        for (key, _) in due {
            let by = self
                .node
                .read(|state| Some(state.overrides().get(&key)?.by.clone()));
            let end = Control::SetAdminState {
                key: key.clone(),
                action: AdminState::EndDrain,
                by: by.unwrap_or_default(),
                at_ms,
            };
            self.propose(ProposalKey::Deadline(key), end);
        }
    }

    /// Starts judging health reports when this ATM acquires the lease, and stops when the lease is
    /// lost.
    fn follow_lease(&mut self) {
        let lease = self.node.lease.current();
        let now = self.node.clock.now();
        let epoch = lease
            .filter(|lease| now < lease.until)
            .map(|lease| lease.epoch);
        if self.judging.as_ref().map(|(it, _)| it.epoch) == epoch {
            return;
        }
        self.judging = epoch.map(|epoch| {
            let (me, since) = (self.node.id, now);
            (ActivePeriod { me, epoch, since }, Judge::new(me, now))
        });
        self.role_votes = RoleVotes::new(now);
        self.scripts.begin_ownership();
        self.scripts_are_due = true;
        self.view.lock().suspected.clear();
        self.view.lock().unchecked.clear();
        self.report.request();
    }

    /// Returns false while a report to another ATM is still in flight.
    fn can_report(&self) -> bool {
        self.judging.is_some() || self.reporting.is_none()
    }

    /// Passes the check results to the local judge if this ATM is active, and otherwise sends them
    /// to the leader.
    fn send_report(&mut self) {
        let doubts = self.adjust_pace();
        if let Some((period, judge)) = &mut self.judging {
            let reports = self.prober.reports(&self.servers.gone());
            judge.receive(period.me, reports, self.node.clock.now());
            self.role_votes
                .receive(period.me, self.prober.roles(), self.node.clock.now());
            self.judgement.request();
            return self.send_doubts(doubts);
        }
        let Some(leader) = self.node.raft.metrics().borrow_watched().current_leader else {
            return;
        };
        // This ATM is not among the peers.
        let Some(other) = self.node.peers.named(&self.node.name_of(NodeId(leader))) else {
            return;
        };
        self.scripts.forget_all_but(&self.live_runs());
        let mut own = self.report_of(self.prober.reports(&self.servers.gone()));
        (own.roles, own.scripts) = (self.prober.roles(), self.scripts.statuses());
        let mut report = reports::to_wire(own, self.node.group.clone(), leader);
        report.endpoints = self.evidence.report(&self.node);
        self.reporting = Some(Box::pin(async move {
            if let Err(status) = other.report(report, REPORT_TIMEOUT).await {
                debug!(to = other.name, %status, "health report not delivered");
            }
        }));
    }

    /// Lets a backup check less often while nothing is in doubt. Returns the targets that are up
    /// although this ATM doubts them.
    fn adjust_pace(&mut self) -> Vec<CheckTarget> {
        let mut doubts = Vec::from_iter(self.prober.doubts().cloned());
        self.node
            .read(|state| doubts.retain(|it| !state.health().is_down(it)));
        let (doubted, until) = &mut self.doubted;
        if tokio::time::Instant::now() >= *until {
            doubted.clear();
        }
        let is_backup = self.node.serving().lease.is_none();
        self.prober.set_pace(prober::Pace {
            is_slow: is_backup && doubts.is_empty() && doubted.is_empty(),
            doubted: doubted.clone(),
        });
        doubts
    }

    /// Asks the backups to check these targets now, so that their slower pace hardly matters.
    fn send_doubts(&mut self, doubts: Vec<CheckTarget>) {
        if doubts.is_empty() {
            return;
        }
        let doubts = Vec::from_iter(doubts.into_iter().map(|target| CheckReport {
            target,
            down: Some(DownReason::CheckFailed(String::new())),
            age: Duration::ZERO,
        }));
        let (node, own) = (&self.node, self.report_of(doubts));
        let members = node.state_machine.members().into_iter();
        let calls = join_all(members.filter_map(|(id, atm)| {
            let other = node.peers.named(&atm.name)?;
            let mut report = reports::to_wire(own.clone(), node.group.clone(), id);
            report.is_doubt = true;
            Some(async move { other.report(report, REPORT_TIMEOUT).await })
        }));
        // The next report repeats the doubts.
        self.reporting = Some(Box::pin(async { drop(calls.await) }));
    }

    fn report_of(&self, reports: Vec<CheckReport>) -> PeerReport {
        PeerReport {
            from: self.node.id,
            version: ConfigNumber(self.generation.unwrap_or(0)),
            reports,
            roles: Vec::new(),
            scripts: Statuses::new(),
        }
    }

    fn receive_doubts(&mut self, arrived: PeerReport) {
        let targets = arrived.reports.into_iter().map(|it| it.target);
        let known = targets
            .filter(|it| self.fresh_for.contains_key(it))
            .collect();
        self.doubted = (known, tokio::time::Instant::now() + SILENCE_MAX);
        self.adjust_pace();
    }

    /// Returns the script runs that have not ended according to the replicated state.
    fn live_runs(&self) -> BTreeSet<u64> {
        self.node
            .read(|state| state.script_runs().keys().copied().collect())
    }

    /// Accepts another ATM's report. Unknown targets and runs are dropped, which bounds memory.
    fn receive(&mut self, mut arrived: PeerReport) {
        let live = self.live_runs();
        let Some((_, judge)) = &mut self.judging else {
            return;
        };
        arrived.scripts.retain(|run, _| live.contains(run));
        self.scripts.receive(arrived.from, arrived.scripts);
        self.scripts_are_due = true;
        // Ignore results from a different check plan, whose server IDs may differ.
        let is_since = |since| (since..=self.generation).contains(&Some(arrived.version.0));
        if is_since(self.plan.as_ref().map(|(_, since)| *since)) {
            let is_checked = |report: &CheckReport| self.fresh_for.contains_key(&report.target);
            arrived.reports.retain(is_checked);
            judge.receive(arrived.from, arrived.reports, self.node.clock.now());
        }
        if is_since(self.version.map(|(_, since)| since)) {
            let mut roles = arrived.roles;
            roles.retain(|report| self.fresh_for.contains_key(&report.target));
            self.role_votes
                .receive(arrived.from, roles, self.node.clock.now());
            self.judgement.request();
        }
    }

    fn propose(&mut self, key: ProposalKey, control: Control) {
        if self.proposals.len() >= PROPOSALS_MAX || !self.proposed.insert(key.clone()) {
            return;
        }
        let command = Command::Control(control);
        let proposal = self.node.propose(&command, COMMIT_TIMEOUT);
        self.proposals.push(Box::pin(async move {
            let outcome = proposal.await;
            let outcome =
                outcome.inspect_err(|error| debug!(%error, "health proposal not committed"));
            let response = outcome.ok().map(|(response, _)| response);
            // Proposals are refused immediately during a switchover or after the epoch has ended,
            // even though the lease is still valid. Pause to avoid a busy loop.
            if matches!(response, None | Some(Response::Refused(_))) {
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            (key, command, response)
        }));
    }

    /// Handles the outcome of a proposal.
    fn finish_proposal(&mut self, key: ProposalKey, command: &Command, response: Option<Response>) {
        self.proposed.remove(&key);
        if let (ProposalKey::ActivePeriod(epoch), Some(_)) = (&key, &response) {
            self.announced = Some(*epoch);
        }
        self.scripts_are_due = true;
        if let ProposalKey::Verdicts | ProposalKey::Role(..) = key {
            // Judge again: a rejected verdict may still apply, or the reports may have changed.
            self.judgement.request();
        }
        let Command::Control(control) = command else {
            return;
        };
        let name = |server| {
            self.node
                .read(|state| Some(state.servers().get(server)?.name.clone()))
        };
        match (control, response) {
            (Control::Verdicts { verdicts, .. }, Some(Response::Changed(true))) => {
                for it in verdicts {
                    let (server, service) = (name(&it.target.server), &it.target.service);
                    let (vip, healthy) = (it.target.vip.map(tracing::field::display), it.healthy);
                    info!(
                        server,
                        service,
                        vip,
                        healthy,
                        reason = it.reason,
                        "health changed"
                    );
                }
            }
            (
                Control::SetRole {
                    server,
                    service,
                    role,
                    ..
                },
                Some(Response::Changed(true)),
            ) => {
                info!(
                    server = name(server),
                    service,
                    role = role.as_str(),
                    "role changed"
                );
            }
            (
                Control::Script {
                    run,
                    step: ScriptStep::Begin,
                    ..
                },
                Some(Response::Noted(_)),
            ) => {
                let wanted = self
                    .node
                    .read(|state| state.script_runs().get(run).cloned());
                // Also start the script if an earlier proposal timed out but was committed.
                if let Some(wanted) = wanted
                    && wanted.begun.is_some_and(|begun| begun.node == self.node.id)
                {
                    self.scripts.start(*run, &wanted, &self.node.programs);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use model::health::judge::DownReason;
    use model::ids::ServerId;

    use super::*;

    #[test]
    fn another_count_of_votes_is_not_another_reason() {
        let (view, web) = (HealthView::default(), CheckTarget::new(ServerId(1), "web"));
        for (diagnostic, votes, at_ms, changed_ms) in [
            ("refused (a)", 2, 10, 0),
            ("refused (a)", 3, 20, 0),
            ("refused (b)", 3, 30, 30),
            ("refused (b)", 2, 40, 30),
        ] {
            let down = Some(DownReason::CheckFailed(diagnostic.to_owned()));
            let latest = Majority {
                down,
                votes,
                voters: 3,
            };
            view.note_reasons(&[(web.clone(), latest.clone())].into(), at_ms);
            assert_eq!(view.details().reasons[&web], (latest, changed_ms));
        }
    }
}
