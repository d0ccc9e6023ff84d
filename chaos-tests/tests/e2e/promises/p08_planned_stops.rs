//! Either ATM of a pair can be stopped without an outage, because it gives up its vote. These pairs
//! have no tie-breaker, so only Raft can keep them serving.

use std::{fs, thread};

use chaos_tests::cluster::{Status, steady_configuration};
use chaos_tests::lab::read_configuration;
use chaos_tests::nemesis::Fault;
use conf::TieBreaker;

use crate::common::{assert_success, assert_unbroken, require_lab};
use crate::fixture::{Spec, TestCluster};

const CONNECTIONS: usize = 20;
const ATMS: [&str; 2] = ["atm1", "atm2"];

/// Returns a configuration that differs for each `number`.
fn file(number: u32) -> String {
    let mut config = read_configuration("pair", &steady_configuration(2, 2).unwrap()).unwrap();
    config.atm_pool.tie_breaker = TieBreaker::None;
    config.atm_pool.num_services += number;
    conf::print(&config)
}

fn start() -> TestCluster {
    Spec::file(file(0)).start()
}

/// Waits until one of `hosts` reports an active ATM and `count` voters.
fn wait_for_voters(cluster: &TestCluster, hosts: &[&str], count: usize) -> Status {
    let holds = |status: &Status| {
        let voters = status.atms.iter().filter(|atm| !atm.without_vote);
        status.active.is_some() && voters.filter(|atm| atm.reachable).count() == count
    };
    let what = format!("an active ATM and {count} votes");
    cluster.wait_for_status(&what, hosts, holds)
}

fn apply(cluster: &TestCluster, host: &str, number: u32) {
    assert_success(cluster.apply(host, &file(number), &[]));
}

/// As in k0sproject/k0s#7371, where stopping one of two members left the other without a quorum.
#[test]
fn either_atm_stops_and_returns_under_open_connections() {
    require_lab!();
    let cluster = start();
    cluster.watch();
    let lines = cluster.flowing_lines(CONNECTIONS);
    let (first, second) = cluster.active_and_backup();
    // Stop the same ATM twice: first while it is active, then as a backup.
    for number in 1..=2 {
        cluster.end(&first);
        wait_for_voters(&cluster, &[&second], 1);
        apply(&cluster, &second, number);
        cluster.wait_for_flow(&lines);
        cluster.inject(Fault::RESTART, &first);
        wait_for_voters(&cluster, &[&second], 2);
    }
    assert_unbroken(lines);
}

/// As in canonical/go-dqlite#118, where the only voter stopped before the other was promoted.
#[test]
#[ignore = "slow: make test-full"]
fn one_stops_as_soon_as_the_other_is_back() {
    require_lab!();
    let cluster = start();
    let lines = cluster.flowing_lines(CONNECTIONS);
    for [stops, stays] in [ATMS, [ATMS[1], ATMS[0]]].repeat(4) {
        cluster.end(stops);
        wait_for_voters(&cluster, &[stays], 1);
        cluster.inject(Fault::RESTART, stops);
        let is_back = |status: &Status| status.atms.iter().all(|atm| atm.reachable);
        cluster.wait_for_status("both ATMs", &[stays], is_back);
    }
    cluster.assert_survived(lines);
}

/// As in canonical/dqlite#323, where members that stopped together did not start again.
#[test]
#[ignore = "slow: make test-full"]
fn both_stop_at_once_and_start_in_either_order() {
    require_lab!();
    let cluster = start();
    for (number, order) in (1..).zip([ATMS, [ATMS[1], ATMS[0]]].repeat(3)) {
        thread::scope(|scope| {
            for host in order {
                let cluster = &cluster;
                scope.spawn(move || cluster.end(host));
            }
        });
        for host in order {
            cluster.inject(Fault::RESTART, host);
        }
        wait_for_voters(&cluster, &ATMS, 2);
        apply(&cluster, &cluster.active().0, number);
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn the_only_voter_restarts_and_admits_a_new_directory_of_the_other() {
    require_lab!();
    let cluster = start();
    cluster.end("atm2");
    for fault in [Fault::TERMINATE, Fault::KILL] {
        cluster.inject(fault, "atm1");
        cluster.inject(Fault::RESTART, "atm1");
        wait_for_voters(&cluster, &["atm1"], 1);
    }
    fs::remove_dir_all(cluster.file("atm2", "data")).unwrap();
    cluster.inject(Fault::RESTART, "atm2");
    wait_for_voters(&cluster, &["atm1"], 2);
}
