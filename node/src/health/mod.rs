//! Health: every ATM checks every server and service, reports to the active one, and that one judges (`model::health`).
//!
//! One task, and one more for each subject that is checked, each ping, agent and script that is under way. The active ATM proposes
//! what a majority says and the log does not have; verdicts, and the scripts that follow from them, are replicated.

mod check;
mod error;
mod ping;
mod probes;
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
use model::health::judge::{Judge, Majority, REPORT_INTERVAL, Report};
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
use probes::Probes;
use reports::{Arrived, from_wire};
use scripts::{Here, Next, Scripts};
use throttle::Paced;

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
pub(crate) struct HealthView(Arc<Mutex<Shown>>);

/// What the active ATM judges beside its verdicts; empty on others.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shown {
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
    pub(crate) fn shown(&self) -> Shown {
        self.lock().clone()
    }

    /// Records the targets that are down. A different count of votes is not a change of reason.
    fn note_reasons(&self, verdicts: &BTreeMap<CheckTarget, Majority>, at_ms: u64) {
        let reasons = &mut self.lock().reasons;
        let down = verdicts.iter().filter(|(_, latest)| latest.down.is_some());
        let down = down.map(|(subject, latest)| {
            let changed_ms = match reasons.get(subject) {
                Some((known, changed_ms)) if known.down == latest.down => *changed_ms,
                Some(_) => at_ms,
                None => 0,
            };
            (subject.clone(), (latest.clone(), changed_ms))
        });
        *reasons = down.collect();
    }

    fn set(&self, suspected: BTreeSet<NodeId>, name: impl Fn(NodeId) -> String) {
        let shown = &mut self.lock().suspected;
        for atm in suspected.difference(shown) {
            warn!(
                atm = name(*atm),
                "this ATM sees every server down and others do not; check its own links"
            );
        }
        for atm in shown.difference(&suspected) {
            info!(
                atm = name(*atm),
                "this ATM sees the servers as the others do again"
            );
        }
        *shown = suspected;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Shown> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a proposal was about, so that it is not made twice at once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum About {
    CheckTarget(CheckTarget),
    Run(u64),
    Ownership(Epoch),
    Blocks,
}

/// A proposal under way: what became of it.
type Proposal = BoxFuture<'static, (About, Command, Option<Response>)>;

/// The task's own state.
struct Task {
    node: Arc<Node>,
    servers: Arc<Servers>,
    view: HealthView,
    probes: Probes,
    scripts: Scripts,
    /// Everything that is checked, and how long a report about it is fresh.
    fresh_for: BTreeMap<CheckTarget, Duration>,
    /// Since when no server answers this ATM.
    dark_since: Option<tokio::time::Instant>,
    /// No server has answered this ATM for long, or they answer others only.
    is_in_the_dark: bool,
    version: Option<ConfigNumber>,
    /// The youngest event in the log: no run of a script comes or goes without one.
    events: u64,
    /// Whether something has happened that the scripts wait for.
    scripts_are_due: bool,
    /// The ownership that is judged in.
    judging: Option<(Here, Judge)>,
    announced: Option<Epoch>,
    /// What was found when it was judged last, and for want of room is not proposed yet.
    news: BTreeMap<CheckTarget, Majority>,
    proposals: FuturesUnordered<Proposal>,
    proposed: BTreeSet<About>,
    /// The report under way.
    reporting: Option<BoxFuture<'static, ()>>,
    report: Paced,
    /// Called for where something was heard, a proposal has ended or time has passed.
    judgement: Paced,
}

/// Runs the health checks until shutdown. `arrived` carries the reports of the other ATMs.
pub(crate) async fn run(
    node: Arc<Node>,
    packets: Arc<Dataplane>,
    servers: Arc<Servers>,
    view: HealthView,
    mut arrived: mpsc::Receiver<v1::ReportHealthRequest>,
) {
    let mut state_watches = node.state_machine.watch();
    let now = tokio::time::Instant::now();
    let mut task = Task {
        probes: Probes::new(node.id.0, packets, Arc::clone(&node.clock)),
        scripts: Scripts::default(),
        fresh_for: BTreeMap::new(),
        dark_since: None,
        is_in_the_dark: false,
        version: None,
        events: 0,
        scripts_are_due: false,
        judging: None,
        announced: None,
        news: BTreeMap::new(),
        proposals: FuturesUnordered::new(),
        proposed: BTreeSet::new(),
        reporting: None,
        report: Paced::new(now),
        judgement: Paced::new(now),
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
            task.follow_the_version();
        }
        task.act();
        tokio::select! {
                        () = node.stop.cancelled() => return,
                        changed = state_watches.changed() => if changed.is_err() { return },
                        _ = tick.tick() => {
                            task.publish_readiness();
                            task.report.call();
                            task.judgement.call();
                            task.scripts_are_due = true;
                        }
                        result = task.probes.next() => {
                            if task.probes.note(result) {
                                task.report.call();
                            }
                        }
                        Some(arrived) = arrived.recv() => task.hear(from_wire(arrived)),
                        () = task.scripts.ended() => {
                            task.report.call();
                            task.scripts_are_due = true;
                        }
                        Some((about, command, response)) = task.proposals.next(),
                            if !task.proposals.is_empty() => task.settle(about, &command, response),
                        () = task.report.its_time(), if task.can_report() => {}
                        () = task.judgement.its_time(), if task.judging.is_some() => {}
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

impl Task {
    /// Checks what the version in force has checked.
    fn follow_the_version(&mut self) {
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
        self.probes.follow(&targets);
        let fresh = targets.into_iter();
        self.fresh_for = fresh
            .map(|(subject, target)| (subject, target.fresh_for()))
            .collect();
        // The servers of the news may have other numbers.
        self.news.clear();
        self.report.call();
        self.judgement.call();
    }

    /// Everything that follows from what is known now.
    fn act(&mut self) {
        self.follow_the_lease();
        let now = tokio::time::Instant::now();
        if self.can_report() && self.report.begins(now) {
            self.tell();
        }
        let Some(here) = self.judging.as_ref().map(|(here, _)| *here) else {
            return;
        };
        if self.announced != Some(here.epoch) {
            let epoch = here.epoch;
            let at_ms = self.node.unix_ms();
            let announcement = Control::Note {
                at_ms,
                kind: EventKind::Active,
                text: self.ownership_in_words(epoch),
            };
            self.propose(About::Ownership(epoch), announcement);
        }
        if std::mem::replace(&mut self.scripts_are_due, false) {
            self.run_scripts(here);
            self.end_blocks();
        }
        if self.judgement.begins(now) {
            self.judge();
        }
        self.propose_news(here);
    }

    /// Tells what this ATM cannot check, one sentence for each reason, and whether it reaches any
    /// server.
    fn publish_readiness(&mut self) {
        let now = tokio::time::Instant::now();
        if !self.probes.sees_nothing() {
            (self.dark_since, self.is_in_the_dark) = (None, false);
        }
        let since = *self.dark_since.get_or_insert(now);
        // By then the other ATMs have found out as well if it is the servers that are gone. The
        // active one waits until they say so: it would hand over to one that does not know yet.
        let mut patience = self.fresh_for.values().max().copied().unwrap_or_default();
        if self.judging.is_some() {
            patience *= 2;
        }
        // Before the first version there is nothing to check, and so no patience.
        self.is_in_the_dark |= self.probes.sees_nothing() && now.duration_since(since) >= patience;
        let is_dark = self.probes.sees_nothing() && self.is_in_the_dark;
        let why = is_dark.then(|| "no server answers it".to_owned());
        self.node.local.readiness.lacks(Need::Servers, why);
        let mut reasons = BTreeMap::<&Reason, Vec<&CheckTarget>>::new();
        for (subject, reason) in self.probes.unable() {
            reasons.entry(reason).or_default().push(subject);
        }
        let name = &self.node.local.name;
        let lacks_path = self.probes.lacks_path().map(|why| {
            format!(
                "{name} checks services at the servers' own addresses, not at virtual ones: {why}"
            )
        });
        let sentences = self.node.read(|state| {
            let sentence = |(reason, subjects): (&Reason, Vec<&CheckTarget>)| {
                let first = subjects.first()?;
                let server = &state.servers().get(&first.server)?.name;
                let what = match first.service.as_str() {
                    HOST => server.clone(),
                    service => format!("{service} on {server}"),
                };
                let more = match subjects.len() - 1 {
                    0 => String::new(),
                    more => format!(" and {more} more"),
                };
                Some(format!("{name} cannot check {what}{more}: {reason}"))
            };
            let unable = reasons.into_iter().filter_map(sentence);
            unable.chain(lacks_path).collect()
        });
        self.node.local.readiness.notice("checks", sentences);
    }

    fn ownership_in_words(&self, epoch: Epoch) -> String {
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
        self.is_in_the_dark |= judgement.cut_off.contains(&self.node.id);
        self.view
            .set(judgement.suspected, |id| self.node.name_of(id));

        let at_ms = self.node.unix_ms();
        self.view.note_reasons(&judgement.verdicts, at_ms);
        self.view.lock().unchecked = judgement.unchecked;
        self.news = self.node.read(|state| {
            let verdicts = judgement.verdicts.into_iter();
            let news = verdicts
                .filter(|(subject, verdict)| state.is_down(subject) != verdict.down.is_some());
            news.collect()
        });
    }

    /// Proposes as much of the news as there is room for.
    fn propose_news(&mut self, here: Here) {
        while self.proposals.len() < PROPOSALS_MAX
            && let Some((subject, majority)) = self.news.pop_first()
        {
            let about = About::CheckTarget(subject.clone());
            let verdict = Control::Verdict {
                epoch: here.epoch,
                subject,
                healthy: majority.down.is_none(),
                at_ms: self.node.unix_ms(),
                reason: majority.describe(),
            };
            self.propose(about, verdict);
        }
    }

    /// Tells the log what is to be told of scripts.
    fn run_scripts(&mut self, here: Here) {
        let (scripts, now) = (&mut self.scripts, self.node.clock.now());
        let found = self.node.read(|state| {
            scripts.next(
                state.script_runs(),
                |run| state.is_overtaken(run),
                here,
                now,
            )
        });
        for (run, next) in found {
            let step = match next {
                Next::Begin => ScriptStep::Begin,
                Next::End(how) => ScriptStep::End(how),
            };
            let script = Control::Script {
                epoch: here.epoch,
                run,
                step,
                at_ms: self.node.unix_ms(),
            };
            self.propose(About::Run(run), script);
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
            self.propose(About::Blocks, Control::EndBlocks { at_ms });
        }
    }

    /// Begins and ends to judge with the lease.
    fn follow_the_lease(&mut self) {
        let lease = self.node.lease.current();
        let now = self.node.clock.now();
        let epoch = lease
            .filter(|lease| now < lease.until)
            .map(|lease| lease.epoch);
        if self.judging.as_ref().map(|(here, _)| here.epoch) == epoch {
            return;
        }
        self.judging = epoch.map(|epoch| {
            let (me, since) = (self.node.id, now);
            (Here { me, epoch, since }, Judge::new(now))
        });
        self.scripts.begin_ownership();
        self.scripts_are_due = true;
        self.news.clear();
        self.view.set(BTreeSet::new(), |id| self.node.name_of(id));
        self.view.lock().unchecked.clear();
        self.report.call();
    }

    /// Whether a report would go out: to another ATM one after the other does.
    fn can_report(&self) -> bool {
        self.judging.is_some() || self.reporting.is_none()
    }

    /// Tells this ATM's word to the active one: to itself, or to who leads.
    fn tell(&mut self) {
        if let Some((here, judge)) = &mut self.judging {
            let reports = self.probes.reports(&self.servers.gone());
            judge.hear(here.me, reports, self.node.clock.now());
            self.judgement.call();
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
        let Some((target, name)) = leader else {
            return;
        };
        let Some(other) = self.node.peers.named(&name) else {
            return;
        };
        self.scripts.forget_all_but(&self.live_runs());
        let address = (self.node.group.clone(), target, self.node.id.0);
        let version = self.version.unwrap_or(ConfigNumber(0));
        let words = self.scripts.words();
        let reports = self.probes.reports(&self.servers.gone());
        let report = reports::to_wire(address, version, reports, words);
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
    fn hear(&mut self, mut arrived: Arrived) {
        let live = self.live_runs();
        let Some((_, judge)) = &mut self.judging else {
            return;
        };
        arrived.scripts.retain(|word| live.contains(&word.run));
        self.scripts.hear(arrived.from, arrived.scripts);
        self.scripts_are_due = true;
        // Servers may have other numbers in another version; the next report will be of this one.
        if Some(arrived.version) == self.version {
            let is_checked = |report: &Report| self.fresh_for.contains_key(&report.subject);
            arrived.reports.retain(is_checked);
            judge.hear(arrived.from, arrived.reports, self.node.clock.now());
            self.judgement.call();
        }
    }

    fn propose(&mut self, about: About, control: Control) {
        if self.proposals.len() >= PROPOSALS_MAX || !self.proposed.insert(about.clone()) {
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
            (about, command, response)
        }));
    }

    /// A proposal has ended.
    fn settle(&mut self, about: About, command: &Command, response: Option<Response>) {
        self.proposed.remove(&about);
        if let (About::Ownership(epoch), Some(_)) = (&about, &response) {
            self.announced = Some(*epoch);
        }
        self.scripts_are_due = true;
        if let About::CheckTarget(_) = about {
            // What was not accepted may still be true, and the reports may say something else by now.
            self.judgement.call();
        }
        let Command::Control(control) = command else {
            return;
        };
        match (control, response) {
            (
                Control::Verdict {
                    subject,
                    healthy,
                    reason,
                    ..
                },
                Some(Response::Health(true)),
            ) => {
                let name = self.node.read(|state| {
                    let known = state.servers().get(&subject.server);
                    known.map(|known| known.name.clone())
                });
                let (service, vip) = (&subject.service, subject.vip.map(tracing::field::display));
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
            assert_eq!(view.shown().reasons[&web], (latest, changed_ms));
        }
    }
}
