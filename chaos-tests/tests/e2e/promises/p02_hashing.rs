//! P2, P6 and P11 for connections that go to their hashed servers without waiting for a record
//! (ADR-0032).

use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, ready};
use chaos_tests::nemesis::{Absence, Fault, OperationFault, Target};
use conf::Scheduler;
use dataplane_core::testing::{ACK, Packet, SYN};
use proto::admin::v1::GetCountersResponse;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use crate::common::{assert_unbroken, ensure, require_lab, retry, slow_tests, wait};
use crate::fixture::{Spec, TestCluster, start};

/// The maximum number of forged connections in one flood: enough for two minutes.
const FORGED_MAX: u16 = 12_000;

/// A successor that hashed over the current servers would lose these connections:
/// <https://github.com/metallb/metallb/issues/3>
fn idle_connections_survive_two_crashes(networks: usize, method: &str) {
    let spec = Spec::on_networks(networks, 3, 4).only_lines();
    let cluster = start!(spec.replace(" tunnel", method).scheduler(Scheduler::Maglev));
    let take_out = |server, absence| {
        let fault = Fault::Operation(OperationFault::ServerOut { server, absence });
        cluster.begin(fault, Target::AllAtms)
    };

    let removal = take_out(4, Absence::Removed);
    assert_unbroken(cluster.open_idle(40));
    let was_hashed = || cluster.counter_total("connection-at-home") > 0;
    wait("a hashed connection", was_hashed);

    let first = cluster.open_idle(40);
    let injected = cluster.fail_over(Fault::KILL);
    cluster.heal(&injected);
    removal.end();
    for (server, absence) in (1..).zip(Absence::ALL) {
        take_out(server, absence);
    }
    cluster.until("serv3 is dead and serv4 is checked", |status| {
        let added = status.server("serv4").and_then(|it| it.service("lines"));
        status.server("serv3").is_some_and(|it| it.down.is_some())
            && added.is_some_and(|it| it.healthy && !it.unchecked)
    });

    let second = cluster.open_idle(20);
    cluster.fail_over(Fault::KILL);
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
pub(super) fn while_busy(cluster: &TestCluster, port: u16, work: impl FnOnce()) {
    let (to, stop) = ((cluster.vip(), port).into(), AtomicBool::new(false));
    let connect = || {
        for _ in (0..60_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let _may_fail = TcpStream::connect_timeout(&to, Duration::from_millis(10));
            sleep(Duration::from_millis(5));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| cluster.inside("client", connect));
        let _stop = Stop(&stop);
        work();
    });
}

/// Waits until the engine of the active ATM sees few frames of the new connections (ADR-0065).
pub(super) fn wait_for_kernel(cluster: &TestCluster) {
    let (active, _) = cluster.active();
    let counts = || {
        let response = cluster.atmctl(&active, &["counters"]);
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
    if !ready() || dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let cluster = Spec::healthy(3, 3).start();
    while_busy(&cluster, LINES_PORT, || {
        wait_for_kernel(&cluster);
        let mut clients = vec![cluster.open_idle(20)];
        for atm in cluster.atms() {
            let has_all = || cluster.connections(&atm).is_ok_and(|all| all.len() >= 20);
            wait("a record of each connection", has_all);
        }
        let other = cluster.others(&cluster.active().0).remove(0);
        clients.push(cluster.open_idle(20));
        cluster.switchover(&other);
        for _ in 0..2 {
            wait_for_kernel(&cluster);
            clients.push(cluster.open_idle(20));
            let injected = cluster.fail_over(Fault::KILL);
            cluster.heal(&injected);
        }
        wait_for_kernel(&cluster);
        for client in clients {
            assert_unbroken(client);
        }
    });
}

/// Nearly 200 threads open connections. Each new limit replaces the kernel's map, and the smallest
/// one leaves it too little room.
fn no_connection_is_lost_in_the_kernel(networks: usize, method: &str) {
    if !ready() || dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let spec = Spec::on_networks(networks, 3, 3).only_lines();
    let spec = spec.replace(" tunnel", method).scheduler(Scheduler::Maglev);
    let cluster = spec.edit(|it| it.atm_pool.num_connections = 5000).start();
    let churn = cluster.fallible().churn(600, 10).unwrap();
    let open_more = || {
        let enough = churn.snapshot().talks_ok + 1000;
        wait("1,000 connections", || churn.snapshot().talks_ok >= enough);
    };
    let (mut idle, mut was_full) = (Vec::new(), false);
    for (server, (from, to)) in (1..).zip([(5000, 40), (40, 700), (700, 20_000)]) {
        idle.push(cluster.open_idle(40));
        let [from, to] = [from, to].map(|limit| format!("NumConnections {limit}"));
        let change = |text: &str| text.replace(&from, &to);
        let edited = cluster.fallible().edit(&cluster.active().0, change);
        assert_eq!(edited.unwrap().code, Some(0));
        open_more();
        was_full |= cluster.counter_total("send-offload-full") > 0;
        let absence = Absence::Drained;
        let fault = Fault::Operation(OperationFault::ServerOut { server, absence });
        let drain = cluster.begin(fault, Target::AllAtms);
        open_more();
        let injected = cluster.fail_over(Fault::KILL);
        drain.end();
        open_more();
        cluster.heal(&injected);
    }
    wait_for_kernel(&cluster);
    let report = churn.finish();
    assert!(was_full);
    assert_eq!(
        (report.talks_broken, report.talks_unanswered),
        (0, 0),
        "{report:?}"
    );
    for client in idle {
        assert_unbroken(client);
    }
}

slow_tests! {
    no_connection_is_lost_in_the_kernel_by_direct: no_connection_is_lost_in_the_kernel(1, " direct");
    no_connection_is_lost_in_the_kernel_by_nat: no_connection_is_lost_in_the_kernel(2, " nat");
}

#[test]
fn new_clients_are_served_while_all_disks_hang() {
    let cluster = start!(Spec::healthy(3, 3).faulty_disks());
    let before = cluster.lines(3);
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
    // Retry: the first connection waits for its record, which the stalled log never commits.
    wait("a new connection", || {
        let limit = Duration::from_millis(700);
        cluster.connect(cluster.target(), LINES_PORT, limit).is_ok()
    });
    let meanwhile = cluster.flowing_lines(10);

    ongoing.end();
    for atm in cluster.atms() {
        let has_all = || cluster.connections(&atm).is_ok_and(|all| all.len() >= 13);
        wait("a record of each connection", has_all);
    }
    assert_unbroken(before);
    assert_unbroken(meanwhile);
}

/// Starts a cluster with a connection table of `places` entries and a five-minute
/// `ConnectionTimeout`.
fn small_table(places: u32, scheduler: Scheduler) -> TestCluster {
    let spec = Spec::healthy(3, 3).edit(|config| {
        config.atm_pool.num_connections = places;
        config.atm_pool.connection_timeout = Duration::from_mins(5);
    });
    spec.scheduler(scheduler).start()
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
fn during_flood(cluster: &TestCluster, flags: &[u8], work: impl FnOnce()) {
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
        scope.spawn(|| cluster.inside("client", flood));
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
                cluster.switch_to_backup();
            }
            // Wait for enough SYNs to exceed the half-open limit, which is a quarter of the table.
            let enough = cluster.counter_total("connection-opened") + 200;
            let has_flooded = || cluster.counter_total("connection-opened") >= enough;
            wait("200 more SYNs", has_flooded);
            assert_unbroken(cluster.lines(3));
        }
    });
    let listed = cluster.connections(&cluster.active().0).unwrap();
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
        let is_full = || cluster.counter_total("packet-untracked") > 0;
        wait("a full table", is_full);
    });
    let lines = cluster.flowing_lines(20);
    cluster.fail_over(Fault::KILL);
    cluster.assert_survived(lines);
}
