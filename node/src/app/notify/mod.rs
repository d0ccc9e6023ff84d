//! Runs the programs of the `Notify` directives.
//!
//! Invariants: the daemon never blocks on a program, and the last role that a program receives is
//! the current one. From the moment that MASTER is reported until the calls for the next role have
//! ended, this ATM tells the others that it is promoted, and they do not promote (ADR-0030).

mod order;
mod queues;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agents::program::{Call, Privileges, ProgramExit, ProgramLimits};
use conf::{Config, NotifyState};
use model::demotion::RUN_MAX;
use model::health::ClusterEvent;
use model::ids::Epoch;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::api::{self, NotifyCounters};
use crate::cluster::Node;
use crate::cluster::readiness::Need;
use crate::host::Run;
use queues::{QueueKey, Queues};

/// The lease and the faults are polled at this interval, because they wake no task.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait for the floating addresses to appear before MASTER, or to disappear after it.
const ADDRESSES_MAX: Duration = Duration::from_secs(2);
/// The time allowed at shutdown for running role changes, for the `STOP` calls, and for events.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Replaces [`STOP_MAX`] for the role changes of a promoted ATM, which may have to stop a database.
/// `TimeoutStopSec` of the systemd unit leaves room for it twice.
const DEMOTION_AT_STOP_MAX: Duration = Duration::from_secs(20);
/// The maximum age of an event that a backup reports, in milliseconds. Older events may come from
/// replaying the log.
const RECENT_MS: u64 = 5000;

/// The progress of a planned stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StopPhase {
    #[default]
    Running,
    SwitchingOver,
    /// The switchover has ended. The daemon waits until the notifier has dropped its receiver.
    Notifying,
}

struct Notifier {
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    /// The startup configuration, replaced by the replicated one once the state has caught up.
    config: Arc<Config>,
    queues: Queues,
    /// The running programs, each with its queue and its path.
    running: JoinSet<(QueueKey, String, ProgramExit)>,
    /// The latest reported role, and its description for people.
    role: Option<(NotifyState, String)>,
    /// The time since which a change of role has been waiting for the floating addresses.
    addresses_awaited: Option<Instant>,
    /// The epoch for which this ATM waits, or has waited, for the other ATMs' demotions.
    awaited_epoch: Option<Epoch>,
    /// Holds that wait until it is over.
    demotions: JoinSet<()>,
    /// True from a promotion until the end of the demotion.
    is_promoted: bool,
    is_stopping: bool,
    /// The sequence number of the last processed event.
    last_event: u64,
    /// The start time in Unix milliseconds. Earlier events are replayed from the log and have
    /// already been reported.
    started_ms: u64,
    /// True if this ATM owns the latest epoch.
    is_reporter: bool,
    /// The latest epoch of the group.
    epoch: Epoch,
    /// The latest epoch in which this process has served. This is the programs' fencing token,
    /// because a demotion must not be able to pass for the successor.
    own_epoch: Epoch,
}

/// Reports roles and events until a planned stop or `stop`, then calls each program with `STOP`.
pub(super) async fn notify(
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    config: Config,
    mut phase: watch::Receiver<StopPhase>,
    stop: CancellationToken,
) {
    let mut state_watches = node.state_machine.watch();
    let mut addresses = node.floating_epoch.subscribe();
    let mut tracked = node.local.readiness.watch_tracked();
    let mut notifier = Notifier {
        started_ms: node.unix_ms(),
        node,
        notified,
        config: Arc::new(config),
        queues: Queues::default(),
        running: JoinSet::new(),
        role: None,
        addresses_awaited: None,
        awaited_epoch: None,
        demotions: JoinSet::new(),
        is_promoted: false,
        is_stopping: false,
        last_event: 0,
        is_reporter: false,
        epoch: Epoch(0),
        own_epoch: Epoch(0),
    };
    loop {
        let now = *phase.borrow_and_update();
        if now != StopPhase::Running {
            notifier.begin_stop();
        }
        notifier.dispatch();
        if now == StopPhase::Notifying && notifier.addresses_awaited.is_none() {
            break;
        }
        let is_polled = !notifier.config.notify.is_empty()
            || notifier.last_event == 0
            || notifier.addresses_awaited.is_some();
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = phase.changed() => {}
            Ok(()) = state_watches.changed() => {}
            // This also follows the expiry of the lease.
            Ok(()) = addresses.changed() => {}
            Ok(()) = tracked.changed() => {}
            () = sleep(POLL_INTERVAL), if is_polled => {}
            Some(_) = notifier.demotions.join_next() => {}
            Some(Ok(ended)) = notifier.running.join_next() => notifier.finish(ended),
        }
    }
    notifier.stop().await;
}

impl Notifier {
    /// Queues calls for a changed role and for new events, and starts idle programs.
    fn dispatch(&mut self) {
        let events = self.new_events();
        self.queues.set_lines(&self.config.notify);
        if let Some(role) = self.next_role() {
            self.role = Some(role);
        }
        self.push_role();
        for event in &events {
            let label = format!("{} {} {}", event.kind, event.server, event.service);
            let text = format!("{}: {}", label.trim_end(), event.text);
            let call = self.call("EVENT", &text, Some(event));
            let dropped = self.queues.push_event(event.kind, || call.clone());
            self.notified.dropped.fetch_add(dropped, Ordering::Relaxed);
        }
        self.start();
    }

    /// Returns this ATM's role and its description, or `None` while a change has to wait.
    fn next_role(&mut self) -> Option<(NotifyState, String)> {
        let serves = self.node.is_active() && !self.node.withholds_addresses();
        let lease = self.node.lease.current().filter(|_| serves);
        let epoch = lease.map(|lease| lease.epoch);
        if let Some(epoch) = epoch {
            (self.epoch, self.own_epoch) = (epoch, epoch);
        }
        let is_change = epoch.is_some() != self.is_master();
        if is_change || epoch.is_none() {
            self.await_demotions(epoch);
        }
        if is_change && *self.node.floating_epoch.borrow() != epoch {
            let since = self.addresses_awaited.get_or_insert_with(Instant::now);
            if since.elapsed() < ADDRESSES_MAX {
                return None;
            }
        }
        if epoch.is_some() && is_change && (self.is_stopping || !self.demotions.is_empty()) {
            // A stopping ATM does not wait for the addresses of a role that it will not report.
            self.addresses_awaited.take_if(|_| self.is_stopping);
            return None;
        }
        self.addresses_awaited = None;
        Some(match self.node.fault() {
            _ if epoch.is_some() => (NotifyState::Master, "is active".to_owned()),
            Some(why) => (NotifyState::Fault, format!("cannot serve clients: {why}")),
            None => (NotifyState::Backup, "is a backup".to_owned()),
        })
    }

    fn is_master(&self) -> bool {
        matches!(self.role, Some((NotifyState::Master, _)))
    }

    /// Starts to wait for the other ATMs before a promotion in `epoch`. `None` ends the wait.
    fn await_demotions(&mut self, epoch: Option<Epoch>) {
        if std::mem::replace(&mut self.awaited_epoch, epoch) == epoch {
            return;
        }
        self.demotions = JoinSet::new();
        let Some(epoch) = epoch.filter(|_| !self.config.notify.is_empty()) else {
            return;
        };
        let before = self.node.state_machine.predecessor();
        let before = before.filter(|before| before.ended && before.epoch.0 + 1 == epoch.0);
        let (node, predecessor) = (Arc::clone(&self.node), before.map(|before| before.name));
        self.demotions
            .spawn(async move { order::await_demotions(&node, predecessor).await });
    }

    /// Offers the latest role to all lines. Only those that have not had it yet run.
    fn push_role(&mut self) {
        let Some((state, text)) = self
            .role
            .as_ref()
            .filter(|_| !self.config.notify.is_empty())
        else {
            return;
        };
        let text = format!("{} {text}", self.node.local.name);
        let call = self.call(&state.as_str().to_uppercase(), &text, None);
        self.is_promoted |= *state == NotifyState::Master;
        let dropped = self.queues.push_role(*state, || call.clone());
        self.notified.dropped.fetch_add(dropped, Ordering::Relaxed);
    }

    /// Builds keepalived's arguments, and the JSON for standard input.
    fn call(&self, state: &str, text: &str, event: Option<&ClusterEvent>) -> Call {
        let (atm, epoch, event) = (&self.node.local.name, self.epoch.0, event.map(api::event));
        let input =
            json!({ "atm": atm, "state": state, "epoch": epoch, "text": text, "event": event });
        let arguments = ["INSTANCE", &self.config.atm_pool.name, state, "100"];
        Call {
            arguments: arguments.map(str::to_owned).into(),
            input: format!("{input}\n"),
            epoch: Some(self.own_epoch.0),
        }
    }

    /// Refreshes the configuration and epoch from the replicated state, and returns the new events
    /// that this ATM must report.
    fn new_events(&mut self) -> Vec<ClusterEvent> {
        // A stale configuration may name a program that must no longer run.
        if !self.node.has_caught_up() {
            return Vec::new();
        }
        let recent = self.node.unix_ms().saturating_sub(RECENT_MS);
        self.node.read(|state| {
            let (Some(current), Some(ownership)) = (state.current(), state.ownership()) else {
                return Vec::new();
            };
            self.config = Arc::clone(&current.config);
            self.epoch = self.epoch.max(ownership.epoch);
            let was_reporter = std::mem::replace(
                &mut self.is_reporter,
                ownership.name == self.node.local.name,
            );
            let after = std::mem::replace(&mut self.last_event, state.events().last());
            let from_ms = match (was_reporter, self.is_reporter) {
                (true, true) if self.node.is_active() => 0,
                (false, false) => return Vec::new(),
                // Around a failover, a duplicate notification is better than a lost one.
                _ => recent.max(self.started_ms),
            };
            state
                .events()
                .since(after)
                .filter(|event| event.at_ms >= from_ms)
                .cloned()
                .collect()
        })
    }

    /// Publishes whether this ATM is promoted and which programs fail, and starts idle programs.
    fn start(&mut self) {
        // At a planned stop, the `STOP` calls are part of the demotion.
        self.is_promoted &= self.is_master() || self.is_stopping || self.queues.is_changing_role();
        let (local, name) = (&self.node.local, &self.node.local.name);
        local.set_promoted(self.is_promoted);
        let notice = |path| format!("the Notify program {path} fails on {name}: see the log there");
        let notices = self.queues.failed().map(notice).collect();
        local.readiness.notice("notify", notices);
        let time = match self.is_stopping {
            true => self.stop_limit(),
            false => RUN_MAX,
        };
        for (key, job) in self.queues.start() {
            let (programs, path) = (self.node.programs.clone(), job.program.path);
            let run = Run {
                path: path.clone(),
                rights: Privileges::Full(job.program.user),
                call: job.call,
                limits: ProgramLimits::within(time),
            };
            self.running
                .spawn(async move { (key, path, programs.run(run).await) });
        }
    }

    fn finish(&mut self, (key, program, ended): (QueueKey, String, ProgramExit)) {
        if ended.is_healthy() {
            self.notified.ok.fetch_add(1, Ordering::Relaxed);
        } else {
            warn!(program, %ended, "a Notify program failed");
            self.notified.failed.fetch_add(1, Ordering::Relaxed);
        }
        self.queues.finish(key, program, !ended.is_healthy());
    }

    /// Keeps the other ATMs from passing the role to this one while it stops.
    fn begin_stop(&mut self) {
        self.is_stopping = true;
        let why = Some("its atmd is shutting down".to_owned());
        self.node.local.readiness.set_fault(Need::Running, why);
    }

    const fn stop_limit(&self) -> Duration {
        match self.is_promoted {
            true => DEMOTION_AT_STOP_MAX,
            false => STOP_MAX,
        }
    }

    /// Finishes the role changes, reports `STOP`, and gives the events a last chance.
    async fn stop(&mut self) {
        self.begin_stop();
        self.drain(self.stop_limit(), Queues::is_changing_role)
            .await;
        self.role = Some((NotifyState::Stop, "is ending".to_owned()));
        self.push_role();
        self.start();
        self.drain(self.stop_limit(), Queues::is_changing_role)
            .await;
        self.is_promoted = false;
        self.start();
        self.drain(STOP_MAX, |_| true).await;
    }

    /// Runs queued calls while `is_busy` holds. After `limit`, it kills all programs.
    async fn drain(&mut self, limit: Duration, is_busy: fn(&Queues) -> bool) {
        let all = async {
            while is_busy(&self.queues)
                && let Some(Ok(ended)) = self.running.join_next().await
            {
                self.finish(ended);
                self.start();
            }
        };
        if timeout(limit, all).await.is_err() {
            warn!(?limit, "Notify programs did not end in time at shutdown");
            self.running.shutdown().await;
            self.queues.clear();
        }
    }
}
