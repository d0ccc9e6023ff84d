//! Health: every ATM checks every server and service, reports to the active one, and that one judges (`model::health`).
//!
//! One task, and one more for each subject that is checked, each ping, agent and script that is under way. The active ATM proposes
//! what a majority says and the log does not have; verdicts, and the scripts that follow from them, are replicated.

mod check;
mod error;
mod ping;
mod prober;
mod reports;
mod scripts;
pub(crate) mod self_check;
mod throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conf::ATMS_MAX;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use model::command::{Command, Control, Response};
use model::health::judge::{CheckReport, Judge, Majority, REPORT_INTERVAL};
use model::health::{CheckTarget, EventKind, HOST, ScriptStep};
use model::ids::{ConfigNumber, Epoch, NodeId};
use model::state::Ineligibility;
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::forwarding::dataplane::Dataplane;
use crate::real_server::plans::Servers;
use error::Reason;
use prober::Prober;
use reports::{PeerReport, from_wire};
use scripts::{Next, Ownership, Scripts};
use throttle::Throttle;

/// Reports that wait to be heard: two from each other ATM.
pub(crate) const REPORTS_MAX: usize = 2 * ATMS_MAX;

/// A report that takes longer is not worth waiting for: the next one says it all again.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A proposal that is not committed by then is made again if it is still true.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long what was refused is not proposed again: short beside a check, long beside a round of the loop.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);

/// Proposals under way at once: a thousand servers that go down together are in the log within some round trips.
const PROPOSALS_MAX: usize = 64;

/// What the API shows of health beside the replicated state.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthView(Arc<Mutex<HealthDetails>>);

/// What the active ATM judges beside its verdicts; empty on others.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthDetails {
    suspected: BTreeSet<NodeId>,
    /// The latest majority for each target that is down, and the time (ms since 1970) when its
    /// reason last changed, or 0. The replicated state only has the first reason.
    pub(crate) reasons: BTreeMap<CheckTarget, (Majority, u64)>,
    /// Subjects of which no ATM has a word.
    pub(crate) unchecked: BTreeSet<CheckTarget>,
}

impl HealthView {
    /// ATMs that see everything down while others do not, as the active ATM judges; empty on
    /// others.
    pub(crate) fn suspected(&self) -> BTreeSet<NodeId> {
        self.lock().suspected.clone()
    }

    /// All of it.
    pub(crate) fn details(&self) -> HealthDetails {
        self.lock().clone()
    }

    /// Records the targets that are down. A different count of votes is not a change of reason.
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

    fn set(&self, suspected: BTreeSet<NodeId>, name: impl Fn(NodeId) -> String) {
        let details = &mut self.lock().suspected;
        for atm in suspected.difference(details) {
            warn!(
                atm = name(*atm),
                "this ATM sees every server down and others do not; check its own links"
            );
        }
        for atm in details.difference(&suspected) {
            info!(
                atm = name(*atm),
                "this ATM sees the servers as the others do again"
            );
        }
        *details = suspected;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HealthDetails> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a proposal was about, so that it is not made twice at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProposalKey {
    CheckTarget(CheckTarget),
    Run(u64),
    Ownership(Epoch),
    Blocks,
}

/// A proposal under way: what became of it.
type Proposal = BoxFuture<'static, (ProposalKey, Command, Option<Response>)>;

/// The task's own state.
struct HealthTask {
    node: Arc<Node>,
    servers: Arc<Servers>,
    view: HealthView,
    prober: Prober,
    scripts: Scripts,
    /// Everything that is checked, and how long a report about it is fresh.
    fresh_for: BTreeMap<CheckTarget, Duration>,
    /// Since when no server answers this ATM.
    isolated_since: Option<tokio::time::Instant>,
    /// No server has answered this ATM for long, or they answer others only.
    is_isolated: bool,
    version: Option<ConfigNumber>,
    /// The youngest event in the log: no run of a script comes or goes without one.
    events: u64,
    /// Whether something has happened that the scripts wait for.
    scripts_are_due: bool,
    /// The ownership that is judged in.
    judging: Option<(Ownership, Judge)>,
    announced: Option<Epoch>,
    /// What was found when it was judged last, and for want of room is not proposed yet.
    unproposed: BTreeMap<CheckTarget, Majority>,
    proposals: FuturesUnordered<Proposal>,
    proposed: BTreeSet<ProposalKey>,
    /// The report under way.
    reporting: Option<BoxFuture<'static, ()>>,
    report: Throttle,
    /// Called for where something was heard, a proposal has ended or time has passed.
    judgement: Throttle,
}

/// Runs the health checks until shutdown. `arrived` carries the reports of the other ATMs.
pub(crate) async fn run(
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    servers: Arc<Servers>,
    view: HealthView,
    mut arrived: mpsc::Receiver<v1::ReportHealthRequest>,
) {
    let mut state_watches = node.state_machine.watch();
    let now = tokio::time::Instant::now();
    let mut task = HealthTask {
        prober: Prober::new(node.id.0, dataplane, Arc::clone(&node.clock)),
        scripts: Scripts::default(),
        fresh_for: BTreeMap::new(),
        isolated_since: None,
        is_isolated: false,
        version: None,
        events: 0,
        scripts_are_due: false,
        judging: None,
        announced: None,
        unproposed: BTreeMap::new(),
        proposals: FuturesUnordered::new(),
        proposed: BTreeSet::new(),
        reporting: None,
        report: Throttle::new(now),
        judgement: Throttle::new(now),
        node: Arc::clone(&node),
        servers,
        view,
    };
    let mut tick = tokio::time::interval(REPORT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (config, events) = {
            let state_watch = state_watches.borrow_and_update();
            (state_watch.config, state_watch.events)
        };
        if task.events != events {
            task.events = events;
            task.scripts_are_due = true;
        }
        if task.version != Some(config) {
            task.version = Some(config);
            task.follow_config();
        }
        task.act();
        tokio::select! {
                        () = node.stop.cancelled() => return,
                        changed = state_watches.changed() => if changed.is_err() { return },
                        _ = tick.tick() => {
                            task.publish_readiness();
                            task.report.request();
                            task.judgement.request();
                            task.scripts_are_due = true;
                        }
                        result = task.prober.next() => {
                            if task.prober.note(result) {
                                task.report.request();
                            }
                        }
                        Some(arrived) = arrived.recv() => task.receive(from_wire(arrived)),
                        () = task.scripts.ended() => {
                            task.report.request();
                            task.scripts_are_due = true;
                        }
                        Some((key, command, response)) = task.proposals.next(),
                            if !task.proposals.is_empty() => task.finish_proposal(key, &command, response),
                        () = task.report.ready(), if task.can_report() => {}
                        () = task.judgement.ready(), if task.judging.is_some() => {}
                        () = wait(&mut task.reporting) => task.reporting = None,
        }
    }
}

/// Waits for a future that may not be there.
async fn wait(future: &mut Option<BoxFuture<'static, ()>>) {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl HealthTask {
    /// Checks what the version in force has checked.
    fn follow_config(&mut self) {
        let name = &self.node.local.name;
        let targets = self.node.read(|state| {
            // A witness may have no way to the servers, and needs none.
            let is_witness = state.ineligibility(name) == Some(Ineligibility::Witness);
            if is_witness {
                BTreeMap::new()
            } else {
                state.targets()
            }
        });
        self.prober.follow(&targets);
        let fresh = targets.into_iter();
        self.fresh_for = fresh
            .map(|(target, spec)| (target, spec.fresh_for()))
            .collect();
        // The servers of the news may have other numbers.
        self.unproposed.clear();
        self.report.request();
        self.judgement.request();
    }

    /// Everything that follows from what is known now.
    fn act(&mut self) {
        self.follow_lease();
        let now = tokio::time::Instant::now();
        if self.can_report() && self.report.try_start(now) {
            self.send_report();
        }
        let Some(ownership) = self.judging.as_ref().map(|(ownership, _)| *ownership) else {
            return;
        };
        if self.announced != Some(ownership.epoch) {
            let epoch = ownership.epoch;
            let at_ms = self.node.unix_ms();
            let announcement = Control::Note {
                at_ms,
                kind: EventKind::Active,
                text: self.describe_ownership(epoch),
            };
            self.propose(ProposalKey::Ownership(epoch), announcement);
        }
        if std::mem::replace(&mut self.scripts_are_due, false) {
            self.run_scripts(ownership);
            self.end_blocks();
        }
        if self.judgement.try_start(now) {
            self.judge();
        }
        self.propose_verdicts(ownership);
    }

    /// Tells what this ATM cannot check, one sentence for each reason, and whether it reaches any
    /// server.
    fn publish_readiness(&mut self) {
        let now = tokio::time::Instant::now();
        if !self.prober.sees_all_down() {
            (self.isolated_since, self.is_isolated) = (None, false);
        }
        let since = *self.isolated_since.get_or_insert(now);
        // By then the other ATMs have found out as well if it is the servers that are gone. The
        // active one waits until they say so: it would hand over to one that does not know yet.
        let mut patience = self.fresh_for.values().max().copied().unwrap_or_default();
        if self.judging.is_some() {
            patience *= 2;
        }
        // Before the first version there is nothing to check, and so no patience.
        self.is_isolated |= self.prober.sees_all_down() && now.duration_since(since) >= patience;
        let is_isolated = self.prober.sees_all_down() && self.is_isolated;
        let why = is_isolated.then(|| "no server answers it".to_owned());
        self.node.local.readiness.lacks(Need::Servers, why);
        let mut reasons = BTreeMap::<&Reason, Vec<&CheckTarget>>::new();
        for (target, reason) in self.prober.unable() {
            reasons.entry(reason).or_default().push(target);
        }
        let name = &self.node.local.name;
        let probe_path_error = self.prober.probe_path_error().map(|why| {
            format!(
                "{name} checks services at the servers' own addresses, not at virtual ones: {why}"
            )
        });
        let notices = self.node.read(|state| {
            let notice = |(reason, targets): (&Reason, Vec<&CheckTarget>)| {
                let first = targets.first()?;
                let server = &state.servers().get(&first.server)?.name;
                let what = match first.service.as_str() {
                    HOST => server.clone(),
                    service => format!("{service} on {server}"),
                };
                let more = match targets.len() - 1 {
                    0 => String::new(),
                    more => format!(" and {more} more"),
                };
                Some(format!("{name} cannot check {what}{more}: {reason}"))
            };
            let unable = reasons.into_iter().filter_map(notice);
            unable.chain(probe_path_error).collect()
        });
        self.node.local.readiness.notice("checks", notices);
    }

    fn describe_ownership(&self, epoch: Epoch) -> String {
        let name = &self.node.local.name;
        match self.node.why_elected.get() {
            why if why.is_empty() => format!("{name}, epoch {epoch}"),
            why => format!("{name}, epoch {epoch}: {why}"),
        }
    }

    /// Finds what the log does not have of what a majority says.
    fn judge(&mut self) {
        let Some((_, judge)) = &self.judging else {
            return;
        };
        let atms = self.node.peers.now().len() + 1;
        let judgement = judge.judge(&self.fresh_for, atms, self.node.clock.now());
        self.is_isolated |= judgement.cut_off.contains(&self.node.id);
        self.view
            .set(judgement.suspected, |id| self.node.name_of(id));

        let at_ms = self.node.unix_ms();
        self.view.note_reasons(&judgement.verdicts, at_ms);
        self.view.lock().unchecked = judgement.unchecked;
        self.unproposed = self.node.read(|state| {
            let verdicts = judgement.verdicts.into_iter();
            let unproposed = verdicts
                .filter(|(target, verdict)| state.is_down(target) != verdict.down.is_some());
            unproposed.collect()
        });
    }

    /// Proposes as much of the news as there is room for.
    fn propose_verdicts(&mut self, ownership: Ownership) {
        while self.proposals.len() < PROPOSALS_MAX
            && let Some((target, majority)) = self.unproposed.pop_first()
        {
            let key = ProposalKey::CheckTarget(target.clone());
            let verdict = Control::Verdict {
                epoch: ownership.epoch,
                target,
                healthy: majority.down.is_none(),
                at_ms: self.node.unix_ms(),
                reason: majority.describe(),
            };
            self.propose(key, verdict);
        }
    }

    /// Tells the log what is to be told of scripts.
    fn run_scripts(&mut self, ownership: Ownership) {
        let (scripts, now) = (&mut self.scripts, self.node.clock.now());
        let found = self.node.read(|state| {
            scripts.next(
                state.script_runs(),
                |run| state.is_obsolete(run),
                ownership,
                now,
            )
        });
        for (run, next) in found {
            let step = match next {
                Next::Begin => ScriptStep::Begin,
                Next::End(how) => ScriptStep::End(how),
            };
            let script = Control::Script {
                epoch: ownership.epoch,
                run,
                step,
                at_ms: self.node.unix_ms(),
            };
            self.propose(ProposalKey::Run(run), script);
        }
    }

    /// Tells the log when the time of blocked clients is over.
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

    /// Begins and ends to judge with the lease.
    fn follow_lease(&mut self) {
        let lease = self.node.lease.current();
        let now = self.node.clock.now();
        let epoch = lease
            .filter(|lease| now < lease.until)
            .map(|lease| lease.epoch);
        if self.judging.as_ref().map(|(ownership, _)| ownership.epoch) == epoch {
            return;
        }
        self.judging = epoch.map(|epoch| {
            let (me, since) = (self.node.id, now);
            (Ownership { me, epoch, since }, Judge::new(now))
        });
        self.scripts.begin_ownership();
        self.scripts_are_due = true;
        self.unproposed.clear();
        self.view.set(BTreeSet::new(), |id| self.node.name_of(id));
        self.view.lock().unchecked.clear();
        self.report.request();
    }

    /// Whether a report would go out: to another ATM one after the other does.
    fn can_report(&self) -> bool {
        self.judging.is_some() || self.reporting.is_none()
    }

    /// Tells this ATM's word to the active one: to itself, or to who leads.
    fn send_report(&mut self) {
        if let Some((ownership, judge)) = &mut self.judging {
            let reports = self.prober.reports(&self.servers.gone());
            judge.receive(ownership.me, reports, self.node.clock.now());
            self.judgement.request();
            return;
        }
        let leader = {
            let metrics = self.node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let leader = metrics.current_leader.filter(|id| *id != self.node.id.0);
            leader.and_then(|id| {
                let atm = metrics.membership_config.get_node(&id)?;
                Some((id, atm.name.clone()))
            })
        };
        let Some((leader, name)) = leader else {
            return;
        };
        let Some(other) = self.node.peers.named(&name) else {
            return;
        };
        self.scripts.forget_all_but(&self.live_runs());
        let address = (self.node.group.clone(), leader, self.node.id.0);
        let version = self.version.unwrap_or(ConfigNumber(0));
        let statuses = self.scripts.statuses();
        let reports = self.prober.reports(&self.servers.gone());
        let report = reports::to_wire(address, version, reports, statuses);
        self.reporting = Some(Box::pin(async move {
            if let Err(status) = other.report(report, REPORT_TIMEOUT).await {
                debug!(to = other.name, %status, "the health report did not arrive");
            }
        }));
    }

    /// The runs of scripts whose end the log does not have.
    fn live_runs(&self) -> BTreeSet<u64> {
        self.node
            .read(|state| state.script_runs().keys().copied().collect())
    }

    /// Keeps what another ATM says of what is checked and run: how much that is, this ATM decides.
    fn receive(&mut self, mut arrived: PeerReport) {
        let live = self.live_runs();
        let Some((_, judge)) = &mut self.judging else {
            return;
        };
        arrived.scripts.retain(|status| live.contains(&status.run));
        self.scripts.receive(arrived.from, arrived.scripts);
        self.scripts_are_due = true;
        // Servers may have other numbers in another version; the next report will be of this one.
        if Some(arrived.version) == self.version {
            let is_checked = |report: &CheckReport| self.fresh_for.contains_key(&report.target);
            arrived.reports.retain(is_checked);
            judge.receive(arrived.from, arrived.reports, self.node.clock.now());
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
            let outcome = outcome.inspect_err(|error| debug!(%error, "a verdict is not committed"));
            let response = outcome.ok().map(|(response, _)| response);
            // Refused at once, under a lease that is still good: by a leader that hands over, or by the state, whose epoch has ended.
            if matches!(response, None | Some(Response::Refused(_))) {
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            (key, command, response)
        }));
    }

    /// A proposal has ended.
    fn finish_proposal(&mut self, key: ProposalKey, command: &Command, response: Option<Response>) {
        self.proposed.remove(&key);
        if let (ProposalKey::Ownership(epoch), Some(_)) = (&key, &response) {
            self.announced = Some(*epoch);
        }
        self.scripts_are_due = true;
        if let ProposalKey::CheckTarget(_) = key {
            // What was not accepted may still be true, and the reports may say something else by now.
            self.judgement.request();
        }
        let Command::Control(control) = command else {
            return;
        };
        match (control, response) {
            (
                Control::Verdict {
                    target,
                    healthy,
                    reason,
                    ..
                },
                Some(Response::Health(true)),
            ) => {
                let name = self.node.read(|state| {
                    let known = state.servers().get(&target.server);
                    known.map(|known| known.name.clone())
                });
                let (service, vip) = (&target.service, target.vip.map(tracing::field::display));
                info!(
                    server = name,
                    service, vip, healthy, reason, "health changed"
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
                // An answer that came too late for the first proposal is a begin all the same.
                if let Some(wanted) = wanted
                    && wanted.begun.is_some_and(|begun| begun.node == self.node.id)
                {
                    self.scripts.start(*run, &wanted);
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
