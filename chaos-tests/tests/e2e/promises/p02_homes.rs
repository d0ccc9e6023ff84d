//! P2, P6 and P11 for connections that go to their homes without waiting for a record (ADR-0032).

use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, SETTLE_MAX, Status, eventually, only_lines, steady_configuration,
    steady_configuration_on, with_scheduler,
};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{LINES_PORT, Lab, read_configuration, ready};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::{Absence, DiskFault, Fault, Nemesis, OperationFault, Target};
use conf::Scheduler;
use dataplane_core::testing::{ACK, Packet, SYN};
use proto::admin::v1::GetCountersResponse;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use crate::common::{
    assert_survived, assert_unbroken, counter_total, ensure, flowing_lines, require_lab, retry,
    slow_tests, start_injectable, wait_for_status,
};

/// The interval between the lines of an idle connection. Longer than any test.
const IDLE: Duration = Duration::from_secs(60);

/// The maximum number of forged connections in one flood: enough for two minutes.
const FORGED_MAX: u16 = 12_000;

fn open_idle(cluster: &Cluster, count: usize) -> Client {
    let client = Client::open(Options::new(count, IDLE), cluster.connector().unwrap()).unwrap();
    assert!(client.wait_open(OPEN_MAX), "{:#?}", client.snapshot());
    client
}

/// A successor that hashed over the current servers would lose these connections:
/// <https://github.com/metallb/metallb/issues/3>
fn idle_connections_survive_two_crashes(networks: usize, method: &str) {
    require_lab!();
    let text = only_lines(&steady_configuration_on(networks, 3, 4).unwrap()).unwrap();
    let text = with_scheduler(&text.replace(" tunnel", method), Scheduler::Maglev).unwrap();
    let cluster = Cluster::start_with(Lab::builder().conf(text).networks(networks)).unwrap();
    let nemesis = Nemesis::new(&cluster);
    let take_out = |server, absence| {
        let fault = Fault::Operation(OperationFault::ServerOut { server, absence });
        nemesis.inject(Target::AllAtms, fault).unwrap().1
    };
    let until = |what, holds: fn(&Status) -> bool| {
        let holds = |status: &Status| status.active.is_some() && holds(status);
        wait_for_status(&cluster, what, &cluster.atms(), holds);
    };
    let mut removal = take_out(4, Absence::Removed);
    assert_unbroken(open_idle(&cluster, 40));
    let went_home = || counter_total(&cluster, "connection-at-home") > 0;
    eventually("a connection at its home", SETTLE_MAX, went_home).unwrap();

    let first = open_idle(&cluster, 40);
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    cluster.heal(&injected).unwrap();
    removal.run(&nemesis).unwrap();
    for (server, absence) in (1..).zip(Absence::ALL) {
        take_out(server, absence);
    }
    until("serv3 is dead and serv4 is checked", |status| {
        let added = status.server("serv4").and_then(|it| it.service("lines"));
        status.server("serv3").is_some_and(|it| it.down.is_some())
            && added.is_some_and(|it| it.healthy && !it.unchecked)
    });

    let second = open_idle(&cluster, 20);
    cluster.fail_over(Fault::KILL).unwrap();
    let servers: Vec<_> = second.snapshot().servers.into_keys().collect();
    assert_eq!(servers, ["serv4"]);
    assert_unbroken(first);
    assert_unbroken(second);
}

#[test]
fn idle_connections_survive_two_crashes_while_all_servers_change() {
    idle_connections_survive_two_crashes(1, " tunnel");
}

slow_tests! {
    idle_connections_survive_two_crashes_by_direct:
        idle_connections_survive_two_crashes(1, " direct");
    idle_connections_survive_two_crashes_by_nat: idle_connections_survive_two_crashes(2, " nat");
}

/// Runs `work` while the client opens and closes up to 200 connections a second to `port`, for at
/// most five minutes. The client does not retransmit SYNs.
pub(super) fn while_busy(cluster: &Cluster, port: u16, work: impl FnOnce()) {
    let (to, stop) = ((cluster.vip(), port).into(), AtomicBool::new(false));
    let connect = || {
        for _ in (0..60_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let _may_fail = TcpStream::connect_timeout(&to, Duration::from_millis(10));
            sleep(Duration::from_millis(5));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| cluster.lab().in_netns("client", connect).unwrap());
        let _stop = Stop(&stop);
        work();
    });
}

/// Waits until the engine of the active ATM sees few frames of the new connections (ADR-0034).
pub(super) fn wait_for_kernel(cluster: &Cluster) {
    let (active, _) = cluster.active().unwrap();
    let counts = || {
        let response = cluster.atmctl(&active, &["counters"]).unwrap();
        let all = response.json::<GetCountersResponse>().unwrap().counters;
        [
            all["connection-at-home"],
            all["transmit"] - all["offloaded"],
        ]
    };
    retry("short connections in the kernel", || {
        let before = counts();
        sleep(Duration::from_secs(1));
        let after = counts();
        let [opened, by_engine] = [0, 1].map(|at| after[at] - before[at]);
        let seen = format!("{opened} connections, {by_engine} frames by the engine");
        ensure(opened >= 20 && by_engine < opened / 2, seen)
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn connections_that_the_kernel_has_opened_survive_a_switchover_and_two_crashes() {
    if !ready() || dataplane_bpf::Kernel::load(0, 0).is_err() {
        return;
    }
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    while_busy(&cluster, LINES_PORT, || {
        wait_for_kernel(&cluster);
        let mut clients = vec![open_idle(&cluster, 20)];
        for atm in cluster.atms() {
            let has_all = || cluster.connections(&atm).is_ok_and(|all| all.len() >= 20);
            eventually("a record of each connection", SETTLE_MAX, has_all).unwrap();
        }
        let other = cluster.others(&cluster.active().unwrap().0).remove(0);
        clients.push(open_idle(&cluster, 20));
        cluster.switchover(&other).unwrap();
        for _ in 0..2 {
            wait_for_kernel(&cluster);
            clients.push(open_idle(&cluster, 20));
            let injected = cluster.fail_over(Fault::KILL).unwrap();
            cluster.heal(&injected).unwrap();
        }
        wait_for_kernel(&cluster);
        for client in clients {
            assert_unbroken(client);
        }
    });
}

#[test]
fn new_clients_are_served_while_all_disks_hang() {
    require_lab!();
    let lab = Lab::builder().conf(only_lines(&steady_configuration(3, 3).unwrap()).unwrap());
    let cluster = start_injectable(lab, &Injectors::for_disk_faults());
    let before = cluster.lines(3).unwrap();
    let nemesis = Nemesis::new(&cluster);
    let hang = Fault::Disk(DiskFault::HangSync);
    let (_, mut undo) = nemesis.inject(Target::AllAtms, hang).unwrap();
    // Retry: the first connection waits for its record, which the stalled log never commits.
    eventually("a new connection", SETTLE_MAX, || {
        let limit = Duration::from_millis(700);
        cluster.connect(cluster.target(), LINES_PORT, limit).is_ok()
    })
    .unwrap();
    let meanwhile = flowing_lines(&cluster, 10);

    undo.run(&nemesis).unwrap();
    for atm in cluster.atms() {
        let has_all = || cluster.connections(&atm).is_ok_and(|all| all.len() >= 13);
        eventually("a record of each connection", SETTLE_MAX, has_all).unwrap();
    }
    assert_unbroken(before);
    assert_unbroken(meanwhile);
}

/// Starts a cluster with a connection table of `places` entries and a five-minute
/// `ConnectionTimeout`.
fn small_table(places: u32, scheduler: Scheduler) -> Cluster {
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    config.atm_pool.num_connections = places;
    config.atm_pool.connection_timeout = Duration::from_mins(5);
    let text = with_scheduler(&conf::print(&config), scheduler).unwrap();
    Cluster::start_with(Lab::builder().conf(text)).unwrap()
}

/// Sets a flag when it is dropped, so that a failed assertion ends the flood.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(super) fn raw_socket() -> OwnedFd {
    let (family, raw) = (AddressFamily::INET, Some(ipproto::RAW));
    socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, raw).unwrap()
}

/// Runs `work` during a flood of 100 forged clients per second. Each client sends one segment per
/// entry of `flags`, with the sequence numbers of a handshake.
fn during_flood(cluster: &Cluster, flags: &[u8], work: impl FnOnce()) {
    let (to, stop) = (
        SocketAddrV4::new(cluster.vip(), LINES_PORT),
        AtomicBool::new(false),
    );
    let flood = || {
        let socket = raw_socket();
        for number in (0..FORGED_MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
            // Benchmarking addresses (RFC 2544) never reply.
            let [high, low] = number.to_be_bytes();
            let from = (Ipv4Addr::new(198, 18, high, low), 2000);
            for (sequence, flags) in (4711_u32..).zip(flags) {
                let packet = Packet::tcp(from, (*to.ip(), to.port()), *flags, b"").with(|it| {
                    it.payload[4..8].copy_from_slice(&sequence.to_be_bytes());
                    it.set_tcp_checksum();
                });
                sendto(&socket, &packet.bytes(), SendFlags::empty(), &to).unwrap();
            }
            sleep(Duration::from_millis(10));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| cluster.lab().in_netns("client", flood).unwrap());
        let _stop = Stop(&stop);
        work();
    });
}

/// Switches over four times during a SYN flood, as two rolling restarts would. Returns the number
/// of sync records that the flood leaves behind.
fn flood_and_switch_over(scheduler: Scheduler) -> usize {
    let cluster = small_table(400, scheduler);
    during_flood(&cluster, &[SYN], || {
        for round in 0..=4 {
            if round > 0 {
                let (active, _) = cluster.active().unwrap();
                cluster.switchover(&cluster.others(&active)[0]).unwrap();
            }
            // Wait for enough SYNs to exceed the half-open limit, which is a quarter of the table.
            let enough = counter_total(&cluster, "connection-opened") + 200;
            let has_flooded = || counter_total(&cluster, "connection-opened") >= enough;
            eventually("200 more SYNs", SETTLE_MAX, has_flooded).unwrap();
            assert_unbroken(cluster.lines(3).unwrap());
        }
    });
    let listed = cluster.connections(&cluster.active().unwrap().0).unwrap();
    listed.keys().filter(|it| it.starts_with("198.18.")).count()
}

#[test]
#[ignore = "slow: make test-full"]
fn a_flood_of_syns_leaves_nothing_for_a_successor() {
    if ready() {
        assert_eq!(flood_and_switch_over(Scheduler::Maglev), 0);
    }
}

/// Each ATM schedules the first SYNs round-robin, and therefore records them.
#[test]
#[ignore = "slow: make test-full"]
fn the_default_serves_clients_through_a_flood_and_four_switchovers() {
    if ready() {
        println!("{} records", flood_and_switch_over(Scheduler::Auto));
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn clients_are_served_when_forged_handshakes_have_filled_the_table() {
    require_lab!();
    let cluster = small_table(200, Scheduler::Auto);
    during_flood(&cluster, &[SYN, ACK], || {
        let is_full = || counter_total(&cluster, "packet-untracked") > 0;
        eventually("a full table", SETTLE_MAX, is_full).unwrap();
    });
    let lines = flowing_lines(&cluster, 20);
    cluster.fail_over(Fault::KILL).unwrap();
    assert_survived(&cluster, lines);
}
