//! Clients that open short connections, or send queries.

use std::io::{self, Read};
use std::iter;
use std::net::{SocketAddrV4, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{OPEN_MAX, eventually};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};

use super::IS_DEBUG;
use super::cpu::{CpuTimes, busy_percent};
use super::queries;
use super::sockets::GREET;
use crate::rig::{DIRECT, Rig, Route, Traffic, new_client, reused_client};

pub(crate) const CLIENTS: usize = 32;

/// The time allowed for the clients to start, and for a service to switch to hashing.
pub(crate) const WARM_UP: Duration = Duration::from_millis(200);
/// How long a route is measured in each turn, excluding the warm-up.
const TURN: Duration = Duration::from_millis(800);

/// The time that each finished connection took to connect, in µs.
pub(crate) struct Visits(Mutex<Vec<f64>>);

impl Visits {
    pub(crate) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Returns the connect times, skipping the first `count`.
    pub(crate) fn since(&self, count: usize) -> Vec<f64> {
        self.0.lock().unwrap()[count..].to_vec()
    }
}

/// The result of clients that connect as fast as they can.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rate {
    pub(crate) per_second: f64,
    /// CPU usage. A value well below 100 means that the rate was not CPU-bound.
    pub(crate) busy_percent: f64,
    /// The CPU time of the whole machine for each connection, in µs.
    pub(crate) cpu: f64,
}

/// Measures each route `turns` times, and returns their means. The routes take turns, because a
/// machine's speed drifts within seconds.
pub(crate) fn compare<const N: usize>(routes: [(&Rig, Route); N], turns: u32) -> [Rate; N] {
    let mut means = [Rate::default(); N];
    for _ in 0..turns {
        for (mean, (rig, route)) in means.iter_mut().zip(routes) {
            let rate = rate(rig, route);
            mean.per_second += rate.per_second / f64::from(turns);
            mean.busy_percent += rate.busy_percent / f64::from(turns);
            mean.cpu += rate.cpu / f64::from(turns);
        }
    }
    means
}

/// Measures one turn of a route.
fn rate(rig: &Rig, route: Route) -> Rate {
    run_during(rig, route, CLIENTS, Duration::ZERO, |visits| {
        sleep(WARM_UP);
        let (first, mut rate, mut inner) = (visits.count(), Rate::default(), 0);
        let cpu = CpuTimes::during(|| {
            let (before, begun) = (visits.count(), Instant::now());
            rate.busy_percent = busy_percent(|| sleep(TURN));
            inner = visits.count() - before;
            rate.per_second = inner as f64 / begun.elapsed().as_secs_f64();
        });
        // The clients go on while the threads' times are read, so half of that work counts.
        let outer = visits.count() - first;
        rate.cpu = cpu.total() / f64::midpoint(inner as f64, outer as f64);
        rate
    })
}

/// Fills the table's quota of closed connections, an eighth of the default size. Each new
/// connection then includes the cost of evicting an old one, as in a long run.
pub(crate) fn fill_table(rig: &Rig) {
    let count = if IS_DEBUG { 1000 } else { 33_000 };
    run_during(rig, DIRECT, CLIENTS, Duration::ZERO, |visits| {
        let is_full = || visits.count() > count;
        eventually("a table of closed connections", 4 * OPEN_MAX, is_full).unwrap();
    });
}

/// Runs clients during `work`. In total, they open at most one connection per `interval`.
pub(crate) fn run_during<T: Send>(
    rig: &Rig,
    route: Route,
    clients: usize,
    interval: Duration,
    work: impl FnOnce(&Visits) -> T + Send,
) -> T {
    let (visits, started) = (Visits(Mutex::default()), AtomicU32::new(0));
    let begun = Instant::now();
    let visit_when_due = || {
        let number = started.fetch_add(1, Relaxed);
        sleep((interval * number).saturating_sub(begun.elapsed()));
        let address = route.spread.map_or(route.address, |it| it(number));
        let time = visit(Route { address, ..route });
        let time = time.unwrap_or_else(|error| panic!("{}: {error}", route.name));
        visits.0.lock().unwrap().push(time.as_secs_f64() * 1e6);
    };
    thread::scope(|scope| {
        let work = scope.spawn(|| work(&visits));
        let client = || {
            while !work.is_finished() {
                visit_when_due();
            }
        };
        // Threads inherit the namespace.
        let all = || thread::scope(|scope| (0..clients).for_each(|_| _ = scope.spawn(client)));
        rig.lab().in_netns("client", all).unwrap();
        work.join().unwrap()
    })
}

/// Connects, reads one byte and the end of the stream, and closes. Returns the time to connect. The
/// calling thread must be in the client's namespace.
pub(crate) fn visit(route: Route) -> io::Result<Duration> {
    let client = match route.traffic {
        Traffic::Connections => new_client,
        Traffic::ReusedPorts => reused_client,
        Traffic::Queries => return queries::ask(route.address),
    };
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    // A reused port may still be in use by a slow connection.
    let mut attempts = iter::repeat_with(|| bind(&socket, &client()));
    attempts.find(|it| *it != Err(Errno::ADDRINUSE)).unwrap()?;
    let mut stream = TcpStream::from(socket);
    // The timeout for writing also limits `connect` (socket(7)).
    stream.set_write_timeout(Some(OPEN_MAX))?;
    stream.set_read_timeout(Some(OPEN_MAX))?;
    let begun = Instant::now();
    connect(&stream, &SocketAddrV4::new(route.address, GREET))?;
    let time = begun.elapsed();
    stream.read_exact(&mut [0])?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(time)
}
