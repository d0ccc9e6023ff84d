//! A graceful stop is no outage, because the majority never depends on the ATM that stops. These
//! clusters have no tie-breaker, so only Raft can keep them serving.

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

#[test]
fn the_active_atm_stops_while_the_witness_is_down() {
    require_lab!();
    let cluster = Spec::new(3, 2).witness().start();
    cluster.watch();
    let lines = cluster.flowing_lines(CONNECTIONS);
    let (first, second) = cluster.active_and_backup();
    cluster.inject(Fault::KILL, "atm3");
    cluster.end(&first);
    wait_for_voters(&cluster, &[&second], 1);
    cluster.wait_for_flow(&lines);
    cluster.wait_for_verdict(&second, 1, "cannot be reached");
    for (host, count) in [("atm3", 2), (first.as_str(), 3)] {
        cluster.inject(Fault::RESTART, host);
        wait_for_voters(&cluster, &[&second], count);
    }
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn two_of_three_stop_at_once_and_the_last_one_restarts() {
    require_lab!();
    let cluster = Spec::new(3, 2).start();
    cluster.watch();
    let lines = cluster.flowing_lines(CONNECTIONS);
    let (_, last) = cluster.active_and_backup();
    let others = cluster.others(&last);
    thread::scope(|scope| {
        for host in &others {
            scope.spawn(|| cluster.end(host));
        }
    });
    wait_for_voters(&cluster, &[&last], 1);
    cluster.assert_survived(lines);
    cluster.end(&last);
    cluster.inject(Fault::RESTART, &last);
    wait_for_voters(&cluster, &[&last], 1);
    for host in &others {
        cluster.inject(Fault::RESTART, host);
    }
    wait_for_voters(&cluster, &[&last], 3);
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
