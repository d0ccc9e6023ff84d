//! The cluster does not report OK while a service has no server, or while the loss of one ATM would
//! be an outage.

use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{Cluster, only_lines, patient_configuration};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{Lab, read_configuration, ready};
use chaos_tests::nemesis::{DiskFault, Fault, Nemesis, NetworkFault, Target};
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;

use crate::common::{ensure, exec, require_lab, retry, start_injectable, wait_for_check};

/// Starts two ATMs, the witness atm3 and two servers, and waits until they report OK.
fn start() -> Option<Cluster> {
    if !ready() {
        return None;
    }
    let text = only_lines(&patient_configuration(3, 2).unwrap()).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    config.atm_pool.atms[2].witness = true;
    let builder = Lab::builder().conf(conf::print(&config));
    let cluster = start_injectable(builder, &Injectors::for_disk_faults());
    expect(&cluster, Level::Ok, &[]);
    Some(cluster)
}

/// Waits until the cluster has exactly these kinds of problems.
fn expect(cluster: &Cluster, level: Level, kinds: &[Kind]) {
    retry(&format!("{kinds:?}"), || {
        let status = cluster.status("atm1").map_err(|error| error.to_string())?;
        let found = status.assessment.unwrap();
        let mut found_kinds: Vec<Kind> = found.problems.iter().map(|it| it.kind()).collect();
        found_kinds.dedup();
        let is_so = found.level() == level && found_kinds == kinds;
        is_so.then_some(()).ok_or_else(|| found.line())
    });
}

/// Waits until the HTTP response for `path` on the metrics port of `host` contains `text`.
fn expect_http(cluster: &Cluster, host: &str, path: &str, text: &str) {
    let url = format!("127.0.0.1:9410/{path}");
    retry(text, || {
        let curl = ["curl", "-s", "-w", "HTTP %{http_code}", &url];
        let response = cluster.lab().host(host).unwrap().capture_stdout(curl);
        let response = response.map_err(|error| error.to_string())?;
        ensure(response.contains(text), response)
    });
}

fn exit_code(cluster: &Cluster, arguments: &[&str]) -> i32 {
    cluster.atmctl("atm1", arguments).unwrap().code.unwrap()
}

fn is_whole(cluster: &Cluster) -> bool {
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
    expect(cluster, Level::Warning, &[Kind::LastServer]);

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
    let backup = cluster.name_of("atm2").unwrap();
    cluster.switchover("atm1").unwrap();
    assert_eq!(exit_code(&cluster, &["atm", "disable", &backup]), 0);
    expect(&cluster, Level::Warning, &[Kind::NoSuccessor]);
    assert!(!is_whole(&cluster));
    assert_eq!(exit_code(&cluster, &["atm", "enable", &backup]), 0);

    let nemesis = Nemesis::new(&cluster);
    let bridge = Fault::Network(NetworkFault::Bridge);
    let (_, mut undo) = nemesis.inject(Target::Active, bridge).unwrap();
    expect(&cluster, Level::Warning, &[Kind::AtmCutOff]);
    assert!(!is_whole(&cluster));
    undo.run(&nemesis).unwrap();
    expect(&cluster, Level::Ok, &[]);
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_that_drop_all_tunnel_packets_stay_in_rotation_but_are_a_warning() {
    require_lab!();
    let text = only_lines(&patient_configuration(3, 2).unwrap()).unwrap();
    let mut config = read_configuration("generated", &text).unwrap();
    let (pool, quick) = (&mut config.server_pools[0], Duration::from_secs(2));
    (pool.check_port_frequency, pool.check_port_timeout) = (quick, quick);
    (pool.check_server_frequency, pool.check_server_timeout) = (quick, quick);
    let cluster = Cluster::start_with(Lab::builder().conf(conf::print(&config))).unwrap();
    expect(&cluster, Level::Ok, &[]);
    let on_servers = |command| {
        for server in ["serv1", "serv2"] {
            exec(&cluster, server, &["nft", command]);
        }
    };
    on_servers(
        "table ip fw { chain in { type filter hook input priority 0; ip protocol 4 drop; }; }",
    );
    let is_reported = |code, line: &str| code == 1 && line.contains("but none does at 10.1.0.100");
    wait_for_check(&cluster, "atm1", "the silent VIP", is_reported);
    on_servers("delete table ip fw");
    expect(&cluster, Level::Ok, &[]);
}

/// No client connects, so the log has nothing to write. etcd stays "healthy" while it cannot write:
/// <https://github.com/etcd-io/etcd/issues/16337>
#[test]
fn the_hanging_disk_of_an_idle_witness_is_found() {
    let Some(cluster) = start() else { return };
    let nemesis = Nemesis::new(&cluster);
    let (witness, hang) = (Target::Atm(3), Fault::Disk(DiskFault::HangSync));
    let (_, mut undo) = nemesis.inject(witness, hang).unwrap();
    let fault = "the disk of its data_dir hangs";
    expect_http(&cluster, "atm3", "readyz", fault);
    expect_http(&cluster, "atm3", "readyz", "HTTP 503");
    expect_http(&cluster, "atm1", "readyz", "HTTP 200");
    assert!(!is_whole(&cluster));
    undo.run(&nemesis).unwrap();
    expect(&cluster, Level::Ok, &[]);
}
