//! Tests the tie-breaker lease under successive faults, with hung disks, and in a larger cluster
//! (ADR-0031).

use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{SETTLE_MAX, Status, only_lines, steady_configuration, wait_until};
use chaos_tests::nemesis::{Fault, GrayFault, Target};
use checkers::Checker;

use crate::common::{assert_success, ensure, retry};
use crate::fixture::{Spec, TestCluster, start};

fn spec(atms: usize) -> Spec {
    Spec::healthy(atms, 3).tie_breaker().faulty_disks()
}

fn wait_until_merged(cluster: &TestCluster) -> Status {
    let is_merged = |status: &Status| status.active.is_some() && !status.alone;
    // Ask every ATM, because one may still serve alone after the majority has chosen an active ATM.
    for host in cluster.atms() {
        cluster.wait_for_status("the merge", &[host], is_merged);
    }
    cluster.wait_until_whole()
}

/// Returns the highest term in which an ATM has been elected.
fn latest_term(cluster: &TestCluster) -> u64 {
    let hosts = cluster.atms().into_iter();
    let logs: String = hosts.map(|host| cluster.log(&host)).collect();
    let terms = logs
        .lines()
        .filter_map(|line| line.split_once("elected term="));
    terms.map(|(_, term)| term.parse().unwrap()).max().unwrap()
}

/// The founder gets its epoch before it knows that no other ATM could serve.
#[test]
fn the_founder_of_a_pair_loses_no_quorum() {
    let cluster = start!(Spec::new(2, 1).tie_breaker().patient().daemon(None));
    cluster.run_atmd("atm1", &[], &["--found"]).is(0, &[]);
    cluster.spawn_atmd("atm1");
    cluster.wait_for_notice(&["atm1"], "has not joined yet");
    cluster.expect(
        "atmctl --output json status | jq .membership_blocked",
        "true",
    );
    let log = cluster.wait_for_log("atm1", "lease acquired");
    assert!(!log.contains("lost quorum"), "{log}");
}

#[test]
#[ignore = "slow: make test-full"]
fn atms_that_serve_alone_in_turn_never_use_an_epoch_twice() {
    let cluster = start!(spec(2));
    let (a, first) = cluster.active();
    let b = cluster.others(&a).remove(0);
    cluster.watch();
    let inject = |fault, host: &str| cluster.inject(fault, host);

    inject(Fault::KILL, &a);
    let second = cluster.wait_until_alone(&b).epoch;
    inject(Fault::KILL, &b);
    inject(Fault::RESTART, &b);
    let third = cluster.wait_until_alone(&b).epoch;
    assert!(first.epoch < second && second < third, "{second} {third}");

    inject(Fault::KILL, &b);
    inject(Fault::RESTART, &a);
    let fourth = cluster.wait_until_alone(&a).epoch;
    assert!(first.epoch < fourth && ![second, third].contains(&fourth));
    let lines = cluster.lines(6);

    inject(Fault::RESTART, &b);
    let merged = wait_until_merged(&cluster);
    assert!(merged.epoch > third.max(fourth), "{merged:?}");
    assert_eq!(cluster.active().0, a);
    cluster.switchover(&b);
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_arp_rate_limit_is_not_taken_for_a_lossy_link() {
    let cluster = start!(spec(3));
    let ongoing = cluster.begin(
        Fault::Gray(GrayFault::ArpLimited { per_second: 5 }),
        Target::AllAtms,
    );
    // A lossy link is reported within 10 s.
    thread::sleep(Duration::from_secs(25));
    ongoing.end();
    for atm in cluster.atms() {
        let log = cluster.log(&atm);
        assert!(!log.contains("loses many frames"), "{atm}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_pair_serves_new_connections_while_either_disk_hangs() {
    let cluster = start!(spec(2));
    for host in cluster.atms() {
        let ongoing = cluster.begin(Fault::HUNG_DISK, &host);
        let lines = cluster.flowing_lines(6);
        cluster.flowing_lines(6);
        ongoing.end();
        wait_until_merged(&cluster);
        cluster.assert_survived(lines);
    }
}

#[test]
fn a_pair_with_full_disks_starts_and_switches_over() {
    let cluster = start!(Spec::healthy(2, 3).small_disks());
    let atms = cluster.begin(Fault::FULL_DISK, Target::AllAtms).hosts;
    for fault in [Fault::KILL, Fault::RESTART] {
        for atm in &atms {
            cluster.inject(fault.clone(), atm);
        }
    }
    // These versions need more than the last page of the log.
    for round in 0..3 {
        let active = wait_until_merged(&cluster).active;
        let comments = format!("# {round:060}\n").repeat(80);
        cluster.put_in_force(&(comments + &cluster.text));
        retry("the switchover", || {
            let output = cluster.atmctl(&atms[0], &["switchover"]);
            ensure(output.code == Some(0), output.stderr)
        });
        cluster.wait_for_status("a move", &atms, |it| it.active != active);
    }
    cluster.flowing_lines(6);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_peer_port_that_stays_blocked_causes_no_elections() {
    let cluster = start!(spec(2));
    let (active, _) = cluster.active();
    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, &active);
    let before = cluster.wait_until_alone(&active);
    let term = latest_term(&cluster);
    thread::sleep(Duration::from_secs(45));
    let after = cluster.wait_until_alone(&active);
    assert_eq!(after.epoch, before.epoch);
    cluster.flowing_lines(6);
    ongoing.end();
    wait_until_merged(&cluster);
    assert_eq!(cluster.active().0, active);
    // Rejoining may take an election and a leadership transfer.
    assert!(latest_term(&cluster) <= term + 4);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_lone_atm_stops_when_it_learns_that_the_tie_breaker_is_off() {
    let cluster = start!(spec(3));
    // Until the stale ATM learns it, it serves beside the majority (docs/limits.md).
    cluster.waive(Checker::SingleOwner);
    let (first, _) = cluster.active();
    let others = cluster.others(&first);
    let (stale, group) = (&others[0], [first.clone(), others[1].clone()]);
    let inject = |fault, host: &str| cluster.inject(fault, host);
    inject(Fault::KILL, stale);
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    assert_success(cluster.apply(&first, &text, &[]));
    // The cluster's epoch must exceed the one that the stale ATM will start.
    wait_until("a later epoch", 3 * SETTLE_MAX, || {
        cluster.atmctl(&first, &["switchover"]);
        let epoch = cluster.status(&first).epoch;
        (epoch > 6).then_some(()).ok_or(format!("epoch {epoch}"))
    })
    .unwrap();
    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, stale);
    group.iter().for_each(|host| inject(Fault::KILL, host));
    inject(Fault::RESTART, stale);
    let alone = cluster.wait_until_alone(stale);
    group.iter().for_each(|host| inject(Fault::RESTART, host));
    let leads = |status: &Status| status.active.is_some() && status.epoch > alone.epoch;
    cluster.wait_for_status("a majority", &group, leads);

    ongoing.end();
    assert_eq!(wait_until_merged(&cluster).config_version, 2);
    cluster.flowing_lines(6);
}

#[test]
#[ignore = "slow: make test-full"]
fn one_of_three_serves_alone_and_yields_to_a_majority_that_it_cannot_reach() {
    let cluster = start!(spec(3));
    let (first, _) = cluster.active();
    let others = cluster.others(&first);
    let last = &others[0];
    cluster.watch();
    let gone = [first.clone(), others[1].clone()];
    for host in gone.iter().rev() {
        cluster.inject(Fault::KILL, host);
    }
    let alone = cluster.wait_until_alone(last);
    cluster.flowing_lines(6);

    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, last);
    for host in &gone {
        cluster.inject(Fault::RESTART, host);
    }
    let has_taken_over = |status: &Status| status.active.is_some() && status.epoch > alone.epoch;
    cluster.wait_for_status("a majority", &gone, has_taken_over);
    cluster.flowing_lines(6);
    assert!(!cluster.status(last).alone);
    ongoing.end();
    wait_until_merged(&cluster);
}

#[test]
fn a_pair_moves_its_addresses_while_both_disks_hang() {
    let cluster = start!(spec(2));
    cluster.wait_until_ok("atm1");
    let (active, backup) = cluster.active_and_backup();
    let ongoing = cluster.begin(Fault::HUNG_DISK, Target::AllAtms);
    let moved = cluster.atmctl(&active, &["switchover"]);
    assert_eq!(moved.code, Some(0), "{moved:?}");
    cluster.wait_until_alone(&backup);
    let lines = cluster.flowing_lines(6);
    ongoing.end();
    wait_until_merged(&cluster);
    cluster.assert_survived(lines);
}
