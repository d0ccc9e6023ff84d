//! Either ATM of a pair can be stopped without an outage, because it gives up its vote. These pairs
//! have no tie-breaker, so only Raft can keep them serving.

use std::{fs, thread};

use chaos_tests::cluster::{Cluster, SETTLE_MAX, Status, steady_configuration};
use chaos_tests::lab::{Lab, read_configuration, ready};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::Observer;
use conf::TieBreaker;

const CONNECTIONS: usize = 20;
const ATMS: [&str; 2] = ["atm1", "atm2"];

/// Returns a configuration that differs for each `number`.
fn file(number: u32) -> String {
    let mut config = read_configuration("pair", &steady_configuration(2, 2).unwrap()).unwrap();
    config.atm_pool.tie_breaker = TieBreaker::None;
    config.atm_pool.num_services += number;
    conf::print(&config)
}

fn start() -> Cluster {
    Cluster::start_with(Lab::builder().conf(file(0))).unwrap()
}

/// Waits until one of `hosts` reports an active ATM, and this many ATMs with a vote.
fn wait_for_voters(cluster: &Cluster, hosts: &[&str], count: usize) -> Status {
    let holds = |status: &Status| {
        let voters = status.atms.iter().filter(|atm| !atm.without_vote);
        status.active.is_some() && voters.filter(|atm| atm.reachable).count() == count
    };
    let what = format!("an active ATM and {count} votes");
    cluster.wait_for(&what, hosts, SETTLE_MAX, holds).unwrap()
}

fn apply(cluster: &Cluster, host: &str, number: u32) {
    let applied = cluster.apply(host, &file(number), &[]).unwrap();
    assert_eq!(applied.code, Some(0), "{applied:?}");
}

/// As in k0sproject/k0s#7371, where the stop of one of two members cost the other its quorum.
#[test]
fn either_atm_stops_and_returns_under_open_connections() {
    if !ready() {
        return;
    }
    let cluster = start();
    let observer = Observer::start(cluster.lab()).unwrap();
    let lines = cluster.lines(CONNECTIONS).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    let (first, _) = cluster.active().unwrap();
    let second = cluster.others(&first).remove(0);
    // The active ATM stops, and then the same one as a backup.
    for number in 1..=2 {
        cluster.end(&first).unwrap();
        wait_for_voters(&cluster, &[&second], 1);
        apply(&cluster, &second, number);
        cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
        cluster.lab().inject(Fault::RESTART, &first).unwrap();
        wait_for_voters(&cluster, &[&second], 2);
    }
    let report = lines.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
    observer.stop().assert_single_owner();
}

/// As in canonical/go-dqlite#118, where the only voter stopped before the other was promoted.
#[test]
#[ignore = "slow: make test-full"]
fn one_stops_as_soon_as_the_other_is_back() {
    if !ready() {
        return;
    }
    let cluster = start();
    let lines = cluster.lines(CONNECTIONS).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    for [stops, stays] in [ATMS, [ATMS[1], ATMS[0]]].repeat(4) {
        cluster.end(stops).unwrap();
        wait_for_voters(&cluster, &[stays], 1);
        cluster.lab().inject(Fault::RESTART, stops).unwrap();
        let is_back = |status: &Status| status.atms.iter().all(|atm| atm.reachable);
        let back = cluster.wait_for("both ATMs", &[stays], SETTLE_MAX, is_back);
        back.unwrap();
    }
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    let report = lines.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
}

/// As in canonical/dqlite#323, where members that stopped together did not start again.
#[test]
#[ignore = "slow: make test-full"]
fn both_stop_at_once_and_start_in_either_order() {
    if !ready() {
        return;
    }
    let cluster = start();
    for (number, order) in (1..).zip([ATMS, [ATMS[1], ATMS[0]]].repeat(3)) {
        thread::scope(|scope| {
            for host in order {
                let cluster = &cluster;
                scope.spawn(move || cluster.end(host).unwrap());
            }
        });
        for host in order {
            cluster.lab().inject(Fault::RESTART, host).unwrap();
        }
        wait_for_voters(&cluster, &ATMS, 2);
        apply(&cluster, &cluster.active().unwrap().0, number);
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn the_only_voter_restarts_and_admits_a_new_directory_of_the_other() {
    if !ready() {
        return;
    }
    let cluster = start();
    cluster.end("atm2").unwrap();
    for fault in [Fault::TERMINATE, Fault::KILL] {
        cluster.lab().inject(fault, "atm1").unwrap();
        cluster.lab().inject(Fault::RESTART, "atm1").unwrap();
        wait_for_voters(&cluster, &["atm1"], 1);
    }
    fs::remove_dir_all(cluster.lab().host("atm2").unwrap().dir().join("data")).unwrap();
    cluster.lab().inject(Fault::RESTART, "atm2").unwrap();
    wait_for_voters(&cluster, &["atm1"], 2);
}
