//! The operator's view of hashing (ADR-0032): `status`, drains, and the plans of servers.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::cluster::{OPEN_MAX, Status, only_lines, steady_configuration, with_scheduler};
use chaos_tests::lab::LINES_PORT;
use chaos_tests::nemesis::Fault;
use conf::Scheduler;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::{HomesStatus, SetServerStateResponse};

use crate::common::require_lab;
use crate::fixture::{Spec, TestCluster, start};

/// Returns a configuration whose only service always schedules by hash.
fn configuration() -> String {
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    with_scheduler(&text, Scheduler::Maglev).unwrap()
}

fn hashing(status: &Status) -> &HomesStatus {
    status.virtual_hosts[0].services[0].homes.as_ref().unwrap()
}

fn is_ok(status: &Status) -> bool {
    let assessment = status.assessment.as_ref();
    assessment.is_some_and(|assessment| assessment.level() == Level::Ok)
}

fn start() -> TestCluster {
    let cluster = Spec::file(configuration()).start();
    cluster.until("OK", is_ok);
    cluster
}

fn drain(cluster: &TestCluster, server: &str) -> SetServerStateResponse {
    let output = cluster.admin(&format!("server drain {server}"));
    output.json().unwrap()
}

#[test]
fn after_a_crash_the_hash_table_waits_for_unsynced_connections_and_the_cluster_is_ok() {
    require_lab!();
    let cluster = start();
    let injected = cluster.fail_over(Fault::KILL);
    assert!(hashing(&injected.status).orphans);
    cluster.heal(&injected);

    assert!(drain(&cluster, "serv3").orphans);
    let status = cluster.until("OK while the hash table waits", |status| {
        is_ok(status) && hashing(status).leaving.len() == 1
    });
    let hashing = hashing(&status);
    assert!(hashing.moving && hashing.orphans, "{hashing:?}");
    assert!(hashing.leaving[0].starts_with("serv3"), "{hashing:?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn after_a_switchover_the_hash_table_is_committed_at_once() {
    require_lab!();
    let cluster = start();
    let is_table_committed = |status: &Status| *hashing(status) == HomesStatus::default();
    cluster.until("a committed hash table", is_table_committed);
    let lines = cluster.lines(30);
    // The connections are less than a second old, so most have no record yet.
    let drained = drain(&cluster, "serv3");
    let report = lines.snapshot();
    let servers = report.per_connection.iter();
    let on_serv3 = servers.filter(|it| it.server.as_deref() == Some("serv3"));
    assert_eq!(drained.connections, on_serv3.count() as u64);
    assert!(!drained.orphans);
    let before = cluster.until("records and a committed hash table", |status| {
        status.unrecorded_connections == 0 && is_table_committed(status)
    });
    assert_eq!(before.unreplicated_connections, 0);

    cluster.switch_to_backup();
    assert!(!drain(&cluster, "serv2").orphans);
    cluster.until("a committed hash table", is_table_committed);
    cluster.assert_survived(lines);
}

/// The successor cannot know that the earlier connections on these ports have closed.
#[test]
#[ignore = "slow: make test-full"]
fn a_client_that_reuses_its_ports_leaves_a_server_that_is_drained_after_a_switchover() {
    let cluster = start!(Spec::file(configuration()).scheduler(Scheduler::Wrr));
    cluster.until("OK", is_ok);
    let ports = "net.ipv4.ip_local_port_range=40000 40011";
    cluster.exec(
        "client",
        &["sysctl", ports, "net.ipv4.tcp_max_tw_buckets=0"],
    );
    let greetings = || {
        BTreeSet::from_iter((0..36).map(|_| {
            let mut stream = cluster
                .connect(cluster.target(), LINES_PORT, OPEN_MAX)
                .unwrap();
            writeln!(stream, "HELLO a 1000").unwrap();
            BufReader::new(stream).lines().next().unwrap().unwrap()
        }))
    };
    assert!(greetings().contains("WELCOME serv1"));
    cluster.switch_to_backup();
    drain(&cluster, "serv1");
    // Until then, a SYN may be a retransmission of one that the predecessor has forwarded.
    sleep(Duration::from_secs(8));
    assert!(!greetings().contains("WELCOME serv1"));
}
