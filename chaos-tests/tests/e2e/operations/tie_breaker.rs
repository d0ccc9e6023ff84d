//! Tests the tie-breaker lease under successive faults, with hung disks, and in a larger cluster
//! (ADR-0031).

use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, SETTLE_MAX, Status, only_lines, steady_configuration, wait_until,
};
use chaos_tests::injectors::{DiskKind, Injectors};
use chaos_tests::lab::{Lab, ready, with_tie_breaker};
use chaos_tests::nemesis::{DiskFault, Fault, GrayFault, HostFault, Nemesis, Target};
use chaos_tests::observer::Observer;
use checkers::Checker;

use crate::common::{
    assert_success, assert_survived, ensure, flowing_lines, has_notice, retry, start_injectable,
    wait_for_check, wait_for_notice, wait_for_status,
};

fn configuration(atms: usize) -> String {
    let text = with_tie_breaker(&steady_configuration(atms, 3).unwrap()).unwrap();
    only_lines(&text).unwrap()
}

fn start(atms: usize) -> Option<Cluster> {
    start_with(atms, &Injectors::for_disk_faults())
}

fn start_on_small_disks() -> Option<Cluster> {
    let injectors = Injectors {
        disk: DiskKind::Memory { mib: 80 },
        ..Injectors::default()
    };
    start_with(2, &injectors)
}

fn start_with(atms: usize, injectors: &Injectors) -> Option<Cluster> {
    if !ready() {
        return None;
    }
    let builder = Lab::builder().gateway().conf(configuration(atms));
    Some(start_injectable(builder, injectors))
}

fn wait_until_alone(cluster: &Cluster, host: &str) -> Status {
    wait_for_status(cluster, "alone", &[host], |status| status.alone)
}

fn wait_until_merged(cluster: &Cluster) -> Status {
    let is_merged = |status: &Status| status.active.is_some() && !status.alone;
    // Ask every ATM, because one may still serve alone after the majority has chosen an active ATM.
    for host in cluster.atms() {
        wait_for_status(cluster, "the merge", &[host], is_merged);
    }
    cluster.wait_until_whole(SETTLE_MAX).unwrap()
}

/// Returns the highest term in which an ATM has been elected.
fn latest_term(cluster: &Cluster) -> u64 {
    let hosts = cluster.atms().into_iter();
    let logs: String = hosts.map(|host| cluster.log(&host).unwrap()).collect();
    let terms = logs
        .lines()
        .filter_map(|line| line.split_once("elected term="));
    terms.map(|(_, term)| term.parse().unwrap()).max().unwrap()
}

fn assert_serves(cluster: &Cluster) {
    flowing_lines(cluster, 6);
}

#[test]
#[ignore = "slow: make test-full"]
fn atms_that_serve_alone_in_turn_never_use_an_epoch_twice() {
    let Some(cluster) = start(2) else { return };
    let (a, first) = cluster.active().unwrap();
    let b = cluster.others(&a).remove(0);
    let observer = Observer::start(cluster.lab()).unwrap();
    let inject = |fault, host: &str| cluster.lab().inject(fault, host).unwrap();

    inject(Fault::KILL, &a);
    let second = wait_until_alone(&cluster, &b).epoch;
    inject(Fault::KILL, &b);
    inject(Fault::RESTART, &b);
    let third = wait_until_alone(&cluster, &b).epoch;
    assert!(first.epoch < second && second < third, "{second} {third}");

    inject(Fault::KILL, &b);
    inject(Fault::RESTART, &a);
    let fourth = wait_until_alone(&cluster, &a).epoch;
    assert!(first.epoch < fourth && ![second, third].contains(&fourth));
    let lines = cluster.lines(6).unwrap();

    inject(Fault::RESTART, &b);
    let merged = wait_until_merged(&cluster);
    assert!(merged.epoch > third.max(fourth), "{merged:?}");
    assert_eq!(cluster.active().unwrap().0, a);
    cluster.switchover(&b).unwrap();
    assert_survived(&cluster, lines);
    observer.stop().assert_single_owner();
}

#[test]
#[ignore = "slow: make test-full"]
fn the_role_leaves_a_lossy_link_and_stays_away() {
    let Some(cluster) = start(2) else { return };
    let (lossy, _) = cluster.active().unwrap();
    let backup = cluster.others(&lossy).remove(0);
    let name = Some(cluster.name_of(&backup).unwrap());
    let nemesis = Nemesis::new(&cluster);
    let fault = Fault::Host(HostFault::Lossy);
    let (_, mut undo) = nemesis.inject(Target::Host(lossy), fault).unwrap();
    wait_for_status(&cluster, "a takeover", &[&backup], |it| it.active == name);
    wait_for_check(&cluster, &backup, "a warning", |code, text| {
        code == 1 && text.contains("loses many frames")
    });
    undo.run(&nemesis).unwrap();
    wait_for_check(&cluster, &backup, "OK", |code, _| code == 0);
    assert_eq!(wait_until_merged(&cluster).active, name);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_arp_rate_limit_is_not_taken_for_a_lossy_link() {
    let Some(cluster) = start(3) else { return };
    let nemesis = Nemesis::new(&cluster);
    let fault = Fault::Gray(GrayFault::ArpLimited { per_second: 5 });
    let (_, mut undo) = nemesis.inject(Target::AllAtms, fault).unwrap();
    // A lossy link is reported within 10 s.
    thread::sleep(Duration::from_secs(25));
    undo.run(&nemesis).unwrap();
    for atm in cluster.atms() {
        let log = cluster.log(&atm).unwrap();
        assert!(!log.contains("loses many frames"), "{atm}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_backup_has_no_vote_while_its_disk_is_slow() {
    let Some(cluster) = start(2) else { return };
    let (active, _) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    let nemesis = Nemesis::new(&cluster);
    let (ms, jitter_ms) = (1500, 0);
    let fault = Fault::Disk(DiskFault::SlowSync { ms, jitter_ms });
    let (_, mut undo) = nemesis.inject(Target::Host(backup.clone()), fault).unwrap();
    wait_for_status(&cluster, "one voter", &[&active], |status| {
        !status.alone && status.membership_change.contains("disk is slow")
    });
    let lines = flowing_lines(&cluster, 6);
    undo.run(&nemesis).unwrap();
    wait_for_check(&cluster, &active, "OK", |code, _| code == 0);
    cluster.switchover(&backup).unwrap();
    assert_survived(&cluster, lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_slow_backup_that_took_over_gives_the_role_back_to_the_only_voter() {
    let Some(cluster) = start(2) else { return };
    let (active, before) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    let (ms, jitter_ms) = (400, 0);
    let fault = Fault::Disk(DiskFault::SlowSync { ms, jitter_ms });
    let nemesis = Nemesis::new(&cluster);
    let (_, mut undo) = nemesis.inject(Target::Host(backup.clone()), fault).unwrap();
    let has_one_voter = |status: &Status| {
        let is_settled = !status.alone && status.active == before.active;
        is_settled && status.membership_change.contains("disk is slow")
    };
    wait_for_status(&cluster, "one voter", &[&active], has_one_voter);
    cluster.lab().inject(Fault::KILL, &active).unwrap();
    wait_until_alone(&cluster, &backup);
    cluster.lab().inject(Fault::RESTART, &active).unwrap();
    wait_for_status(&cluster, "one voter again", &[&backup], has_one_voter);
    undo.run(&nemesis).unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn an_active_atm_with_a_slow_disk_serves_alone_in_the_same_epoch() {
    let Some(cluster) = start(2) else { return };
    let (active, before) = cluster.active().unwrap();
    let (ms, jitter_ms) = (600, 0);
    let fault = Fault::Disk(DiskFault::SlowSync { ms, jitter_ms });
    let nemesis = Nemesis::new(&cluster);
    let (_, mut undo) = nemesis.inject(Target::Host(active.clone()), fault).unwrap();
    wait_for_check(&cluster, &active, "a warning", |_, text| {
        text.contains("is slow") && text.contains("serves alone")
    });
    let lines = flowing_lines(&cluster, 6);
    undo.run(&nemesis).unwrap();
    let after = wait_until_merged(&cluster);
    assert_eq!((after.active, after.epoch), (before.active, before.epoch));
    assert_survived(&cluster, lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_pair_serves_new_connections_while_either_disk_hangs() {
    let Some(cluster) = start(2) else { return };
    let nemesis = Nemesis::new(&cluster);
    for host in cluster.atms() {
        let hang = Fault::Disk(DiskFault::HangSync);
        let (_, mut undo) = nemesis.inject(Target::Host(host), hang).unwrap();
        let lines = flowing_lines(&cluster, 6);
        assert_serves(&cluster);
        undo.run(&nemesis).unwrap();
        wait_until_merged(&cluster);
        assert_survived(&cluster, lines);
    }
}

#[test]
fn a_backup_with_a_full_disk_takes_over() {
    let Some(cluster) = start_on_small_disks() else {
        return;
    };
    let (active, before) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    let nemesis = Nemesis::new(&cluster);
    let full = Fault::Disk(DiskFault::Full { left_kib: 0 });
    let (_, _undo) = nemesis.inject(Target::Host(backup.clone()), full).unwrap();
    cluster.lab().inject(Fault::KILL, &active).unwrap();
    assert!(wait_until_alone(&cluster, &backup).epoch > before.epoch);
    assert_serves(&cluster);
}

#[test]
fn a_pair_with_full_disks_starts_and_switches_over() {
    let Some(cluster) = start_on_small_disks() else {
        return;
    };
    let nemesis = Nemesis::new(&cluster);
    let full = Fault::Disk(DiskFault::Full { left_kib: 0 });
    let (atms, _undo) = nemesis.inject(Target::AllAtms, full).unwrap();
    for fault in [Fault::KILL, Fault::RESTART] {
        for atm in &atms {
            cluster.lab().inject(fault.clone(), atm).unwrap();
        }
    }
    // These versions need more than the last page of the log.
    for round in 0..3 {
        let active = wait_until_merged(&cluster).active;
        let comments = format!("# {round:060}\n").repeat(80);
        cluster
            .put_in_force(&(comments + &configuration(2)))
            .unwrap();
        retry("the switchover", || {
            let output = cluster.atmctl(&atms[0], &["switchover"]).unwrap();
            ensure(output.code == Some(0), output.stderr)
        });
        wait_for_status(&cluster, "a move", &atms, |it| it.active != active);
    }
    assert_serves(&cluster);
}

#[test]
fn an_atm_whose_kernel_allows_no_new_connections_switches_over() {
    let Some(cluster) = start(2) else { return };
    let (active, before) = cluster.active().unwrap();
    let nemesis = Nemesis::new(&cluster);
    let fault = Fault::Gray(GrayFault::NoNewConnections);
    let (_, mut undo) = nemesis.inject(Target::Host(active.clone()), fault).unwrap();
    cluster
        .wait_for_log(&active, "accepts no new TCP connections")
        .unwrap();
    wait_for_status(&cluster, "a switchover", &cluster.others(&active), |it| {
        it.active.is_some() && it.active != before.active && !it.alone
    });
    undo.run(&nemesis).unwrap();
    wait_until_merged(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_stateful_firewall_is_the_only_thing_that_status_reports() {
    let Some(cluster) = start(2) else { return };
    let (active, _) = cluster.active().unwrap();
    let (nemesis, fault) = (
        Nemesis::new(&cluster),
        Fault::Gray(GrayFault::StatefulFirewall),
    );
    let (_, mut undo) = nemesis
        .inject(Target::Host(cluster.others(&active).remove(0)), fault)
        .unwrap();
    let status = wait_for_notice(&cluster, &[&active], "cannot open new connections");
    assert!(
        !has_notice(&status, "is not an ATM"),
        "{:?}",
        status.notices
    );
    undo.run(&nemesis).unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_peer_port_that_stays_blocked_causes_no_elections() {
    let Some(cluster) = start(2) else { return };
    let (active, _) = cluster.active().unwrap();
    let nemesis = Nemesis::new(&cluster);
    let target = Target::Host(active.clone());
    let (_, mut undo) = nemesis.inject(target, Fault::BLOCK_PEER_PORT).unwrap();
    let before = wait_until_alone(&cluster, &active);
    let term = latest_term(&cluster);
    thread::sleep(Duration::from_secs(45));
    let after = wait_until_alone(&cluster, &active);
    assert_eq!(after.epoch, before.epoch);
    assert_serves(&cluster);
    undo.run(&nemesis).unwrap();
    wait_until_merged(&cluster);
    assert_eq!(cluster.active().unwrap().0, active);
    // Rejoining may take an election and a leadership transfer.
    assert!(latest_term(&cluster) <= term + 4);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_lone_atm_stops_when_it_learns_that_the_tie_breaker_is_off() {
    let Some(cluster) = start(3) else { return };
    // Until the stale ATM learns it, it serves beside the majority (docs/limits.md).
    cluster.waive(Checker::SingleOwner);
    let (first, _) = cluster.active().unwrap();
    let others = cluster.others(&first);
    let (stale, group) = (&others[0], [first.clone(), others[1].clone()]);
    let inject = |fault, host: &str| cluster.lab().inject(fault, host).unwrap();
    inject(Fault::KILL, stale);
    let text = only_lines(&steady_configuration(3, 3).unwrap()).unwrap();
    assert_success(cluster.apply(&first, &text, &[]).unwrap());
    // The cluster's epoch must exceed the one that the stale ATM will start.
    let risen = wait_until("a later epoch", 3 * SETTLE_MAX, || {
        cluster.atmctl(&first, &["switchover"]).unwrap();
        let epoch = cluster.status(&first).unwrap().epoch;
        (epoch > 6).then_some(()).ok_or(format!("epoch {epoch}"))
    });
    risen.unwrap();
    let nemesis = Nemesis::new(&cluster);
    let target = Target::Host(stale.clone());
    let (_, mut undo) = nemesis.inject(target, Fault::BLOCK_PEER_PORT).unwrap();
    group.iter().for_each(|host| inject(Fault::KILL, host));
    inject(Fault::RESTART, stale);
    let alone = wait_until_alone(&cluster, stale);
    group.iter().for_each(|host| inject(Fault::RESTART, host));
    let leads = |status: &Status| status.active.is_some() && status.epoch > alone.epoch;
    wait_for_status(&cluster, "a majority", &group, leads);

    undo.run(&nemesis).unwrap();
    assert_eq!(wait_until_merged(&cluster).config_version, 2);
    assert_serves(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn one_of_three_serves_alone_and_yields_to_a_majority_that_it_cannot_reach() {
    let Some(cluster) = start(3) else { return };
    let (first, _) = cluster.active().unwrap();
    let others = cluster.others(&first);
    let (last, observer) = (&others[0], Observer::start(cluster.lab()).unwrap());
    let gone = [first.clone(), others[1].clone()];
    for host in gone.iter().rev() {
        cluster.lab().inject(Fault::KILL, host).unwrap();
    }
    let alone = wait_until_alone(&cluster, last);
    assert_serves(&cluster);

    let nemesis = Nemesis::new(&cluster);
    let target = Target::Host(last.clone());
    let (_, mut undo) = nemesis.inject(target, Fault::BLOCK_PEER_PORT).unwrap();
    for host in &gone {
        cluster.lab().inject(Fault::RESTART, host).unwrap();
    }
    let has_taken_over = |status: &Status| status.active.is_some() && status.epoch > alone.epoch;
    wait_for_status(&cluster, "a majority", &gone, has_taken_over);
    assert_serves(&cluster);
    assert!(!cluster.status(last).unwrap().alone);
    undo.run(&nemesis).unwrap();
    wait_until_merged(&cluster);
    observer.stop().assert_single_owner();
}
