//! P2 for connections whose first packets wait for a majority's memory (ADR-0066).

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, ready};
use chaos_tests::nemesis::{Fault, Target};
use conf::Scheduler;
use proto::admin::v1::GetCountersResponse;

use crate::common::{assert_unbroken, ensure, retry, slow_tests, with_host_option};
use crate::fixture::{Spec, TestCluster, start};

fn with_fast_path(spec: Spec) -> Spec {
    let spec = spec.lab(|lab| lab.settings("offload = 'auto'\n"));
    spec.only_lines()
}

/// Opens and closes connections one after the other. None may need a second SYN.
fn visit(cluster: &TestCluster, count: u64) {
    let to = (cluster.vip(), LINES_PORT).into();
    cluster.inside("client", || {
        for _ in 0..count {
            let stream = TcpStream::connect_timeout(&to, Duration::from_millis(900)).unwrap();
            let (mut reader, mut line) = (BufReader::new(&stream), String::new());
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            while reader.read_line(&mut line).unwrap() > 0 {}
        }
    });
}

/// Returns by how much these counters of the active ATM rise during `count` short connections.
fn rises<const N: usize>(cluster: &TestCluster, count: u64, names: [&str; N]) -> [u64; N] {
    let (active, _) = cluster.active();
    let read = || {
        let response = cluster.atmctl(&active, &["counters"]);
        let all = response.json::<GetCountersResponse>().unwrap().counters;
        names.map(|name| all[name])
    };
    let before = read();
    visit(cluster, count);
    let after = read();
    std::array::from_fn(|at| after[at] - before[at])
}

/// A loaded machine may delay an echo, so this waits for one clean series.
fn wait_for_kernel(cluster: &TestCluster, count: u64) {
    retry("connections without the engine", || {
        let names = ["connection-offloaded", "connection-reopened", "transmit"];
        let [opened, reopened, sent, offloaded, held] = rises(
            cluster,
            count,
            [names[0], names[1], names[2], "offloaded", "held"],
        );
        let by_engine = sent - offloaded + held;
        let seen = format!("{opened} and {reopened} by the kernel, {by_engine} by the engine");
        ensure(opened + reopened == count && by_engine == 0, seen)
    });
}

fn need_no_disk_and_no_engine(networks: usize, method: &str, by: Scheduler) {
    let spec = with_fast_path(Spec::on_networks(networks, 3, 3));
    let cluster = start!(spec.replace(" tunnel", method).scheduler(by));
    let records = ["replicator-entries", "replicator-committed"];
    // On a loaded machine, a connection may last long enough for a record.
    retry("1,000 connections without a record", || {
        let written = rises(&cluster, 1000, records);
        ensure(written == [0, 0], format!("{written:?}"))
    });
    if dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let mut clients = Vec::new();
    for _ in 0..2 {
        wait_for_kernel(&cluster, 100);
        clients.push(cluster.open_idle(20));
        let injected = cluster.fail_over(Fault::KILL);
        cluster.heal(&injected);
    }
    for client in clients {
        assert_unbroken(client);
    }
}

#[test]
fn short_wrr_connections_need_no_disk_and_no_engine() {
    need_no_disk_and_no_engine(1, " tunnel", Scheduler::Wrr);
}

#[test]
fn short_connections_by_full_nat_need_no_disk_and_no_engine() {
    need_no_disk_and_no_engine(1, " nat source=10.1.0.50", Scheduler::Wlc);
}

slow_tests! {
    short_connections_by_direct: need_no_disk_and_no_engine(1, " direct", Scheduler::Wlc);
    short_connections_by_nat: need_no_disk_and_no_engine(2, " nat", Scheduler::Wrr);
}

#[test]
fn connections_that_begin_while_all_disks_hang_survive_a_crash() {
    let spec = Spec::healthy(3, 3).only_lines().faulty_disks();
    let cluster = start!(spec.scheduler(Scheduler::Wrr));
    let (active, _) = cluster.active();
    let hang = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
    let client = cluster.open_idle(20);
    // By now the owner has asked in vain for their records.
    std::thread::sleep(Duration::from_millis(3500));
    let killed = cluster.begin(Fault::KILL, Target::Active);
    hang.end();
    cluster.wait_for_successor(&active);
    assert_unbroken(client);
    killed.end();
}

/// Stops a whole cluster, whose memory then has no note. `option` is that of the virtual host.
fn outlast_a_planned_stop_of_all(option: &str) {
    let spec = Spec::healthy(3, 3).witness().only_lines();
    let spec = spec.map(|text| with_host_option(text, option));
    let cluster = start!(spec.scheduler(Scheduler::Wrr));
    cluster.end("atm2");
    cluster.wait_for_flow(&cluster.flowing_lines(3));
    let client = cluster.open_idle(20);
    for host in ["atm1", "atm3"] {
        cluster.end(host);
    }
    for host in ["atm1", "atm3"] {
        cluster.inject(Fault::RESTART, host);
    }
    cluster.wait_for_successor("atm2");
    assert_unbroken(client);
}

#[test]
fn the_last_atm_records_its_notes_before_it_returns_its_node_lease() {
    outlast_a_planned_stop_of_all("prefer=10.1.0.1");
}

slow_tests! {
    the_last_atm_records_its_notes_before_it_stops: outlast_a_planned_stop_of_all("");
}

#[test]
fn the_peer_port_takes_over_when_the_datagrams_stop_passing() {
    if !ready() || dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let cluster = with_fast_path(Spec::healthy(3, 3))
        .scheduler(Scheduler::Wrr)
        .start();
    wait_for_kernel(&cluster, 50);
    let notes = ["udp dport 7410".to_owned()];
    cluster
        .lab()
        .drop_frames("notes", "forward", &notes)
        .unwrap();
    let [missed] = rises(&cluster, 200, ["echo-missed"]);
    assert!((1..50).contains(&missed), "{missed}");
    let client = cluster.open_idle(20);
    cluster.fail_over(Fault::KILL);
    assert_unbroken(client);
}
