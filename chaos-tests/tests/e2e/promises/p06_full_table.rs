//! With more clients than the connection table can hold, idle connections keep their entries and
//! new clients can still connect.
//!
//! The ignored test is the same at full size:
//!
//!     cargo test -p chaos-tests --test e2e p06_full_table -- --ignored --nocapture

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX, on_every_address, steady_configuration};
use chaos_tests::lab::{LINES_PORT, connector, heavy_load_lock, read_configuration};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use conf::Scheduler;
use dataplane_core::testing::{Packet, SYN};
use rustix::net::{SendFlags, sendto};

use super::p02_hashing::raw_socket;
use crate::common::{assert_unbroken, ensure, require_lab, retry, slow_tests};
use crate::fixture::{Spec, TestCluster, start};

/// Port of the first service of the example.
const GREETING_PORT: u16 = 25;
/// Idle time between two lines. It exceeds `ConnectionTimeout`, so idle entries are not protected
/// by the timeout.
const SILENCE: Duration = Duration::from_secs(3);

fn configuration(places: u32) -> String {
    let text = steady_configuration(3, 3).unwrap();
    let mut config = read_configuration("steady", &text).unwrap();
    config.atm_pool.num_connections = places;
    config.atm_pool.connection_timeout = Duration::from_secs(1);
    for pool in &mut config.server_pools {
        pool.check_port_frequency = Duration::from_secs(1);
    }
    conf::print(&config)
}

fn cluster(places: u32) -> TestCluster {
    Spec::file(configuration(places)).start()
}

/// Starts a cheap single-threaded server that sends its name to each client and closes.
fn greet(cluster: &TestCluster, server: &str) {
    let host = cluster.host(server);
    let listener = host.in_netns(|| TcpListener::bind(on_every_address(GREETING_PORT)));
    let (listener, name) = (listener.unwrap().unwrap(), server.to_owned());
    // The thread runs until the test program exits.
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = (&stream).write_all(name.as_bytes());
        }
    });
}

fn is_greeted(connect: impl Fn() -> io::Result<TcpStream>) -> io::Result<bool> {
    let mut name = String::new();
    let mut stream = connect()?;
    stream.set_read_timeout(Some(OPEN_MAX))?;
    stream.read_to_string(&mut name)?;
    Ok(name.starts_with("serv"))
}

/// Opens `count` connections at up to `rate` per second. Returns how many got no greeting.
fn come_and_go(cluster: &TestCluster, count: u64, rate: u32) -> u64 {
    let client = cluster.host("client");
    let to = SocketAddr::from((cluster.target(), GREETING_PORT));
    let connect = connector(client.namespace(), to, OPEN_MAX);
    cluster
        .wait_for("greetings", &cluster.atms(), SETTLE_MAX * 4, |_| {
            is_greeted(&connect).is_ok_and(|greeted| greeted)
        })
        .unwrap();
    let (next, lost, begun) = (AtomicU64::new(0), AtomicU64::new(0), Instant::now());
    thread::scope(|scope| {
        for _ in 0..64 {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    let due = Duration::from_secs_f64(number as f64 / f64::from(rate));
                    sleep(due.saturating_sub(begun.elapsed()));
                    let greeted = is_greeted(&connect);
                    if !matches!(greeted, Ok(true)) {
                        eprintln!("connection {number}: {greeted:?}");
                        lost.fetch_add(1, Ordering::Relaxed);
                    }
                    if number % 100_000 == 99_999 {
                        eprintln!("{} connections in {:?}", number + 1, begun.elapsed());
                    }
                }
            });
        }
    });
    eprintln!("{count} connections in {:?}", begun.elapsed());
    lost.into_inner()
}

/// Keeps `waiting` connections idle while `count` short ones pass through a table of `places`
/// entries. Then kills the active ATM, connects `new` clients, and opens `count / 10` more short
/// connections.
fn crowd(scheduler: Scheduler, places: u32, waiting: usize, count: u64, rate: u32, new: usize) {
    let cluster = start!(Spec::file(configuration(places)).scheduler(scheduler));
    for server in ["serv1", "serv2"] {
        greet(&cluster, server);
    }
    let idle = Client::open(Options::new(waiting, SILENCE), cluster.connector().unwrap()).unwrap();
    assert!(idle.wait_open(OPEN_MAX * 4), "{:#?}", idle.snapshot());
    assert_eq!(come_and_go(&cluster, count, rate), 0);

    let injected = cluster.fail_over(Fault::KILL);
    let begun = Instant::now();
    let options = Options::new(new, SILENCE);
    let arrivals = Client::open(options, cluster.connector().unwrap()).unwrap();
    assert!(
        arrivals.wait_open(OPEN_MAX * 4),
        "{:#?}",
        arrivals.snapshot()
    );
    eprintln!("{new} new clients connected in {:?}", begun.elapsed());
    assert_eq!(come_and_go(&cluster, count / 10, rate), 0);
    cluster.heal(&injected);
    for clients in [idle, arrivals] {
        assert_unbroken(clients);
    }
}

#[test]
fn the_table_follows_its_limit_without_a_restart() {
    require_lab!();
    let cluster = cluster(4);
    let apply = |places| {
        // With this timeout, no pause of the machine makes a connection evictable.
        let mut config = read_configuration("limit", &configuration(places)).unwrap();
        config.atm_pool.connection_timeout = Duration::from_mins(5);
        cluster.put_in_force(&conf::print(&config));
    };
    apply(1000);
    let lines = cluster.lines(50);
    apply(4);
    cluster.fail_over(Fault::KILL);
    cluster.assert_survived(lines);
}

#[test]
fn the_status_reports_evicted_connections() {
    let cluster = start!(Spec::file(configuration(16)).scheduler(Scheduler::Wrr));
    let mut open = Vec::new();
    retry("the notice", || {
        open.extend(cluster.connect(cluster.target(), LINES_PORT, Duration::from_millis(200)));
        let status: serde_json::Value = cluster.atmctl_json(&cluster.active().0, &["status"]);
        let notices = status["notices"].to_string();
        ensure(notices.contains("has evicted open connections"), notices)
    });
}

#[test]
fn idle_connections_survive_a_full_table() {
    crowd(Scheduler::Auto, 1_000, 100, 4_000, 200, 100);
}

/// Sends `rate` spoofed SYNs per second until `stop` is set, counting them in `sent`.
fn flood(to: SocketAddr, rate: u32, stop: &AtomicBool, sent: &AtomicU64) -> io::Result<()> {
    let SocketAddr::V4(to) = to else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    let socket = raw_socket();
    let begun = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let due = begun.elapsed().as_secs_f64() * f64::from(rate);
        while (sent.load(Ordering::Relaxed) as f64) < due {
            let number = sent.fetch_add(1, Ordering::Relaxed);
            // Use benchmarking addresses (RFC 2544), which never reply.
            let [.., a, b, c, d] = number.to_be_bytes();
            let from = (Ipv4Addr::new(198, 18 | a & 1, b, c), 1024 + u16::from(d));
            let syn = Packet::tcp(from, (*to.ip(), to.port()), SYN, b"");
            sendto(&socket, &syn.bytes(), SendFlags::empty(), &to)?;
        }
        sleep(Duration::from_millis(1));
    }
    Ok(())
}

slow_tests! {
    // With `wrr`, short connections also fill the replicated table, and an evicted connection has
    // no hashed server to fall back on.
    idle_connections_survive_a_table_full_of_records:
        crowd(Scheduler::Wrr, 1_000, 100, 4_000, 200, 100);
    idle_connections_survive_a_million_short_ones:
        crowd(Scheduler::Auto, 10_000, 1_000, 1_000_000, 2_000, 1_000);
    new_clients_connect_during_a_flood_of_syns: connect_during_a_flood(1_000);
    new_clients_connect_during_a_flood_that_needs_most_of_the_machine:
        connect_during_a_flood(20_000);
}

/// A flood of `rate` SYNs a second must not evict a real handshake before its round trip completes.
fn connect_during_a_flood(rate: u32) {
    const CLIENTS: usize = 100;
    require_lab!();
    let _lock = heavy_load_lock();
    let cluster = cluster(5 * rate);
    let to = SocketAddr::from((cluster.target(), LINES_PORT));
    let (stop, sent) = (AtomicBool::new(false), AtomicU64::new(0));
    let connected = thread::scope(|scope| {
        let flooding = scope.spawn(|| {
            let flood = || flood(to, rate, &stop, &sent);
            cluster.inside("client", flood).unwrap();
        });
        // Let the flood reach the half-open limit (a quarter of the table), which takes 1.3 s.
        sleep(Duration::from_secs(3));
        let connected = (0..CLIENTS).filter(|_| {
            let limit = Duration::from_secs(3);
            cluster.connect(to.ip(), to.port(), limit).is_ok()
        });
        let connected = connected.count();
        stop.store(true, Ordering::Relaxed);
        flooding.join().unwrap();
        connected
    });
    eprintln!("{connected} of {CLIENTS} connected, {sent:?} forged SYNs");
    assert!(connected * 100 >= CLIENTS * 95, "{connected} connected");
}
