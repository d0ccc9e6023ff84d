//! The cluster does not report OK while a service has no server, or while the loss of one ATM would
//! be an outage.

use std::thread;
use std::time::Duration;

use chaos_tests::nemesis::{Fault, NetworkFault, Target};
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;

use crate::common::{ensure, retry};
use crate::fixture::{Spec, TestCluster, start};

/// Starts two ATMs, the witness atm3 and two servers, and waits until they report OK.
fn start() -> Option<TestCluster> {
    let spec = Spec::healthy(3, 2).patient().witness();
    let cluster = spec.faulty_disks().try_start()?;
    expect(&cluster, Level::Ok, &[]);
    Some(cluster)
}

/// Waits until the cluster has exactly these kinds of problems.
fn expect(cluster: &TestCluster, level: Level, kinds: &[Kind]) {
    retry(&format!("{kinds:?}"), || {
        let status = cluster
            .fallible()
            .status("atm1")
            .map_err(|error| error.to_string())?;
        let found = status.assessment.unwrap();
        let mut found_kinds: Vec<Kind> = found.problems.iter().map(|it| it.kind()).collect();
        found_kinds.dedup();
        let is_so = found.level() == level && found_kinds == kinds;
        is_so.then_some(()).ok_or_else(|| found.line())
    });
}

/// Waits until the HTTP response for `path` on the metrics port of `host` contains `text`.
fn expect_http(cluster: &TestCluster, host: &str, path: &str, text: &str) {
    let url = format!("127.0.0.1:9410/{path}");
    retry(text, || {
        let curl = ["curl", "-s", "-w", "HTTP %{http_code}", &url];
        let response = cluster.host(host).capture_stdout(curl);
        let response = response.map_err(|error| error.to_string())?;
        ensure(response.contains(text), response)
    });
}

fn exit_code(cluster: &TestCluster, arguments: &[&str]) -> i32 {
    cluster.atmctl("atm1", arguments).code.unwrap()
}

fn is_whole(cluster: &TestCluster) -> bool {
    exit_code(cluster, &["wait", "whole", "--for", "1s"]) == 0
}

#[test]
fn the_last_server_is_drained_only_by_force_and_that_shows_everywhere() {
    let Some(cluster) = start() else { return };
    let cluster = &cluster;
    expect_http(cluster, "atm3", "readyz", "servers)\nHTTP 200");

    // A deployment tool drains its hosts in parallel.
    let drained = thread::scope(|scope| {
        let drain = |server| scope.spawn(move || exit_code(cluster, &["server", "drain", server]));
        ["serv1", "serv2"].map(drain).map(|it| it.join().unwrap())
    });
    let last = match drained {
        [0, 1] => "serv2",
        [1, 0] => "serv1",
        codes => panic!("exactly one must be refused: {codes:?}"),
    };
    expect(cluster, Level::Ok, &[]);

    assert_eq!(exit_code(cluster, &["server", "drain", last, "--force"]), 0);
    expect(cluster, Level::Critical, &[Kind::NoServer]);
    assert_eq!(exit_code(cluster, &["status", "--check"]), 2);
    for atm in cluster.atms() {
        expect_http(cluster, &atm, "readyz", "CRITICAL: every server of lines");
        expect_http(cluster, &atm, "readyz", "HTTP 503");
        expect_http(cluster, &atm, "metrics", "\natm_status 2\n");
        expect_http(cluster, &atm, "metrics", r#"kind="no-server""#);
    }
}

#[test]
fn a_cluster_without_a_successor_or_with_separated_backups_is_not_whole() {
    let Some(cluster) = start() else { return };
    let backup = cluster.name_of("atm2");
    cluster.switchover("atm1");
    assert_eq!(exit_code(&cluster, &["atm", "disable", &backup]), 0);
    expect(&cluster, Level::Warning, &[Kind::NoSuccessor]);
    assert!(!is_whole(&cluster));
    assert_eq!(exit_code(&cluster, &["atm", "enable", &backup]), 0);

    let ongoing = cluster.begin(Fault::Network(NetworkFault::Bridge), Target::Active);
    expect(&cluster, Level::Warning, &[Kind::AtmCutOff]);
    assert!(!is_whole(&cluster));
    ongoing.end();
    expect(&cluster, Level::Ok, &[]);
}

/// Asks the active ATM for the status while it is paused, and resumes it after the takeover.
fn ask_a_paused_leader(cluster: &TestCluster) {
    cluster.wait_until_whole();
    let (paused, backup) = cluster.active_and_backup();
    let stopped = cluster.begin(Fault::STOP, &paused);
    let successor = cluster.wait_for_status("a successor", &[backup], |it| it.active.is_some());
    let status = thread::scope(|scope| {
        let asked = scope.spawn(|| cluster.status(&paused));
        thread::sleep(Duration::from_millis(500));
        stopped.end();
        asked.join().unwrap()
    });
    assert!(status.active.is_some(), "{status:?}");
    assert_eq!(status.active, successor.active);
}

#[test]
fn a_leader_that_was_paused_reports_the_status_of_its_successor() {
    ask_a_paused_leader(&start!(Spec::healthy(3, 2)));
}

#[test]
fn a_leader_that_was_paused_reports_the_status_of_the_atm_that_serves_alone() {
    ask_a_paused_leader(&start!(Spec::healthy(2, 2).tie_breaker()));
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_that_drop_all_tunnel_packets_stay_in_rotation_but_are_a_warning() {
    let spec = Spec::healthy(3, 2).patient();
    let cluster = start!(spec.checks_every(Duration::from_secs(2)));
    expect(&cluster, Level::Ok, &[]);
    let servers = ["serv1", "serv2"];
    cluster.filter(&servers, "input", "ip protocol 4 drop");
    cluster.wait_for_verdict("atm1", 1, "but none does at 10.1.0.100");
    cluster.unfilter(&servers);
    expect(&cluster, Level::Ok, &[]);
}

/// No client connects, so the log has nothing to write. etcd stays "healthy" while it cannot write:
/// <https://github.com/etcd-io/etcd/issues/16337>
#[test]
fn the_hanging_disk_of_an_idle_witness_is_found() {
    let Some(cluster) = start() else { return };
    let ongoing = cluster.begin(Fault::HUNG_DISK, "atm3");
    let fault = "the disk of its data_dir hangs";
    expect_http(&cluster, "atm3", "readyz", fault);
    expect_http(&cluster, "atm3", "readyz", "HTTP 503");
    expect_http(&cluster, "atm1", "readyz", "HTTP 200");
    assert!(!is_whole(&cluster));
    ongoing.end();
    expect(&cluster, Level::Ok, &[]);
}
