//! P1 and P2 for a pair with floating addresses, under several faults in a row.

use std::thread;

use chaos_tests::cluster::Status;
use chaos_tests::lab::GATEWAY_NAME;
use chaos_tests::nemesis::Fault;
use checkers::Checker;

use super::faults::{WATCH, assert_backup_takes_all};
use crate::common::lacks_ipv6;
use crate::fixture::{Spec, TestCluster};

fn start() -> Option<TestCluster> {
    let cluster = Spec::healthy(2, 3).floating().try_start()?;
    cluster.watch();
    cluster.assert_serves();
    Some(cluster)
}

/// Like [`start`], for a test that kills both ATMs. Only a record survives that (ADR-0066).
fn start_recorded() -> Option<TestCluster> {
    let cluster = start()?;
    cluster.wait_for_records(&cluster.active_and_backup().1, 6);
    Some(cluster)
}

/// Waits until the ATM on `host` reports that it is active.
fn wait_until_active(cluster: &TestCluster, host: &str) -> Status {
    let name = Some(cluster.name_of(host));
    cluster.wait_for_status(host, &[host], |status| status.active == name)
}

#[test]
#[ignore = "slow: make test-full"]
fn a_takeover_needs_the_tie_breaker_and_a_lone_atm_only_a_neighbour() {
    let Some(cluster) = start() else {
        return;
    };
    let (active, backup) = cluster.active_and_backup();
    let sent = cluster.frames_of(&backup);
    cluster.inject(Fault::CUT, GATEWAY_NAME);
    cluster.inject(Fault::KILL, &active);
    thread::sleep(WATCH);
    assert_eq!(sent(), []);

    cluster.lab().heal_link(GATEWAY_NAME).unwrap();
    cluster.assert_serves();
    cluster.assert_floats_on(&backup);

    let epoch = wait_until_active(&cluster, &backup).epoch;
    cluster.inject(Fault::CUT, GATEWAY_NAME);
    thread::sleep(WATCH);
    cluster.assert_serves();
    assert_eq!(wait_until_active(&cluster, &backup).epoch, epoch);

    // With its own link down, no neighbour answers either.
    cluster.inject(Fault::CUT, &backup);
    let is_fenced = |status: &Status| status.active.is_none();
    cluster.wait_for_status("the end of the lease", &[&backup], is_fenced);

    cluster.lab().heal_link(&backup).unwrap();
    cluster.lab().heal_link(GATEWAY_NAME).unwrap();
    cluster.assert_serves();
    cluster.inject(Fault::RESTART, &active);
    assert_backup_takes_all(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn one_atm_of_a_pair_serves_after_a_cold_start() {
    let Some(cluster) = start_recorded() else {
        return;
    };
    let (active, backup) = cluster.active_and_backup();
    for host in [&backup, &active] {
        cluster.inject(Fault::KILL, host);
    }
    cluster.inject(Fault::RESTART, &backup);
    cluster.assert_serves();
    cluster.assert_floats_on(&backup);
    cluster.inject(Fault::RESTART, &active);
    assert_backup_takes_all(&cluster);
}

/// The gateway forwards one IP version, sends redirects and is a stateful firewall. The ATMs'
/// kernels take nothing from it. The backup must wait, also after a restart, until the other dies.
fn isolated_ports_are_no_split_brain(forwarding: &str) {
    let Some(cluster) = start_recorded() else {
        return;
    };
    let firewall = |hook: &str, rules: &str| {
        let chain = format!("chain c {{ type filter hook {hook} priority 0; {rules}; }}");
        format!("nft 'table inet site {{ {chain}; }}'")
    };
    let strict = "sysctl -qw net.ipv4.conf.all.rp_filter=1";
    let stateful = firewall("forward", "ct state invalid drop");
    let script = format!("sysctl -qw {forwarding}=1; {strict}; {stateful}");
    cluster.shell(GATEWAY_NAME, &script);
    let (active, backup) = cluster.active_and_backup();
    let no_pings = "icmp type echo-request drop; icmpv6 type echo-request drop";
    let script = format!("{strict}; {}", firewall("input", no_pings));
    cluster.shell(&backup, &script);

    let sent = cluster.frames_of(&backup);
    cluster.inject(Fault::CUT_PEERS, &active);
    cluster.wait_until_alone(&active);
    thread::sleep(WATCH);
    cluster.inject(Fault::KILL, &backup);
    cluster.inject(Fault::RESTART, &backup);
    let name = cluster.name_of(&active);
    cluster.wait_for_status("the beacon", &[&backup], |it| it.heard_active == name);
    thread::sleep(2 * WATCH);
    assert_eq!(sent(), []);
    cluster.assert_floats_on(&active);

    cluster.inject(Fault::KILL, &active);
    wait_until_active(&cluster, &backup);
    cluster.assert_floats_on(&backup);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_gateway_that_routes_ipv4_keeps_a_pair_from_splitting() {
    isolated_ports_are_no_split_brain("net.ipv4.ip_forward");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_gateway_that_routes_ipv6_keeps_a_pair_from_splitting() {
    if !lacks_ipv6() {
        isolated_ports_are_no_split_brain("net.ipv6.conf.all.forwarding");
    }
}

/// This gateway does not route, so the pair splits. When that ends, the ATM that stays active must
/// announce the addresses again, because clients may have switched to the other ATM.
#[test]
#[ignore = "slow: make test-full"]
fn of_two_atms_that_both_serve_one_stops_when_they_hear_each_other() {
    let Some(cluster) = start() else {
        return;
    };
    cluster.waive(Checker::SingleOwner);
    let (active, backup) = cluster.active_and_backup();
    cluster.inject(Fault::CUT_PEERS, &active);
    wait_until_active(&cluster, &backup);
    wait_until_active(&cluster, &active);
    cluster.lab().heal_link(&active).unwrap();
    // The ATMs can call each other a moment before the earlier epoch ends.
    cluster.wait_for_status("the end of the split", &[&active], |status| !status.alone);
    cluster.wait_until_whole();
    cluster.watch();
    cluster.assert_serves();
    cluster.assert_floats_on(&cluster.active_and_backup().0);
    assert_backup_takes_all(&cluster);
}
