//! Takes the connection log from the engine, and passes it to its destination and to the API's
//! followers (ADR-0067).
//!
//! Invariant: only the log's own thread waits for the destination. Each queue before it is bounded,
//! and counts what it drops.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use dataplane_core::{Ending, LogLine, Verdict};
use model::Instant;
use model::state::State;
use proto::admin::v1;
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::host::log_sink;
use crate::settings::LogDestination;
use crate::timing::next_poll;

/// The intervals at which an ATM with a lease, and one without, takes the engine's lines.
const INTERVAL: Duration = Duration::from_millis(100);
const BACKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The batches that may wait for the destination, which may thus stall for 3 s.
const BATCHES_MAX: usize = 32;
/// The lines of one message to the followers, and the messages by which a follower may lag.
const PAGE: usize = 1000;
const PAGES_MAX: usize = 64;
/// How long a stopping ATM waits for its last lines to be written.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// Lines for the followers. `first` is the number of lines before them, including dropped ones.
pub(crate) struct Page {
    pub(crate) first: u64,
    pub(crate) lines: Vec<v1::LoggedConnection>,
}

pub(crate) struct ConnectionLog {
    pub(crate) followers: broadcast::Sender<Arc<Page>>,
    pub(crate) written: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

impl Default for ConnectionLog {
    fn default() -> Self {
        Self {
            followers: broadcast::Sender::new(PAGES_MAX),
            written: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }
}

struct Batch {
    first: u64,
    lines: Vec<LogLine>,
    /// The state at the last poll and now. A server may leave it with its last connection.
    states: [Arc<State>; 2],
    /// The time of the poll, and the same since 1970.
    now: (Instant, Duration),
}

/// Returns the names of the services that have `log=`.
pub(crate) fn logged_services(state: &State) -> impl Iterator<Item = &str> {
    let services = state
        .current()
        .into_iter()
        .flat_map(|it| &it.config.services);
    let logged = services.filter(|it| it.logs_one_in.is_some());
    logged.map(|it| it.name.as_str())
}

impl ConnectionLog {
    /// Runs until `stop`. It sleeps, and has no thread, while no service has `log=`.
    pub(crate) async fn run(
        self: Arc<Self>,
        node: Arc<Node>,
        destination: LogDestination,
        stop: CancellationToken,
    ) {
        let mut states = node.state_machine.watch();
        while !stop.is_cancelled() {
            let version = states.borrow_and_update().config;
            if node.read(|state| logged_services(state).next().is_some()) {
                Arc::clone(&self).pass_on(&node, &destination, &stop).await;
                node.local
                    .monitor
                    .set(Kind::ConnectionLogFails, None::<&str>);
            }
            let changed = async { states.wait_for(|it| it.config != version).await.is_ok() };
            if stop.run_until_cancelled(changed).await != Some(true) {
                return;
            }
        }
    }

    /// Runs until `stop`, or until no service has `log=`.
    async fn pass_on(
        self: Arc<Self>,
        node: &Arc<Node>,
        destination: &LogDestination,
        stop: &CancellationToken,
    ) {
        let (batches, unwritten) = mpsc::channel(BATCHES_MAX);
        let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
        let (log, own, sink) = (Arc::clone(&self), Arc::clone(node), destination.clone());
        let thread = std::thread::Builder::new().name("connection-log".into());
        let started = thread.spawn(move || {
            log.write(&own, unwritten, &sink);
            drop(ended);
        });
        node.local
            .monitor
            .set(Kind::ConnectionLogFails, started.err());
        let copy = || Arc::new(node.read(State::for_forwarding));
        let (mut state, mut first, mut goes_on) = (copy(), 0, true);
        while goes_on {
            let interval = if node.has_lease() {
                INTERVAL
            } else {
                BACKUP_INTERVAL
            };
            let poll = stop.run_until_cancelled(next_poll(&*node.clock, interval));
            goes_on = poll.await.is_some();
            let Ok(taken) = node.engine.take_log().await else {
                break;
            };
            let before = Arc::clone(&state);
            if node.state_machine.watch().borrow().generation != state.generation() {
                state = copy();
                goes_on &= node.read(|state| logged_services(state).next().is_some());
            }
            let count = taken.lines.len() as u64;
            let batch = Batch {
                first,
                lines: taken.lines,
                states: [before, Arc::clone(&state)],
                now: (node.clock.now(), node.clock.since_1970()),
            };
            first += count + taken.dropped;
            let unsent = batches.try_send(batch).map_or(count, |()| 0);
            if unsent > 0 {
                let why = Some("its destination is blocked, or too slow");
                node.local.monitor.set(Kind::ConnectionLogFails, why);
            }
            self.dropped
                .fetch_add(taken.dropped + unsent, Ordering::Relaxed);
        }
        drop(batches);
        let _late = timeout(FLUSH_MAX, has_ended).await;
    }

    fn write(&self, node: &Node, mut batches: mpsc::Receiver<Batch>, sink: &LogDestination) {
        let mut text = Vec::new();
        while let Some(batch) = batches.blocking_recv() {
            text.clear();
            for (lines, first) in batch.lines.chunks(PAGE).zip((batch.first..).step_by(PAGE)) {
                let lines = Vec::from_iter(lines.iter().map(|it| batch.describe(it, node)));
                for line in &lines {
                    let _into_memory = serde_json::to_writer(&mut text, line);
                    text.push(b'\n');
                }
                let _no_follower = self.followers.send(Arc::new(Page { first, lines }));
            }
            let written = log_sink::write(sink, &text);
            let counter = if written.is_ok() {
                &self.written
            } else {
                &self.dropped
            };
            counter.fetch_add(batch.lines.len() as u64, Ordering::Relaxed);
            // The condition ends by itself. On a full disk, each empty batch would end it too soon.
            if let Err(why) = written {
                node.local.monitor.set(Kind::ConnectionLogFails, Some(why));
            }
        }
    }
}

impl Batch {
    fn describe(&self, line: &LogLine, node: &Node) -> v1::LoggedConnection {
        let (key, states) = (line.key, || self.states.iter());
        let service = states().find_map(|it| it.services().get(&key.service));
        let server = |id| states().find_map(move |it| it.servers().get(&id));
        let server = line.binding.and_then(|it| server(it.server));
        let translated = server.and_then(|it| it.translated(line.binding?.source_port));
        let time = |at: Instant| {
            let since_1970 = self.now.1.saturating_sub(self.now.0.saturating_since(at));
            humantime::format_rfc3339_millis(UNIX_EPOCH + since_1970).to_string()
        };
        let reason = if let Ending::Refused(reason) = line.ending {
            Verdict::Drop(reason).name()
        } else {
            ""
        };
        let duration = line.end.saturating_since(line.start);
        let vip = service.map(|it| SocketAddr::new(it.vip, key.vip_port));
        v1::LoggedConnection {
            start: time(line.start),
            end: time(line.end),
            duration_ms: duration.as_millis().try_into().unwrap_or(u64::MAX),
            protocol: service.map_or("", |it| it.protocol.as_str()).to_owned(),
            client: SocketAddr::new(key.client, key.port).to_string(),
            vip: vip.map_or_else(String::new, |it| it.to_string()),
            service: service.map_or_else(String::new, |it| it.name.clone()),
            server: server.map_or_else(String::new, |it| it.name.clone()),
            translated: translated.map_or_else(String::new, |it| it.to_string()),
            outcome: line.ending.name().to_owned(),
            reason: reason.to_owned(),
            bytes_in: line.bytes.map(|it| it.0.into()),
            bytes_out: line.bytes.map(|it| it.1.into()),
            inherited: line.is_inherited,
            atm: node.local.name.clone(),
        }
    }
}
