//! The checks of this ATM: a task for each subject, and what they have found.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dataplane::Clock;
use model::Instant;
use model::health::judge::{DownReason, Report, Streak};
use model::health::{CheckTarget, Target};
use model::ids::ServerId;

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use super::check::{Checks, Past, phase};
use super::error::{CheckError, Reason};
use crate::forwarding::dataplane::Dataplane;

/// Results that wait to be noted; a full channel makes checks wait.
const RESULTS_MAX: usize = 256;

/// What one check found.
pub(super) struct Result {
    subject: CheckTarget,
    /// Of which this is a result: a subject that is checked another way now has another target.
    target: Target,
    outcome: std::result::Result<(), CheckError>,
}

/// The tasks, and what they have found.
pub(super) struct Probes {
    checks: Checks,
    /// Part of the seed of when checks come: those of several ATMs do not come together.
    me: u64,
    tasks: JoinSet<()>,
    running: BTreeMap<CheckTarget, (Target, AbortHandle)>,
    found: BTreeMap<CheckTarget, Found>,
    /// What this ATM cannot check, and why.
    unable: BTreeMap<CheckTarget, Reason>,
    sender: mpsc::Sender<Result>,
    results: mpsc::Receiver<Result>,
    clock: Arc<dyn Clock>,
}

struct Found {
    streak: Streak,
    at: Instant,
    /// The cause of the latest check's failure, if it failed.
    reason: Option<Reason>,
}

impl Probes {
    pub(super) fn new(me: u64, packets: Arc<Dataplane>, clock: Arc<dyn Clock>) -> Self {
        let (sender, results) = mpsc::channel(RESULTS_MAX);
        let own = packets.sends_from();
        Self {
            checks: Checks::new(own, Arc::new(move || packets.probe_path())),
            me,
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            found: BTreeMap::new(),
            unable: BTreeMap::new(),
            sender,
            results,
            clock,
        }
    }

    /// Checks these from now on. What is checked as before goes on as before.
    pub(super) fn follow(&mut self, targets: &BTreeMap<CheckTarget, Target>) {
        let vips = targets.values().filter_map(|target| target.vip);
        self.checks.keep(&vips.collect());
        let (found, unable) = (&mut self.found, &mut self.unable);
        self.running.retain(|subject, (target, task)| {
            let stays = targets.get(subject) == Some(target);
            if !stays {
                task.abort();
                found.remove(subject);
                unable.remove(subject);
            }
            stays
        });
        for (subject, target) in targets {
            if self.running.contains_key(subject) {
                continue;
            }
            let first = phase(target.frequency, &(self.me, subject));
            let task = self.tasks.spawn(check_for_ever(
                self.checks.clone(),
                subject.clone(),
                target.clone(),
                first,
                self.sender.clone(),
            ));
            self.running.insert(subject.clone(), (target.clone(), task));
        }
        while self.tasks.try_join_next().is_some() {}
    }

    /// The next result.
    pub(super) async fn next(&mut self) -> Result {
        match self.results.recv().await {
            Some(result) => result,
            // Never: a sender is kept here.
            None => std::future::pending().await,
        }
    }

    /// Notes a result. Says whether this ATM's word about the subject is another one now.
    pub(super) fn note(&mut self, result: Result) -> bool {
        let Result {
            subject,
            target,
            outcome,
        } = result;
        if self.running.get(&subject).map(|(now, _)| now) != Some(&target) {
            return false;
        }
        let outcome = match outcome {
            Ok(()) => Ok(()),
            Err(CheckError::Failed(reason) | CheckError::NoResponse(reason)) => Err(reason),
            // Its last word grows old, and then it has none.
            Err(CheckError::Local(reason)) => {
                self.unable.insert(subject, reason);
                return false;
            }
        };
        self.unable.remove(&subject);
        let found = self.found.entry(subject).or_insert_with(|| Found {
            streak: Streak::default(),
            at: Instant::BOOT,
            reason: None,
        });
        let before = found.streak.up();
        found.at = self.clock.now();
        found.streak.note(outcome.is_ok(), target.rise, target.fall);
        found.reason = outcome.err();
        found.streak.up() != before
    }

    /// Whether this ATM has a word about anything, and none that it is up.
    pub(super) fn sees_nothing(&self) -> bool {
        let mut words = self
            .found
            .values()
            .filter_map(|found| found.streak.up())
            .peekable();
        words.peek().is_some() && !words.any(|is_up| is_up)
    }

    /// Why this ATM asks servers at their own addresses instead of virtual ones; `None`: it does
    /// not.
    pub(super) fn lacks_path(&self) -> Option<String> {
        self.checks.lacks_path()
    }

    /// What this ATM cannot check, and why.
    pub(super) fn unable(&self) -> &BTreeMap<CheckTarget, Reason> {
        &self.unable
    }

    /// What this ATM says of everything that it has a word about. Of servers that are `gone` it knows without a check.
    pub(super) fn reports(&self, gone: &BTreeSet<ServerId>) -> Vec<Report> {
        let now = self.clock.now();
        let word = |subject: &CheckTarget| {
            let found = self.found.get(subject);
            let passes = found.and_then(|found| found.streak.up());
            let (down, age) = match (found, passes) {
                (Some(found), Some(false)) => {
                    let diagnostic = found.reason.as_ref().map(Reason::to_string);
                    let reason = DownReason::CheckFailed(diagnostic.unwrap_or_default());
                    (Some(reason), now.saturating_since(found.at))
                }
                _ if gone.contains(&subject.server) => {
                    (Some(DownReason::AgentGone), Duration::ZERO)
                }
                (Some(found), Some(true)) => (None, now.saturating_since(found.at)),
                _ => return None,
            };
            Some(Report {
                subject: subject.clone(),
                down,
                age,
            })
        };
        self.running.keys().filter_map(word).collect()
    }
}

/// Checks one subject until the task is aborted.
async fn check_for_ever(
    checks: Checks,
    subject: CheckTarget,
    target: Target,
    first: Duration,
    results: mpsc::Sender<Result>,
) {
    tokio::time::sleep(first).await;
    let mut tick = tokio::time::interval(target.frequency);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut past = Past::default();
    loop {
        tick.tick().await;
        let outcome = checks.check(&target, &mut past).await;
        let result = Result {
            subject: subject.clone(),
            target: target.clone(),
            outcome,
        };
        if results.send(result).await.is_err() {
            return;
        }
    }
}
