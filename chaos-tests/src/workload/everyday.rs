//! Plays [everyday traffic](everyday) with real sockets.
//!
//! TCP clients speak the protocol of [`lines`](crate::lines), and UDP clients expect an echo. A
//! connection that is silent at the end speaks once more, to show that it has survived.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use checkers::Checker;
use conf::Protocol;
use everyday::{CLIENTS, Kind, Mix, SOURCES, Visit};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::client::runtime;
use crate::clock::monotonic_ns;
use crate::history::{Op, Recorder, Tally};
use crate::lab::{Lab, LabError};
use crate::worker::{Worker, lock};

/// The factor on the rates of the mix. It gives about eleven visits a second.
const LOAD: u32 = 15;
/// The most connections that stay open, and the most clients that vanish. Servers keep a socket for
/// each.
const LONG_MAX: u64 = 200;
/// The time limit for a new client. It covers three SYNs (RFC 6298).
const NEW_MAX: Duration = Duration::from_secs(5);
/// The time limit for a reply on an open connection. It exceeds any outage under test.
const REPLY_MAX: Duration = Duration::from_secs(100);
/// The number of failures that share a line of the history.
const FAILURES_PER_FACT: usize = 1000;

/// A service at one address, as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address as written in the file, and the port, such as `www.example.com tcp:80`.
    pub name: String,
    /// The address in the lab.
    pub address: SocketAddr,
    pub protocol: Protocol,
    /// The servers in the lab. Empty for a floating address, which the ATM's own host serves.
    pub servers: Vec<SocketAddr>,
    /// Whether P2 covers the service's connections.
    pub keeps_connections: bool,
}

/// The running clients. Dropping them waits for their last replies, and records the results.
pub(crate) struct Everyday {
    shared: Arc<Shared>,
    _worker: Worker,
}

#[derive(Default)]
struct Shared {
    tally: Mutex<Tally>,
    /// The number of connections that are open and silent.
    silent: AtomicU64,
    vanished: AtomicU64,
    is_ending: watch::Sender<bool>,
}

impl Everyday {
    /// Starts clients for the IPv4 `services`. Each client uses a service with its well-known port,
    /// or else any with its protocol.
    pub(crate) fn start(
        lab: &Lab,
        services: &[Endpoint],
        seed: u64,
        recorder: &Recorder,
    ) -> Result<Self, LabError> {
        let shared = Arc::new(Shared::default());
        let runtime = runtime().map_err(LabError::io("start a runtime"))?;
        let (own, services, recorder) = (Arc::clone(&shared), services.to_vec(), recorder.clone());
        let work = move |stop: &AtomicBool| {
            runtime.block_on(own.run(Mix::new(seed, 1), &services, &recorder, stop));
        };
        let _worker = Worker::start_inside(lab.host("client")?.namespace(), "everyday", work)?;
        Ok(Self { shared, _worker })
    }

    /// Gives the clients' addresses to the host `client`, and routes them like its own address.
    pub(crate) fn add_routes(lab: &Lab) -> Result<(), LabError> {
        let client = lab.host("client")?.address().to_string();
        for host in lab.hosts() {
            let Ok(route) = host.capture_stdout(["ip", "route", "get", &client]) else {
                continue;
            };
            let mut words = route.split_whitespace().skip_while(|it| *it != "via");
            let route = match host.name() {
                "client" => format!("local {CLIENTS} dev lo"),
                _ => format!("{SOURCES} via {}", words.nth(1).unwrap_or(&client)),
            };
            host.capture_stdout(format!("ip route replace {route}").split(' '))?;
        }
        Ok(())
    }

    /// Returns the number of connections that are open and silent.
    pub(crate) fn silent(&self) -> u64 {
        self.shared.silent.load(Ordering::Relaxed)
    }

    /// Returns the number of clients that have vanished. No ATM can tell them from silent ones.
    pub(crate) fn vanished(&self) -> u64 {
        self.shared.vanished.load(Ordering::Relaxed)
    }
}

impl Shared {
    async fn run(
        self: Arc<Self>,
        mut mix: Mix,
        services: &[Endpoint],
        recorder: &Recorder,
        stop: &AtomicBool,
    ) {
        let flush = || {
            recorder.fact(Op::Traffic(Box::new(std::mem::take(&mut lock(
                &self.tally,
            )))))
        };
        let mut visits = JoinSet::new();
        while !stop.load(Ordering::Relaxed) {
            let (gap, visit) = mix.draw(|kind| self.load(kind));
            sleep(gap).await;
            if let Some(service) = choose(services, visit) {
                visits.spawn(Arc::clone(&self).play(visit, service.clone()));
            }
            while visits.try_join_next().is_some() {}
            if lock(&self.tally).failures.len() >= FAILURES_PER_FACT {
                flush();
            }
        }
        self.is_ending.send_replace(true);
        visits.join_all().await;
        flush();
    }

    fn load(&self, kind: Kind) -> u32 {
        let count = if kind == Kind::Vanishing {
            &self.vanished
        } else {
            &self.silent
        };
        if kind.is_long() && count.load(Ordering::Relaxed) >= LONG_MAX {
            0
        } else if kind == Kind::Syslog {
            // A run of a minute must have some bursts.
            10 * LOAD
        } else {
            LOAD
        }
    }

    async fn play(self: Arc<Self>, visit: Visit, service: Endpoint) {
        let (began, to) = (monotonic_ns(), service.address);
        let record = |checker, error: Option<&io::Error>| {
            // An earlier visit from the same port is still open, or in TIME_WAIT.
            let busy = [io::ErrorKind::AddrInUse, io::ErrorKind::AddrNotAvailable];
            if !error.is_some_and(|it| busy.contains(&it.kind())) {
                let Visit { kind, from, .. } = visit;
                let failure = error.map(|error| format!("{kind:?} from {from} to {to}: {error}"));
                lock(&self.tally).record(checker, began..monotonic_ns(), failure);
            }
        };
        match visit.kind {
            Kind::Lookup | Kind::Resolver => {
                record(Checker::NewServed, echo(visit, to).await.err().as_ref())
            }
            Kind::Syslog => record(Checker::Bursts, echo(visit, to).await.err().as_ref()),
            Kind::Scan => {
                if let Ok(open) = connect(visit, (to.ip(), visit.port).into()).await {
                    let _reset_on_drop = open.set_zero_linger();
                }
            }
            // The socket is gone before it would repeat its SYN.
            Kind::Forged => drop(timeout(Duration::ZERO, connect(visit, to)).await),
            Kind::Web | Kind::BehindNat | Kind::ImapIdle | Kind::Pooled | Kind::Vanishing => {
                let stream = connect(visit, to).await;
                record(Checker::NewServed, stream.as_ref().err());
                let Ok(stream) = stream else { return };
                let talk = self.talk(visit, stream);
                match service.keeps_connections {
                    true => record(Checker::OpenKept, talk.await.err().as_ref()),
                    false => record(
                        Checker::FloatingKept,
                        within(NEW_MAX, talk).await.err().as_ref(),
                    ),
                }
            }
        }
    }

    async fn talk(&self, visit: Visit, stream: TcpStream) -> io::Result<()> {
        let (mut stream, mut is_ending) = (BufReader::new(stream), self.is_ending.subscribe());
        // With an interval of a day, the server keeps silent too.
        ask(&mut stream, "HELLO visit 86400000\n", "WELCOME").await?;
        if visit.kind == Kind::Vanishing {
            self.vanished.fetch_add(1, Ordering::Relaxed);
            // A socket in repair mode closes without a packet.
            return Ok(setsockopt(stream.get_ref(), sockopt::TcpRepair, &1)?);
        }
        let further = visit.requests - 1;
        for number in 0..further {
            self.silent.fetch_add(1, Ordering::Relaxed);
            drop(timeout(visit.silence, is_ending.wait_for(|it| *it)).await);
            self.silent.fetch_sub(1, Ordering::Relaxed);
            ask(&mut stream, &format!("C visit {number}\n"), "A ").await?;
        }
        ask(&mut stream, &format!("BYE visit {further}\n"), "END").await
    }
}

fn choose(services: &[Endpoint], visit: Visit) -> Option<&Endpoint> {
    let fits = |service: &&Endpoint| {
        service.address.is_ipv4()
            && (service.protocol == Protocol::Udp) == visit.kind.is_udp()
            && (service.keeps_connections || !visit.kind.is_long())
    };
    let mut fitting = Vec::from_iter(services.iter().filter(fits));
    if fitting.iter().any(|it| it.address.port() == visit.port) {
        fitting.retain(|it| it.address.port() == visit.port);
    }
    Some(fitting[usize::from(visit.from.port()).checked_rem(fitting.len())?])
}

async fn connect(visit: Visit, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, sockopt::IpTransparent, &true)?;
    socket.bind(visit.from.into())?;
    within(NEW_MAX, socket.connect(to)).await
}

/// Sends `request`, and reads lines until one begins with `reply`.
async fn ask(stream: &mut BufReader<TcpStream>, request: &str, reply: &str) -> io::Result<()> {
    stream.write_all(request.as_bytes()).await?;
    let mut lines = stream.lines();
    while let Some(line) = within(REPLY_MAX, lines.next_line()).await? {
        if line.starts_with(reply) {
            return Ok(());
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Sends all datagrams of a visit at once, and waits for as many echoes.
async fn echo(visit: Visit, to: SocketAddr) -> io::Result<()> {
    let (socket, count) = (UdpSocket::bind(visit.from).await?, visit.requests);
    socket.connect(to).await?;
    for number in 0..count {
        socket.send(&number.to_be_bytes()).await?;
    }
    for arrived in 0..count {
        let lost =
            |error| io::Error::other(format!("{arrived} of {count} datagrams, then {error}"));
        within(NEW_MAX, socket.recv(&mut [0; 64]))
            .await
            .map_err(lost)?;
    }
    Ok(())
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}
