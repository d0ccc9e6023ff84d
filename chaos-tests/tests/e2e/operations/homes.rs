//! The operator's view of homes (ADR-0032): `status`, drains, and the plans of servers.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, OPEN_MAX, Status, only_lines, steady_configuration, with_scheduler,
};
use chaos_tests::lab::{LINES_PORT, Lab};
use chaos_tests::nemesis::Fault;
use conf::Scheduler;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::{HomesStatus, SetServerStateResponse};

use crate::common::{assert_survived, exec, require_lab, retry, wait_for_status};

/// Returns a configuration whose only service always schedules by hash.
fn configuration() -> String {
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    with_scheduler(&text, Scheduler::Maglev).unwrap()
}

fn homes(status: &Status) -> &HomesStatus {
    status.virtual_hosts[0].services[0].homes.as_ref().unwrap()
}

/// Waits until the active ATM's status satisfies `holds`.
fn until(cluster: &Cluster, what: &str, holds: impl Fn(&Status) -> bool) -> Status {
    let holds = |status: &Status| status.active.is_some() && holds(status);
    wait_for_status(cluster, what, &cluster.atms(), holds)
}

fn is_ok(status: &Status) -> bool {
    let assessment = status.assessment.as_ref();
    assessment.is_some_and(|assessment| assessment.level() == Level::Ok)
}

fn start() -> Cluster {
    let cluster = Cluster::start_with(Lab::builder().conf(configuration())).unwrap();
    until(&cluster, "OK", is_ok);
    cluster
}

fn drain(cluster: &Cluster, server: &str) -> SetServerStateResponse {
    retry("the drain", || {
        let (active, _) = cluster.active().map_err(|error| error.to_string())?;
        let output = cluster.atmctl(&active, &["server", "drain", server]);
        let response = output.and_then(|output| output.json());
        response.map_err(|error| error.to_string())
    })
}

#[test]
fn after_a_crash_homes_wait_for_orphans_and_the_cluster_is_ok() {
    require_lab!();
    let cluster = start();
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    assert!(homes(&injected.status).orphans);
    cluster.heal(&injected).unwrap();

    assert!(drain(&cluster, "serv3").orphans);
    let status = until(&cluster, "OK while the homes wait", |status| {
        is_ok(status) && homes(status).leaving.len() == 1
    });
    let homes = homes(&status);
    assert!(homes.moving && homes.orphans, "{homes:?}");
    assert!(homes.leaving[0].starts_with("serv3"), "{homes:?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn after_a_switchover_homes_settle_at_once() {
    require_lab!();
    let cluster = start();
    let is_settled = |status: &Status| *homes(status) == HomesStatus::default();
    until(&cluster, "settled homes", is_settled);
    let lines = cluster.lines(30).unwrap();
    // The connections are less than a second old, so most have no record yet.
    let drained = drain(&cluster, "serv3");
    let report = lines.snapshot();
    let servers = report.per_connection.iter();
    let on_serv3 = servers.filter(|it| it.server.as_deref() == Some("serv3"));
    assert_eq!(drained.connections, on_serv3.count() as u64);
    assert!(!drained.orphans);
    let before = until(&cluster, "records and settled homes", |status| {
        status.unrecorded_connections == 0 && is_settled(status)
    });
    assert_eq!(before.unreplicated_connections, 0);

    let (active, _) = cluster.active().unwrap();
    cluster.switchover(&cluster.others(&active)[0]).unwrap();
    assert!(!drain(&cluster, "serv2").orphans);
    until(&cluster, "settled homes", is_settled);
    assert_survived(&cluster, lines);
}

/// The successor cannot know that the earlier connections on these ports have closed.
#[test]
#[ignore = "slow: make test-full"]
fn a_client_that_reuses_its_ports_leaves_a_server_that_is_drained_after_a_switchover() {
    require_lab!();
    let text = with_scheduler(&configuration(), Scheduler::Wrr).unwrap();
    let cluster = Cluster::start_with(Lab::builder().conf(text)).unwrap();
    until(&cluster, "OK", is_ok);
    let ports = "net.ipv4.ip_local_port_range=40000 40011";
    exec(
        &cluster,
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
    let (active, _) = cluster.active().unwrap();
    cluster.switchover(&cluster.others(&active)[0]).unwrap();
    drain(&cluster, "serv1");
    // Until then, a SYN may be a retransmission of one that the predecessor has forwarded.
    sleep(Duration::from_secs(8));
    assert!(!greetings().contains("WELCOME serv1"));
}
