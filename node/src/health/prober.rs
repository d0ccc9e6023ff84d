//! Runs one periodic check task per target, and keeps the latest results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dataplane::Clock;
use model::Instant;
use model::health::judge::{BACKUP_SLOWDOWN, CheckReport, DownReason, Streak};
use model::health::role_votes::RoleReport;
use model::health::{Check, CheckSpec, CheckTarget, Failure, HOST, Role};
use model::ids::ServerId;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::check::{Checks, History, phase};
use super::error::{CheckError, Reason};
use super::ping::Pinger;
use crate::cluster::Node;
use crate::cluster::peer::replies::Source;
use crate::forwarding::dataplane::Dataplane;

/// The capacity of the result queue. Checks wait while it is full.
const RESULTS_MAX: usize = 256;

/// The longest delay before a failed check is first repeated. This is keepalived's default
/// `delay_before_retry`.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The average time between the first checks of new servers. It keeps them below the 900 checks a
/// second that the probe path can send to one port.
const PENDING_SPACING: Duration = Duration::from_millis(2);

/// This many targets are checked at the same time, so that they share the wakeups of the thread.
const TOGETHER: usize = 8;

/// A check counts as begun at a multiple of this time after the first one. Otherwise the delay of
/// each wakeup would let the targets drift apart.
const GRID: Duration = Duration::from_millis(10);

pub(super) struct CheckResult {
    pub(super) target: CheckTarget,
    pub(super) took: Duration,
    ended: tokio::time::Instant,
    /// The check specification that produced this result. The result is discarded if the target's
    /// checks have been restarted since.
    spec: Arc<CheckSpec>,
    pub(super) outcome: Result<Option<Role>, CheckError>,
    passed_at_vip: bool,
    /// The time since the first of the checks that have failed in a row began.
    failing_for: Duration,
}

/// The checks' end of the result queue.
#[derive(Clone)]
struct ResultSender {
    queue: mpsc::Sender<CheckResult>,
    news: Arc<Notify>,
}

impl ResultSender {
    /// Returns false if the prober is gone. A result that only repeats the last one waits for the
    /// next report, so that a healthy server wakes no thread but that of the checks.
    async fn send(&self, result: CheckResult, is_repeat: bool) -> bool {
        let is_sent = self.queue.send(result).await.is_ok();
        if !is_repeat || self.queue.capacity() <= RESULTS_MAX / 2 {
            self.news.notify_one();
        }
        is_sent
    }
}

/// The rate at which the services that pass their checks are checked.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pace {
    /// True on a backup while no target is in doubt, neither here nor on the active ATM.
    pub(super) is_slow: bool,
    /// The targets that the active ATM doubts. Each is checked as soon as it is added.
    pub(super) doubted: BTreeSet<CheckTarget>,
}

/// Owns the check tasks and their results.
pub(super) struct Prober {
    pub(super) checks: Arc<Checks>,
    dataplane: Arc<Dataplane>,
    /// This ATM's node ID, which seeds the check schedule so that the ATMs' checks are staggered.
    me: u64,
    thread: Handle,
    tasks: JoinSet<()>,
    pace: watch::Sender<Pace>,
    running: BTreeMap<CheckTarget, (Arc<CheckSpec>, AbortHandle)>,
    found: BTreeMap<CheckTarget, LastCheck>,
    /// The targets that this ATM cannot check, with the reason.
    unable: BTreeMap<CheckTarget, Reason>,
    sender: ResultSender,
    results: mpsc::Receiver<CheckResult>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct LastCheck {
    streak: Streak,
    at: Instant,
    /// The cause of the latest check's failure, if it failed.
    reason: Option<Reason>,
    /// The role that the latest check found, if it passed and the service has a single writer.
    role: Option<Role>,
    passed_at_vip: bool,
    /// True if the server has replied to the latest check, even wrongly.
    was_answered: bool,
    /// True unless the latest check passed in the way that clients take.
    is_doubtful: bool,
}

impl LastCheck {
    const fn was_started(&self) -> bool {
        !matches!(self.reason, Some(Reason::ProgramNotStarted { .. }))
    }
}

impl Prober {
    pub(super) fn new(node: &Node, dataplane: Arc<Dataplane>, thread: Handle) -> Self {
        let ((queue, results), news) = (mpsc::channel(RESULTS_MAX), Arc::default());
        let (own, pings) = (dataplane.sends_from(), node.host.pings());
        let opener = Arc::clone(&dataplane);
        let open_path = Arc::new(move || opener.probe_path());
        Self {
            checks: Arc::new(Checks::new(
                own,
                open_path,
                node.programs.clone(),
                Pinger::new(pings),
                Arc::clone(&node.local.replies),
            )),
            dataplane,
            me: node.id.0,
            thread,
            tasks: JoinSet::new(),
            pace: watch::Sender::default(),
            running: BTreeMap::new(),
            found: BTreeMap::new(),
            unable: BTreeMap::new(),
            sender: ResultSender { queue, news },
            results,
            clock: Arc::clone(&node.clock),
        }
    }

    /// Replaces the set of targets. Checks whose specification is unchanged keep running. The
    /// `pending` targets get no clients until they pass, so a new one is checked at once.
    pub(super) fn follow(
        &mut self,
        specs: &BTreeMap<CheckTarget, CheckSpec>,
        pending: &BTreeSet<CheckTarget>,
    ) {
        let vips = specs.values().filter_map(|spec| spec.vip);
        self.checks.keep(&vips.collect());
        let (found, unable) = (&mut self.found, &mut self.unable);
        self.running.retain(|target, (spec, task)| {
            let stays = specs.get(target) == Some(&**spec);
            if !stays {
                task.abort();
            }
            // Keep the previous result if the check still tests the same thing. Without this ATM's
            // vote, an ATM with a local check failure could decide the verdict.
            if !specs.get(target).is_some_and(|new| new.asks_the_same(spec)) {
                found.remove(target);
                unable.remove(target);
            }
            stays
        });
        let pending_spread = PENDING_SPACING * u32::try_from(pending.len()).unwrap_or(u32::MAX);
        for (number, (target, spec)) in specs.iter().enumerate() {
            if self.running.contains_key(target) {
                continue;
            }
            let spread = match pending.contains(target) {
                true => spec.frequency.min(pending_spread),
                false => spec.frequency,
            };
            self.start(target, spec.clone(), spread, number);
        }
        while self.tasks.try_join_next().is_some() {}
    }

    /// Forgets the results of these targets, with those that are under way, and checks them at once.
    pub(super) fn check_again(&mut self, targets: &[&CheckTarget]) {
        let spread = PENDING_SPACING * u32::try_from(targets.len()).unwrap_or(u32::MAX);
        for (number, target) in targets.iter().enumerate() {
            if let Some((spec, task)) = self.running.remove(*target) {
                task.abort();
                self.found.remove(*target);
                self.start(
                    target,
                    CheckSpec::clone(&spec),
                    spec.frequency.min(spread),
                    number,
                );
            }
        }
        while self.tasks.try_join_next().is_some() {}
    }

    /// Starts the checks of the target with this `number`. The first begins within `spread`.
    fn start(&mut self, target: &CheckTarget, spec: CheckSpec, spread: Duration, number: usize) {
        let spec = Arc::new(spec);
        let check = check_forever(
            Arc::clone(&self.checks),
            Arc::clone(&self.dataplane),
            target.clone(),
            Arc::clone(&spec),
            phase(spread, &(self.me, number / TOGETHER)),
            self.pace.subscribe(),
            self.sender.clone(),
        );
        let task = self.tasks.spawn_on(check, &self.thread);
        self.running.insert(target.clone(), (spec, task));
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        if *self.pace.borrow() != pace {
            self.pace.send_replace(pace);
        }
    }

    /// Returns the targets whose latest check has failed, or has not passed at the VIP.
    pub(super) fn doubts(&self) -> impl Iterator<Item = &CheckTarget> {
        self.found
            .iter()
            .filter(|(_, it)| it.is_doubtful)
            .map(|(target, _)| target)
    }

    /// Waits until [`take_results`](Self::take_results) should be called.
    pub(super) fn news(&self) -> impl Future<Output = ()> {
        self.sender.news.notified()
    }

    /// Takes the results that are queued, oldest first.
    pub(super) fn take_results(&mut self) -> Vec<CheckResult> {
        let queued = std::iter::from_fn(|| self.results.try_recv().ok());
        queued.take(RESULTS_MAX).collect()
    }

    /// Records a check result. Returns true if there is news for a health report.
    pub(super) fn note(&mut self, result: CheckResult) -> bool {
        let (target, spec, passed_at_vip) = (result.target, result.spec, result.passed_at_vip);
        let running = self.running.get(&target);
        if !running.is_some_and(|(now, _)| Arc::ptr_eq(now, &spec)) {
            return false;
        }
        let needs_reply_at_vip = spec.vip.is_some() && !spec.is_one_way();
        let is_doubtful = result.outcome.is_err() || passed_at_vip != needs_reply_at_vip;
        let was_answered = was_answered(&result.outcome);
        let outcome = match result.outcome {
            Ok(role) => Ok(role),
            Err(CheckError::Failed(_) | CheckError::NoResponse(_))
                if self.ignores_pings(&target, result.failing_for) =>
            {
                Ok(None)
            }
            Err(CheckError::Failed(reason) | CheckError::NoResponse(reason)) => Err(reason),
            // Keep the previous result. The judge ignores it once it is stale.
            Err(CheckError::Local(reason)) => {
                self.unable.insert(target, reason);
                return false;
            }
        };
        match &outcome {
            Err(reason @ Reason::ProgramNotStarted { .. }) => {
                self.unable.insert(target.clone(), reason.clone())
            }
            Ok(_) | Err(_) => self.unable.remove(&target),
        };
        let found = self.found.entry(target).or_default();
        let before = (found.streak.up(), found.role, found.is_doubtful);
        (found.is_doubtful, found.was_answered) = (is_doubtful, was_answered);
        found.at = self.clock.now().saturating_sub(result.ended.elapsed());
        found.passed_at_vip = passed_at_vip;
        found.streak.note(outcome.is_ok(), spec.rise, spec.fall);
        found.role = outcome.as_ref().ok().copied().flatten();
        found.reason = outcome.err();
        (found.streak.up(), found.role, is_doubtful) != before
    }

    /// Returns true if `target` is a server that has passed a TCP check since its pings began to
    /// fail. A UDP check or an operator's program may pass without any reply from the server.
    fn ignores_pings(&self, target: &CheckTarget, failing_for: Duration) -> bool {
        let since = self.clock.now().saturating_sub(failing_for);
        let is_built_in = |program: &Option<conf::Program>| {
            program.iter().all(|it| conf::is_built_in_program(&it.path))
        };
        let mut services = self
            .running
            .range(target..)
            .take_while(|(it, _)| it.server == target.server);
        target.service == HOST
            && services.any(|(service, (spec, _))| {
                matches!(
                    spec.check,
                    Check::Service {
                        protocol: conf::Protocol::Tcp, ref program, .. }
                        if is_built_in(program))
                    && self
                        .found
                        .get(service)
                        .is_some_and(|it| it.reason.is_none() && it.at > since)
            })
    }

    /// Reports the roles that the latest checks of single-writer services found.
    pub(super) fn roles(&self) -> Vec<RoleReport> {
        let now = self.clock.now();
        let roles = self.found.iter().filter_map(|(target, found)| {
            Some(RoleReport {
                role: found.role?,
                target: target.clone(),
                age: now.saturating_since(found.at),
            })
        });
        roles.collect()
    }

    /// Returns true if a target is down, none is up, and no server replies at all.
    pub(super) fn gets_no_reply(&self) -> bool {
        let mut found = self.found.values().filter(|it| it.was_started());
        found.clone().any(|it| it.streak.up() == Some(false))
            && found.all(|it| it.streak.up() != Some(true) && !it.was_answered)
    }

    /// Returns the targets that are down for this ATM, each with the cause of its latest failure.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&CheckTarget, Option<&Reason>)> {
        let found = self.found.iter();
        let down = found.filter(|(_, it)| it.was_started() && it.streak.up() == Some(false));
        down.map(|(target, it)| (target, it.reason.as_ref()))
    }

    /// Returns how the latest check of `target` has failed, if it has.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only the named causes may excuse a server"
    )]
    pub(super) fn failure(&self, target: &CheckTarget) -> Option<Failure> {
        let found = self.found.get(target)?;
        Some(match found.reason.as_ref()? {
            Reason::LoginRefused(_) | Reason::ProgramNotStarted { .. } => Failure::OfCheck,
            Reason::Connect(_) if found.was_answered => Failure::Refused,
            Reason::Connect(_) => Failure::Unreachable,
            _ => Failure::Asked,
        })
    }

    /// Returns the targets that this ATM cannot check, with the reason.
    pub(super) fn unable(&self) -> &BTreeMap<CheckTarget, Reason> {
        &self.unable
    }

    /// Reports every target that has a result. Servers in `gone` have lost their server agent, and
    /// are down unless a check at a VIP shows that it still decapsulates.
    pub(super) fn reports(&self, gone: &BTreeSet<ServerId>) -> Vec<CheckReport> {
        let now = self.clock.now();
        let proven = self.found.iter().filter(|(_, it)| it.passed_at_vip);
        let gone = gone - &proven.map(|(target, _)| target.server).collect();
        let status = |target: &CheckTarget| {
            let found = self.found.get(target);
            let passes = found.and_then(|found| found.streak.up());
            let (down, age) = match (found, passes) {
                (Some(found), Some(false)) => {
                    let diagnostic = found.reason.as_ref().map(Reason::to_string);
                    let reason = match found.was_started() {
                        true => DownReason::CheckFailed(diagnostic.unwrap_or_default()),
                        false => DownReason::NotStarted(diagnostic.unwrap_or_default()),
                    };
                    (Some(reason), now.saturating_since(found.at))
                }
                _ if gone.contains(&target.server) => (Some(DownReason::AgentGone), Duration::ZERO),
                (Some(found), Some(true)) => (None, now.saturating_since(found.at)),
                _ => return None,
            };
            Some(CheckReport {
                target: target.clone(),
                down,
                age,
            })
        };
        self.running.keys().filter_map(status).collect()
    }
}

fn was_answered(outcome: &Result<Option<Role>, CheckError>) -> bool {
    outcome.as_ref().err().is_none_or(CheckError::was_answered)
}

/// Checks one target periodically until the task is aborted. Its large steps are boxed, because
/// each of thousands of tasks keeps room for its largest step.
async fn check_forever(
    checks: Arc<Checks>,
    dataplane: Arc<Dataplane>,
    target: CheckTarget,
    spec: Arc<CheckSpec>,
    first: Duration,
    mut pace: watch::Receiver<Pace>,
    results: ResultSender,
) {
    if let Some(vip) = spec.vip {
        Box::pin(dataplane.firewall().coverage().wait_for_probes(vip)).await;
    }
    let first = tokio::time::Instant::now() + first;
    tokio::time::sleep_until(first).await;
    let mut schedule = Schedule::default();
    let mut history = History::default();
    let (mut failing_since, mut passes, mut last_pass) = (None, 0_u32, None);
    // No server logs a ping, and a change of the primary must be found at once.
    let may_rest = spec.check != Check::Ping && spec.standby_text().is_none();
    loop {
        let begun = tokio::time::Instant::now();
        let mut outcome = checks.check(&spec, &mut history).await;
        // The kernel routes the checks, and may know a route that the clients' packets cannot take.
        if outcome.is_ok() && dataplane.is_unreachable(spec.address) {
            outcome = Err(CheckError::Failed(Reason::NoRoute));
        }
        if was_answered(&outcome) {
            checks.replies.note_reply(Source::AnyServer);
            checks.replies.end_silence(Source::AnyServer);
        }
        failing_since = failing_since.or(Some(begun)).filter(|_| outcome.is_err());
        passes = if outcome.is_ok() {
            passes.saturating_add(1)
        } else {
            0
        };
        let delay = schedule.delay(outcome.is_ok(), spec.frequency, spec.fall);
        let next = round_down(begun, first) + delay;
        let pass = outcome.as_ref().ok().map(|it| (*it, history.passed_at_vip));
        let is_repeat = std::mem::replace(&mut last_pass, pass) == pass && passes > spec.rise;
        let result = CheckResult {
            target: target.clone(),
            took: begun.elapsed(),
            ended: tokio::time::Instant::now(),
            spec: Arc::clone(&spec),
            outcome,
            passed_at_vip: history.passed_at_vip,
            failing_for: failing_since.map_or(Duration::ZERO, |it| it.elapsed()),
        };
        if !Box::pin(results.send(result, is_repeat)).await {
            return;
        }
        match may_rest && passes >= spec.rise {
            true => rest(&mut pace, &target, next, spec.frequency).await,
            false => tokio::time::sleep_until(next).await,
        }
    }
}

/// Rounds `time` down to the [`GRID`] that begins at `first`.
fn round_down(time: tokio::time::Instant, first: tokio::time::Instant) -> tokio::time::Instant {
    time - Duration::from_nanos_u128((time - first).as_nanos() % GRID.as_nanos())
}

/// Waits for the next check of a target that passes. It is due at `next`, unless the pace is slow.
async fn rest(
    pace: &mut watch::Receiver<Pace>,
    target: &CheckTarget,
    next: tokio::time::Instant,
    frequency: Duration,
) {
    let was_doubted = pace.borrow().doubted.contains(target);
    for skipped in 0..BACKUP_SLOWDOWN {
        let doubt = pace.wait_for(|it| !was_doubted && it.doubted.contains(target));
        let is_urgent = tokio::time::timeout_at(next + frequency * skipped, doubt)
            .await
            .is_ok();
        if is_urgent || !pace.borrow().is_slow {
            return;
        }
    }
}

/// Decides when one target is checked next.
#[derive(Debug, Default)]
struct Schedule {
    /// The number of consecutive checks that did not pass.
    failures: u32,
    has_passed: bool,
}

impl Schedule {
    /// Records a result, and returns the time from that check's start to the next one's.
    ///
    /// A failed check is repeated early until `fall` checks have failed, or if the target has never
    /// passed and so may still be starting. The delay doubles each time, up to `frequency`.
    fn delay(&mut self, passed: bool, frequency: Duration, fall: u32) -> Duration {
        if passed {
            (self.failures, self.has_passed) = (0, true);
            return frequency;
        }
        let factor = 2_u32.saturating_pow(self.failures);
        self.failures = self.failures.saturating_add(1);
        if self.has_passed && self.failures >= fall {
            return frequency;
        }
        let first = (frequency / 4).min(RETRY_DELAY_MAX);
        first.saturating_mul(factor).min(frequency)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_wakeup_does_not_shift_the_later_checks() {
        let (first, ms) = (tokio::time::Instant::now(), Duration::from_millis);
        for (begun, counted) in [(0, 0), (2, 0), (2009, 2000), (2512, 2510)] {
            assert_eq!(round_down(first + ms(begun), first), first + ms(counted));
        }
    }

    #[test]
    fn a_failed_check_is_repeated_early() {
        for (seconds, fall, results, delays_ms) in [
            (2, 2, "+--+-", [2_000, 500, 2_000, 2_000, 500]),
            (30, 4, "+----", [30_000, 1_000, 2_000, 4_000, 30_000]),
            (30, 1, "+--+-", [30_000; 5]),
            (5, 1, "----+", [1_000, 2_000, 4_000, 5_000, 5_000]),
        ] {
            let (mut schedule, frequency) = (Schedule::default(), Duration::from_secs(seconds));
            let delay = |sign| schedule.delay(sign == '+', frequency, fall).as_millis();
            let delays: Vec<u128> = results.chars().map(delay).collect();
            assert_eq!(delays, delays_ms, "{results} with fall={fall}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_skips_checks_until_something_is_in_doubt() {
        let target = CheckTarget::new(ServerId(1), "smtp");
        let (pace, ms) = (watch::Sender::default(), Duration::from_millis);
        // Returns the time until the next check, if the pace changes after 2.5 s.
        let wait = async |is_slow, doubted| {
            pace.send_replace(Pace {
                is_slow: true,
                ..Pace::default()
            });
            let (begun, mut paces) = (tokio::time::Instant::now(), pace.subscribe());
            let change = async {
                tokio::time::sleep(ms(2500)).await;
                pace.send_replace(Pace { is_slow, doubted });
            };
            tokio::join!(
                rest(&mut paces, &target, begun + ms(2000), ms(2000)),
                change
            );
            begun.elapsed()
        };
        assert_eq!(wait(true, [].into()).await, ms(10_000));
        assert_eq!(wait(false, [].into()).await, ms(4000));
        assert_eq!(wait(false, [target.clone()].into()).await, ms(2500));
    }
}
