//! Opens connections through the VIP continuously and just before each fault. Each acknowledged
//! connection must keep its server and carry numbered lines until the client closes it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::history::{Flow, Link, Op, Recorder};
use crate::lab::enter;
use crate::lines::{Client, ConnectionReport, Options, Report};
use crate::worker::lock;

/// Connect timeout. A SYN lost in a failover is retransmitted after 1, 3, 7 and 15 s.
const OPEN_MAX: Duration = Duration::from_secs(20);

/// Interval between a connection's lines.
const LINES_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between an idle connection's lines. It exceeds the connection's lifetime.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between groups of connections.
const GROUP_INTERVAL: Duration = Duration::from_secs(1);

/// Connections opened together.
const GROUP: usize = 3;

/// The number of busy connections, and of idle ones, opened just before a fault. Idle connections
/// send nothing, so the next active ATM cannot adopt them if they are unrecorded.
const BURST: usize = 8;

/// The number of connections that stay open for the whole run.
const LASTING: usize = 8;

/// The lifetime range of the short-lived connections. Some close during a failover, and others span
/// several faults.
const LIFE_MS: std::ops::Range<u64> = 500..30_000;

/// Time limit for closing a connection. It exceeds the total outage caused by one series of
/// overlapping faults.
const FINISH_MAX: Duration = Duration::from_secs(90);

/// The running connection workload.
pub(crate) struct Connections {
    commands: Sender<Command>,
    keeper: Option<JoinHandle<()>>,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) opened: AtomicU64,
    pub(crate) broken: AtomicU64,
}

enum Command {
    Burst,
    /// Closes the idle connections, stops the churn, and replies with the open connections.
    Settle(Sender<BTreeSet<SocketAddr>>),
    Finish,
}

impl Connections {
    /// Begins to open connections to `service` from the network namespace `namespace`.
    pub(crate) fn start(
        namespace: &str,
        service: SocketAddr,
        recorder: Recorder,
        seed: u64,
    ) -> io::Result<Self> {
        let (commands, taken) = channel();
        let maker = Maker::new(namespace, service, recorder);
        let counts = Arc::clone(&maker.counts);
        let keeper = Keeper {
            maker,
            rng: Pcg64::seed_from_u64(seed),
            live: Vec::new(),
            ending: Vec::new(),
        };
        let keeper = thread::Builder::new()
            .name("connections".to_owned())
            .spawn(move || keeper.run(&taken))?;
        Ok(Self {
            commands,
            keeper: Some(keeper),
            counts,
        })
    }

    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    pub(crate) fn burst(&self) {
        // Sending fails only if the worker has died, and then the run has already failed.
        let _ = self.commands.send(Command::Burst);
    }

    /// Closes the idle connections, stops the churn, and waits until no connection is half open or
    /// half closed. Returns the client addresses of the open ones.
    pub(crate) fn settle(&self) -> BTreeSet<SocketAddr> {
        let (done, is_done) = channel();
        // If the worker has died, the reply channel is dropped with the command.
        let _ = self.commands.send(Command::Settle(done));
        is_done.recv().unwrap_or_default()
    }
}

impl Drop for Connections {
    /// Closes all connections and records their final state.
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Finish);
        if let Some(keeper) = self.keeper.take() {
            let _ = keeper.join();
        }
    }
}

struct Keeper {
    maker: Maker,
    rng: Pcg64,
    live: Vec<(Instant, Group)>,
    ending: Vec<JoinHandle<()>>,
}

impl Keeper {
    fn run(mut self, commands: &Receiver<Command>) {
        let lasting = self.maker.open(Options::new(LASTING, LINES_INTERVAL)).ok();
        let mut due = Instant::now();
        let mut opens = true;
        loop {
            let now = Instant::now();
            if opens && now >= due {
                due = now + GROUP_INTERVAL;
                self.begin(GROUP, LINES_INTERVAL);
            }
            if opens {
                self.end_those_over(now);
            }
            let next = self.live.iter().map(|(until, _)| *until).min();
            let wait = next.map_or(due, |next| next.min(due));
            let wait = if opens { wait } else { now + GROUP_INTERVAL };
            match commands.recv_timeout(wait.saturating_duration_since(Instant::now())) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(Command::Burst) if opens => {
                    self.begin(BURST, LINES_INTERVAL);
                    self.begin(BURST, IDLE_INTERVAL);
                }
                Ok(Command::Burst) => {}
                Ok(Command::Settle(done)) => {
                    opens = false;
                    self.end_idle();
                    self.rest();
                    let groups = self.live.iter().map(|(_, group)| group).chain(&lasting);
                    let opened = groups.flat_map(|group| lock(&group.opened).clone());
                    let _ = done.send(opened.map(|one| one.link.client).collect());
                }
                Ok(Command::Finish) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        self.end_all();
        if let Some(group) = lasting {
            group.end(FINISH_MAX);
        }
    }

    fn begin(&mut self, count: usize, interval: Duration) {
        let life = self.rng.random_range(LIFE_MS);
        let until = Instant::now() + Duration::from_millis(life);
        if let Ok(group) = self.maker.open(Options::new(count, interval)) {
            self.live.push((until, group));
        }
    }

    fn end_those_over(&mut self, now: Instant) {
        self.ending.retain(|thread| !thread.is_finished());
        let (over, live) = std::mem::take(&mut self.live)
            .into_iter()
            .partition(|(until, _)| *until <= now);
        self.live = live;
        for (_, group) in over {
            self.end(group);
        }
    }

    /// Closes the idle connections. A connection that was unrecorded when its ATM crashed is not
    /// recorded while it stays idle, so it may be missing from the connection tables.
    fn end_idle(&mut self) {
        let idle = self.live.extract_if(.., |(_, group)| group.is_idle);
        for (_, group) in idle.collect::<Vec<_>>() {
            self.end(group);
        }
    }

    fn end(&mut self, group: Group) {
        let ending = thread::Builder::new().name("connections-end".to_owned());
        // If the thread cannot be spawned, these closes are missing from the history, which the
        // checker reports.
        if let Ok(thread) = ending.spawn(move || drop(group.end(FINISH_MAX))) {
            self.ending.push(thread);
        }
    }

    /// Waits until no connection is half open or half closed.
    fn rest(&mut self) {
        for (_, group) in &self.live {
            // Every connect succeeds or times out within this limit.
            group.wait_open();
        }
        for thread in self.ending.drain(..) {
            let _ = thread.join();
        }
    }

    fn end_all(&mut self) {
        for (_, group) in std::mem::take(&mut self.live) {
            self.end(group);
        }
        self.rest();
    }
}

/// Opens groups of connections to one service, and records their history.
pub(crate) struct Maker {
    namespace: String,
    service: SocketAddr,
    recorder: Recorder,
    groups: u64,
    counts: Arc<Counts>,
}

impl Maker {
    pub(crate) fn new(namespace: &str, service: SocketAddr, recorder: Recorder) -> Self {
        Self {
            namespace: namespace.to_owned(),
            service,
            recorder,
            groups: 0,
            counts: Arc::default(),
        }
    }

    /// Starts opening a group of connections. Overrides `options.prefix`.
    pub(crate) fn open(&mut self, options: Options) -> io::Result<Group> {
        self.groups += 1;
        let is_idle = options.interval == IDLE_INTERVAL;
        let options = Options {
            prefix: format!("g{}.", self.groups),
            ..options
        };
        let opened: Arc<Mutex<Vec<Opened>>> = Arc::default();
        let over = Arc::new(AtomicBool::new(false));
        let opener = Opener {
            namespace: self.namespace.clone(),
            service: self.service,
            recorder: self.recorder.clone(),
            opened: Arc::clone(&opened),
            over: Arc::clone(&over),
            counts: Arc::clone(&self.counts),
            next: Cell::new(0),
        };
        let client = Client::open(options, move || opener.open())?;
        Ok(Group {
            client,
            is_idle,
            opened,
            over,
            recorder: self.recorder.clone(),
            counts: Arc::clone(&self.counts),
        })
    }
}

/// A connection that was established.
#[derive(Clone, Copy, Debug)]
struct Opened {
    number: usize,
    process: u64,
    link: Link,
}

/// Opens the connections of one group, one after the other.
struct Opener {
    namespace: String,
    service: SocketAddr,
    recorder: Recorder,
    opened: Arc<Mutex<Vec<Opened>>>,
    over: Arc<AtomicBool>,
    counts: Arc<Counts>,
    next: Cell<usize>,
}

impl Opener {
    fn open(&self) -> io::Result<TcpStream> {
        let number = self.next.replace(self.next.get() + 1);
        if number == 0 {
            enter(&self.namespace).map_err(io::Error::other)?;
        }
        if self.over.load(Ordering::SeqCst) {
            return Err(io::Error::other("the group is at its end"));
        }
        let process = self.recorder.process();
        self.recorder.invoke(process, Op::open());
        let opened = TcpStream::connect_timeout(&self.service, OPEN_MAX)
            .and_then(|stream| Ok((stream.local_addr()?, stream)));
        match opened {
            Ok((client, stream)) => {
                self.recorder.ok(process, Op::opened(client, self.service));
                let link = Link {
                    client,
                    service: self.service,
                };
                lock(&self.opened).push(Opened {
                    number,
                    process,
                    link,
                });
                self.counts.opened.fetch_add(1, Ordering::Relaxed);
                Ok(stream)
            }
            // A reset is a definite failure. After any other error, the connection may still exist
            // on the other side.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                self.recorder.fail(process, Op::open());
                Err(error)
            }
            Err(error) => {
                self.recorder.info(process, Op::open());
                Err(error)
            }
        }
    }
}

/// Connections that were opened together and end together.
pub(crate) struct Group {
    client: Client,
    is_idle: bool,
    opened: Arc<Mutex<Vec<Opened>>>,
    over: Arc<AtomicBool>,
    recorder: Recorder,
    counts: Arc<Counts>,
}

impl Group {
    /// Waits until every connection is open or has failed. Returns whether all are open.
    pub(crate) fn wait_open(&self) -> bool {
        self.client.wait_open(OPEN_MAX)
    }

    /// Closes the connections gracefully within `limit`, and records and returns their final state.
    pub(crate) fn end(self, limit: Duration) -> Report {
        self.over.store(true, Ordering::SeqCst);
        // Every connect succeeds or times out within this limit.
        self.wait_open();
        let opened = lock(&self.opened).clone();
        for one in &opened {
            let op = Op::ConnectionClose {
                connection: one.link,
            };
            self.recorder.invoke(one.process, op);
        }
        let report = self.client.finish(limit);
        for one in &opened {
            let reported = report.per_connection.iter().find(|reported| {
                reported
                    .token
                    .rsplit_once('.')
                    .is_some_and(|(_, number)| number.parse() == Ok(one.number))
            });
            let flow = flow(one.link, reported);
            if !flow.alive {
                self.counts.broken.fetch_add(1, Ordering::Relaxed);
            }
            self.recorder.fact(Op::ConnectionFlow(Box::new(flow)));
            let op = Op::ConnectionClose {
                connection: one.link,
            };
            self.recorder.ok(one.process, op);
        }
        report
    }
}

/// Converts a connection's report into an entry for the history.
fn flow(connection: Link, reported: Option<&ConnectionReport>) -> Flow {
    let none = ConnectionReport::default();
    let known = reported.unwrap_or(&none);
    let ended = match (reported, &known.server) {
        (None, _) => Some("it was opened and is not in the client's report".to_owned()),
        (Some(_), None) => Some(format!(
            "no server ever welcomed it: {}",
            known.ended.as_deref().unwrap_or("silence")
        )),
        (Some(_), Some(_)) => known.ended.clone(),
    };
    Flow {
        connection,
        server: known.server.clone().unwrap_or_default(),
        alive: known.alive && known.server.is_some(),
        ended,
        sent: known.lines_sent,
        acknowledged: known.lines_acknowledged,
        received: known.lines_received,
        lost: known.lost,
        repeated: known.repeated,
        out_of_order: known.out_of_order,
    }
}
