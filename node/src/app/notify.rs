//! Runs the programs of the `Notify` directives.
//!
//! Invariants: the daemon never blocks on a program. At most one instance of each program runs at a
//! time, role changes take priority over events, and the last role that a program receives is the
//! current one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agents::program::{Call, Privileges, ProgramExit, ProgramLimits};
use conf::Config;
use model::health::ClusterEvent;
use model::ids::Epoch;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::api::{self, NotifyCounters};
use crate::cluster::Node;
use crate::host::Run;

/// The lease is polled at this interval, because its expiry wakes no task.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RUN_MAX: Duration = Duration::from_mins(1);
/// The time allowed at shutdown for running programs to finish. The `STOP` call gets the same time
/// again.
const STOP_MAX: Duration = Duration::from_secs(2);
/// The maximum number of queued calls per program.
const WAITING_MAX: usize = 256;
/// The maximum age of an event that a backup reports, in milliseconds. Older events may come from
/// replaying the log.
const RECENT_MS: u64 = 5000;

const EVENT: &str = "EVENT";

/// A program's path and the user it runs as.
type ProgramKey = (String, String);

#[derive(Default)]
struct CallQueue {
    /// The role most recently queued for this program.
    state: &'static str,
    waiting: VecDeque<(&'static str, Call)>,
    is_running: bool,
}

struct Notifier {
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    /// The startup configuration, replaced by the replicated one once the state has caught up.
    config: Arc<Config>,
    queues: BTreeMap<ProgramKey, CallQueue>,
    running: JoinSet<(ProgramKey, ProgramExit)>,
    /// The sequence number of the last processed event.
    last_event: u64,
    /// The start time in Unix milliseconds. Earlier events are replayed from the log and have
    /// already been reported.
    started_ms: u64,
    /// True if this ATM owns the latest epoch.
    is_reporter: bool,
    epoch: Epoch,
}

/// Reports roles and events until `stop`, then calls each program with `STOP`.
pub(super) async fn notify(
    node: Arc<Node>,
    notified: Arc<NotifyCounters>,
    config: Config,
    stop: CancellationToken,
) {
    let mut state_watches = node.state_machine.watch();
    let mut notifier = Notifier {
        started_ms: node.unix_ms(),
        node,
        notified,
        config: Arc::new(config),
        queues: BTreeMap::new(),
        running: JoinSet::new(),
        last_event: 0,
        is_reporter: false,
        epoch: Epoch(0),
    };
    loop {
        notifier.dispatch(notifier.state());
        tokio::select! {
            () = stop.cancelled() => break,
            _ = state_watches.changed() => {}
            () = sleep(POLL_INTERVAL), if !notifier.queues.is_empty() || notifier.last_event == 0 => {}
            Some(Ok(ended)) = notifier.running.join_next() => notifier.finish(ended),
        }
    }
    notifier.drain().await;
    notifier.dispatch(("STOP", "is ending".to_owned()));
    notifier.drain().await;
}

impl Notifier {
    /// Returns this ATM's role as a keepalived state name and as a human-readable description.
    fn state(&self) -> (&'static str, String) {
        match self.node.fault() {
            _ if self.node.is_active() => ("MASTER", "is active".to_owned()),
            Some(why) => ("FAULT", format!("cannot serve clients: {why}")),
            None => ("BACKUP", "is a backup".to_owned()),
        }
    }

    /// Queues calls for a changed role and for new events, and starts idle programs.
    fn dispatch(&mut self, (state, text): (&'static str, String)) {
        let (events, config) = (self.new_events(), Arc::clone(&self.config));
        let (atm, epoch) = (&self.node.local.name, self.epoch.0);
        let call = |state, text: String, event: Option<&ClusterEvent>| {
            let arguments = ["INSTANCE", &config.atm_pool.name, state, "100"]
                .map(str::to_owned)
                .into();
            let event = event.map(api::event);
            let input =
                json!({ "atm": atm, "state": state, "epoch": epoch, "text": text, "event": event });
            (
                state,
                Call {
                    arguments,
                    input: format!("{input}\n"),
                },
            )
        };
        let mut before = std::mem::take(&mut self.queues);
        for line in &config.notify {
            let program = (line.program.path.clone(), line.program.user.clone());
            let known = before.remove(&program).unwrap_or_default();
            let queue = self.queues.entry(program).or_insert(known);
            if std::mem::replace(&mut queue.state, state) != state {
                queue
                    .waiting
                    .push_back(call(state, format!("{atm} {text}"), None));
            }
            for event in &events {
                if line
                    .events
                    .iter()
                    .any(|kind| kind == "all" || kind == event.kind.as_str())
                {
                    let label = format!("{} {} {}", event.kind, event.server, event.service);
                    let text = format!("{}: {}", label.trim_end(), event.text);
                    queue.waiting.push_back(call(EVENT, text, Some(event)));
                }
            }
            while queue.waiting.len() > WAITING_MAX {
                let oldest = queue.waiting.iter().position(|(state, _)| *state == EVENT);
                queue.waiting.remove(oldest.unwrap_or(0));
                self.notified.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        for (path, _) in before.keys() {
            self.node.local.readiness.notice(path, [].into());
        }
        // Keep tracking removed programs that are still running, so that re-adding one cannot start
        // a second instance.
        let running = before.into_iter().filter(|(_, queue)| queue.is_running);
        self.queues.extend(running.map(|(program, _)| {
            (
                program,
                CallQueue {
                    is_running: true,
                    ..CallQueue::default()
                },
            )
        }));
        self.start();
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
            (self.config, self.epoch) = (Arc::clone(&current.config), ownership.epoch);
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

    fn start(&mut self) {
        for (program, queue) in self
            .queues
            .iter_mut()
            .filter(|(_, queue)| !queue.is_running)
        {
            let role = queue.waiting.iter().position(|(state, _)| *state != EVENT);
            if let Some((_, call)) = queue.waiting.remove(role.unwrap_or(0)) {
                queue.is_running = true;
                let (programs, program) = (self.node.programs.clone(), program.clone());
                let run = Run {
                    path: program.0.clone(),
                    rights: Privileges::Full(program.1.clone()),
                    call,
                    limits: ProgramLimits::within(RUN_MAX),
                };
                self.running
                    .spawn(async move { (program, programs.run(run).await) });
            }
        }
    }

    fn finish(&mut self, (program, ended): (ProgramKey, ProgramExit)) {
        let (local_node, path) = (&self.node.local, &program.0);
        let failed = format!(
            "the Notify program {path} fails on {}: see the log there",
            local_node.name
        );
        local_node.readiness.notice(
            path,
            (!ended.is_healthy())
                .then_some(failed)
                .into_iter()
                .collect(),
        );
        if ended.is_healthy() {
            self.notified.ok.fetch_add(1, Ordering::Relaxed);
        } else {
            warn!(program = program.0, %ended, "a Notify program failed");
            self.notified.failed.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(queue) = self.queues.get_mut(&program) {
            queue.is_running = false;
        }
    }

    /// Gives the queued calls a short time to finish, then kills the rest.
    async fn drain(&mut self) {
        let all = async {
            while let Some(Ok(ended)) = self.running.join_next().await {
                self.finish(ended);
                self.start();
            }
        };
        let _too_slow = timeout(STOP_MAX, all).await;
        self.running.shutdown().await;
        self.queues.clear();
    }
}
