//! Runs the programs of the `Notify` directives.
//!
//! Invariants: the daemon never blocks on a program, and the last role that a program receives is
//! the current one. From the MASTER notification until the calls for the next role have finished,
//! this ATM reports itself as promoted, and the other ATMs delay their promotion (ADR-0030). This
//! applies separately to each virtual host with its own `Notify` lines (docs/design/addresses.md).

mod order;
mod queues;
mod scope;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use checks::program::{Call, Privileges, ProgramExit, ProgramLimits};
use conf::{Config, NotifyState};
use failover::demotion::RUN_MAX;
use model::health::ClusterEvent;
use model::ids::Epoch;
use proto::admin::v1::Event;
use queues::{QueueKey, Queues};
use scope::{Scope, ScopeName};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::host::Run;
use crate::timing::{TICK, next_poll};

/// The polling interval while a change of role waits for a deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for each shutdown step: pending role changes, the `STOP` calls, and event calls.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Replaces [`STOP_MAX`] for the role changes of a promoted ATM, which may have to stop a database.
/// The systemd unit's `TimeoutStopSec` allows for twice this time.
const DEMOTION_AT_STOP_MAX: Duration = Duration::from_secs(20);
/// The maximum age of an event that a backup reports, in milliseconds. Older events may come from
/// replaying the log.
const RECENT_MS: u64 = 5000;

/// The progress of a planned stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StopPhase {
    #[default]
    Running,
    SwitchingOver,
    /// The switchover has ended. The daemon waits until the notifier has dropped its receiver.
    Notifying,
}

/// Counts the runs of `Notify` programs since the process started.
#[derive(Default)]
pub(crate) struct NotifyCounters {
    pub(crate) ok: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

/// A program's scope, its queue and its path, and how it ended if that is a failure.
type Finished = (ScopeName, QueueKey, String, Option<ProgramExit>);

struct Notifier {
    /// Converts an event to the form that the API and the programs have in common.
    convert: fn(&ClusterEvent) -> Event,
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    /// The startup configuration, replaced by the replicated one once the state has caught up.
    config: Arc<Config>,
    /// One scope for the top-level `Notify` lines, and one for each virtual host with its own.
    scopes: BTreeMap<ScopeName, Scope>,
    running: JoinSet<Finished>,
    /// The tasks that wait for the other ATMs' demotions.
    demotions: JoinSet<()>,
    is_stopping: bool,
    /// The sequence number of the last processed event.
    last_event: u64,
    /// The start time in Unix milliseconds. Earlier events are replayed from the log and have
    /// already been reported.
    started_ms: u64,
    /// True if this ATM owns the latest epoch.
    is_reporter: bool,
    /// The latest epoch of the cluster.
    epoch: Epoch,
}

/// Reports roles and events until a planned stop or `stop`, then calls each program with `STOP`.
pub(crate) async fn notify(
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    convert: fn(&ClusterEvent) -> Event,
    config: Config,
    mut phase: watch::Receiver<StopPhase>,
    stop: CancellationToken,
) {
    let mut state_watches = node.state_machine.watch();
    let (mut serving, mut kernel) = (node.serving.subscribe(), node.floating.subscribe());
    // While this ATM is in migration mode, the program that has the addresses runs the same
    // scripts.
    while serving.borrow_and_update().is_migrating {
        if *phase.borrow_and_update() != StopPhase::Running {
            return;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = phase.changed() => {}
            Ok(()) = serving.changed() => {}
        }
    }
    let mut fitness = node.local.monitor.changes();
    let mut notifier = Notifier {
        started_ms: node.unix_ms(),
        node,
        notified,
        convert,
        config: Arc::new(config),
        scopes: BTreeMap::new(),
        running: JoinSet::new(),
        demotions: JoinSet::new(),
        is_stopping: false,
        last_event: 0,
        is_reporter: false,
        epoch: Epoch(0),
    };
    loop {
        let now = *phase.borrow_and_update();
        if now != StopPhase::Running {
            notifier.begin_stop();
        }
        notifier.dispatch();
        let is_waiting = notifier.scopes.values().any(Scope::awaits_addresses);
        if now == StopPhase::Notifying && !is_waiting {
            break;
        }
        let has_lines = notifier.config.all_notify().next().is_some();
        let is_polled = has_lines || is_waiting;
        let is_calm = notifier.scopes.values().all(Scope::is_settled);
        let pause = if is_calm { TICK } else { POLL_INTERVAL };
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = phase.changed() => {}
            Ok(()) = state_watches.changed() => {}
            Ok(()) = serving.changed() => {}
            Ok(()) = kernel.changed() => {}
            Ok(()) = fitness.changed() => {}
            () = next_poll(&*notifier.node.clock, pause), if is_polled => {}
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
        self.follow_config();
        for scope in self.scopes.values_mut() {
            scope.follow_role(&self.node, self.is_stopping, &mut self.demotions);
        }
        self.push_roles();
        let caller = Caller::new(&self.node, &self.config, self.epoch);
        if let Some(scope) = self.scopes.get_mut(&None) {
            for event in &events {
                let label = format!("{} {} {}", event.kind, event.server, event.service);
                let text = format!("{}: {}", label.trim_end(), event.text);
                let call = caller.call(scope, "EVENT", &text, Some((self.convert)(event)));
                let dropped = scope.queues.push_event(event.kind, || call.clone());
                self.notified.dropped.fetch_add(dropped, Ordering::Relaxed);
            }
        }
        self.start();
    }

    /// Updates each scope's `Notify` lines. A removed scope is kept until its programs finish.
    fn follow_config(&mut self) {
        let hosts = self.config.virtual_hosts.iter();
        let hosts = hosts.filter(|host| !host.notify.is_empty());
        let mut lines = BTreeMap::new();
        for host in hosts.map(Some).chain([None]) {
            let name = host.map(|host| host.host.to_string());
            let scope = self.scopes.entry(name.clone());
            let scope = scope.or_insert_with(|| Scope::new(name.clone()));
            scope.vips = Vec::from_iter(host.into_iter().flat_map(|it| it.virtual_addresses()));
            lines.insert(name, &host.map_or(&self.config.notify, |it| &it.notify)[..]);
        }
        self.scopes.retain(|name, scope| {
            scope
                .queues
                .set_lines(lines.get(name).copied().unwrap_or_default());
            lines.contains_key(name) || scope.queues.is_changing_role()
        });
    }

    /// Queues each scope's latest role for the `Notify` lines that have not received it yet.
    fn push_roles(&mut self) {
        let caller = Caller::new(&self.node, &self.config, self.epoch);
        for scope in self.scopes.values_mut().filter(|it| it.queues.has_lines()) {
            let Some((state, text)) = scope.role.clone() else {
                continue;
            };
            let text = format!("{} {text}", caller.atm);
            let call = caller.call(scope, &state.as_str().to_uppercase(), &text, None);
            scope.is_promoted |= state == NotifyState::Master;
            let dropped = scope.queues.push_role(state, || call.clone());
            self.notified.dropped.fetch_add(dropped, Ordering::Relaxed);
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
            let (Some(current), Some(leader_epoch)) = (state.current(), state.leader_epoch())
            else {
                return Vec::new();
            };
            self.config = Arc::clone(&current.config);
            self.epoch = self.epoch.max(leader_epoch.epoch);
            let was_reporter = std::mem::replace(
                &mut self.is_reporter,
                leader_epoch.name == self.node.local.name,
            );
            let after = std::mem::replace(&mut self.last_event, state.events().last());
            let from_ms = match (was_reporter, self.is_reporter) {
                (true, true) if self.node.has_leader_lease() => 0,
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
        for scope in self.scopes.values_mut() {
            // At a planned stop, the `STOP` calls are part of the demotion.
            scope.is_promoted &=
                scope.is_master() || self.is_stopping || scope.queues.is_changing_role();
        }
        let local = &self.node.local;
        let promoted = self.scopes.values().filter(|scope| scope.is_promoted);
        *local.promoted.lock() = promoted.map(|scope| scope.name.clone()).collect();
        let failed = self.scopes.values().flat_map(|it| it.queues.failed());
        local.monitor.observe(
            Kind::NotifyFailed,
            failed.map(|path| Finding::new(path, "")),
        );
        let late = self.scopes.values().filter_map(|it| it.late_promotion());
        local.monitor.observe(Kind::PromotionLate, late);
        let time = match self.is_stopping {
            true => self.stop_limit(),
            false => RUN_MAX,
        };
        let jobs = self.scopes.values_mut().flat_map(|scope| {
            let jobs = scope.queues.start().into_iter();
            jobs.map(|(key, job)| (scope.name.clone(), key, job))
        });
        for (scope, key, job) in jobs {
            let (programs, path) = (self.node.programs.clone(), job.program.path);
            let run = Run {
                path: path.clone(),
                rights: Privileges::Full(job.program.user),
                call: job.call,
                limits: ProgramLimits::within(time),
            };
            let (ignores_status, args) = (job.ignores_status, job.args);
            self.running.spawn(async move {
                let ended = programs.run(run).await.without(&args);
                let is_ignored = ignores_status && matches!(ended, ProgramExit::Exited { .. });
                let failure = (!ended.is_healthy() && !is_ignored).then_some(ended);
                (scope, key, path, failure)
            });
        }
    }

    fn finish(&mut self, (scope, key, program, failure): Finished) {
        if let Some(ended) = &failure {
            warn!(program, %ended, "a Notify program failed");
            self.notified.failed.fetch_add(1, Ordering::Relaxed);
        } else {
            self.notified.ok.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(scope) = self.scopes.get_mut(&scope) {
            scope.queues.finish(key, program, failure.is_some());
        }
    }

    /// Prevents a switchover to this ATM while it shuts down.
    fn begin_stop(&mut self) {
        self.is_stopping = true;
        self.node.local.monitor.set_if(Kind::Stopping, true);
    }

    fn stop_limit(&self) -> Duration {
        match self.scopes.values().any(|scope| scope.is_promoted) {
            true => DEMOTION_AT_STOP_MAX,
            false => STOP_MAX,
        }
    }

    /// Finishes the role changes, reports `STOP`, and waits briefly for pending event calls.
    async fn stop(&mut self) {
        self.begin_stop();
        self.drain(self.stop_limit(), Queues::is_changing_role)
            .await;
        for scope in self.scopes.values_mut() {
            scope.role = Some((NotifyState::Stop, "is ending".to_owned()));
        }
        self.push_roles();
        self.start();
        self.drain(self.stop_limit(), Queues::is_changing_role)
            .await;
        for scope in self.scopes.values_mut() {
            scope.is_promoted = false;
        }
        self.start();
        self.drain(STOP_MAX, |_| true).await;
    }

    /// Runs queued calls while `is_busy` returns true. Kills all programs once `limit` has elapsed.
    async fn drain(&mut self, limit: Duration, is_busy: fn(&Queues) -> bool) {
        let all = async {
            while self.scopes.values().any(|scope| is_busy(&scope.queues))
                && let Some(Ok(ended)) = self.running.join_next().await
            {
                self.finish(ended);
                self.start();
            }
        };
        if timeout(limit, all).await.is_err() {
            warn!(?limit, "Notify programs did not end in time at shutdown");
            self.running.shutdown().await;
            for scope in self.scopes.values_mut() {
                scope.queues.clear();
            }
        }
    }
}

/// The context shared by all calls.
struct Caller<'a> {
    atm: &'a str,
    pool: &'a str,
    /// The latest epoch of the cluster.
    epoch: Epoch,
}

impl<'a> Caller<'a> {
    fn new(node: &'a Node, config: &'a Config, epoch: Epoch) -> Self {
        let (atm, pool) = (node.local.name.as_str(), config.atm_pool.name.as_str());
        Self { atm, pool, epoch }
    }

    /// Builds keepalived's arguments, and the JSON for standard input.
    fn call(&self, scope: &Scope, state: &str, text: &str, event: Option<Event>) -> Call {
        let atm = self.atm;
        let epoch = self.epoch.max(scope.own_epoch).0;
        let input =
            json!({ "atm": atm, "state": state, "epoch": epoch, "text": text, "event": event });
        let instance = scope.name.as_deref().unwrap_or(self.pool);
        Call {
            arguments: ["INSTANCE", instance, state, "100"]
                .map(str::to_owned)
                .into(),
            input: format!("{input}\n"),
            epoch: Some(scope.own_epoch.0),
        }
    }
}
