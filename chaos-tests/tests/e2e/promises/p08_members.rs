//! ATMs join, leave and are replaced under traffic, without breaking a connection or causing split
//! brain.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use chaos_tests::cluster::{Role, Status, steady_configuration};
use chaos_tests::lab::ATMD;
use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, assert_unbroken, ensure, retry};
use crate::fixture::{Spec, TestCluster, start};

const CONNECTIONS: usize = 300;

/// Returns `steady_configuration` with only these ATMs, in this order. The suffix `w` marks a
/// witness.
pub(super) fn with(atms: &[&str]) -> String {
    let all = steady_configuration(7, 3).unwrap();
    let mut lines: Vec<String> = Vec::new();
    for line in all.lines() {
        if !line.trim_start().starts_with("AddAtm 10") {
            lines.push(line.to_owned());
        } else if line.ends_with("10.1.0.1") {
            lines.extend(atms.iter().map(|atm| match atm.strip_suffix('w') {
                Some(number) => format!("  AddAtm 10.1.0.{number} witness"),
                None => format!("  AddAtm 10.1.0.{atm}"),
            }));
        }
    }
    lines.join("\n") + "\n"
}

fn names(atms: &[&str]) -> BTreeSet<String> {
    let number = |atm: &&str| format!("10.1.0.{}", atm.trim_end_matches('w'));
    atms.iter().map(number).collect()
}

/// Applies a configuration with these ATMs and waits until the membership matches it.
pub(super) fn become_these(cluster: &TestCluster, atms: &[&str]) -> Status {
    cluster.put_in_force(&with(atms));
    let wanted = names(atms);
    let hosts: Vec<String> = wanted
        .iter()
        .map(|name| cluster.host_of(name).unwrap())
        .collect();
    cluster.wait_for_status(&format!("the group is {atms:?}"), &hosts, |status| {
        let members = status.atms.iter().filter(|atm| atm.role() != Role::Joining);
        let members: BTreeSet<String> = members.map(|atm| atm.name.clone()).collect();
        status.active.is_some() && members == wanted && status.membership_change.is_empty()
    })
}

#[test]
#[ignore = "slow: make test-full"]
fn the_group_grows_shrinks_and_is_replaced_without_a_lost_line() {
    // Every host's file lists all ATMs, so a non-member waits to be admitted.
    let cluster = start!(Spec::new(7, 3));
    become_these(&cluster, &["1"]);
    cluster.watch();
    let lines = cluster.flowing_lines(CONNECTIONS);
    for atms in [
        &["1", "2", "3"][..],
        &["1", "2", "3", "4", "5"],
        &["1", "2", "3"],
        // Replace every ATM in turn, including the active one.
        &["4", "2", "3"],
        &["4", "5", "3"],
        &["4", "5", "6"],
    ] {
        become_these(&cluster, atms);
        cluster.wait_for_flow(&lines);
    }
    assert_unbroken(lines);
}

#[test]
fn an_atm_that_was_away_follows_a_leader_that_joined_meanwhile() {
    let all = ["1", "2", "3", "4"];
    let cluster = start!(Spec::file(with(&all)));
    become_these(&cluster, &all[..3]);
    cluster.switchover("atm1");
    cluster.inject(Fault::CUT, "atm3");
    become_these(&cluster, &all);
    cluster.retry_atmctl("atm1", &["switchover", "--to", "10.1.0.4"]);
    cluster.lab().heal_link("atm3").unwrap();
    cluster.wait_until_whole();
}

#[test]
fn an_atm_whose_file_names_only_a_backup_joins() {
    let cluster = start!(Spec::file(with(&["1", "2", "3"])));
    become_these(&cluster, &["1", "2"]);
    cluster.retry_atmctl("atm1", &["switchover", "--to", "10.1.0.1"]);
    cluster.inject(Fault::KILL, "atm3");
    fs::remove_dir_all(cluster.file("atm3", "data")).unwrap();
    fs::write(
        cluster.file("atm3", "clusterserver.conf"),
        with(&["2", "3"]),
    )
    .unwrap();
    cluster.inject(Fault::RESTART, "atm3");
    become_these(&cluster, &["1", "2", "3"]);
}

#[test]
fn an_atm_that_was_away_while_all_others_were_replaced_finds_them_in_its_file() {
    let all = ["1", "2", "3", "4", "5"];
    let cluster = start!(Spec::file(with(&all)));
    become_these(&cluster, &all[..3]);
    cluster.switchover("atm1");
    let saved = cluster.file("atm3", "data/clusterserver.conf");
    retry("atm3 has saved the version", || {
        let text = fs::read_to_string(&saved).unwrap_or_default();
        ensure(text == with(&all[..3]), text)
    });
    cluster.inject(Fault::KILL, "atm3");
    become_these(&cluster, &all[2..]);
    for host in ["atm1", "atm2"] {
        cluster.inject(Fault::KILL, host);
    }
    cluster.inject(Fault::RESTART, "atm3");
    cluster.wait_until_whole();
}

#[test]
fn two_atms_and_a_witness_survive_the_loss_of_either_and_the_witness_is_never_active() {
    let cluster = start!(Spec::file(with(&["1", "2", "3w"])));
    let lines = cluster.flowing_lines(20);
    let witness = cluster.host_of("10.1.0.3").unwrap();
    // A witness needs no client-facing interface.
    let settings = cluster.file(&witness, "atmd.toml");
    let text = fs::read_to_string(&settings).unwrap();
    fs::write(&settings, text.replace("interfaces = [\"eth0\"]\n", "")).unwrap();
    cluster.inject(Fault::KILL, &witness);
    cluster.inject(Fault::RESTART, &witness);
    cluster.wait_until_whole();
    for _ in 0..2 {
        // The status omits the role of an ATM that responds too late.
        let has_witness = |status: &Status| {
            let third = status.atm("10.1.0.3");
            status.active.is_some() && third.is_some_and(|atm| atm.role() == Role::Witness)
        };
        let before = cluster.wait_for_status("a witness", &cluster.atms(), has_witness);
        let active = cluster.host_of(before.active.as_deref().unwrap()).unwrap();
        cluster.inject(Fault::KILL, &active);
        cluster.wait_for_status("the other ATM is active", &[&witness], |status| {
            status.active.is_some() && status.epoch > before.epoch
        });
        cluster.wait_for_flow(&lines);
        cluster.inject(Fault::RESTART, &active);
        cluster.wait_until_whole();
    }
    // The witness may become the Raft leader, but must never acquire the lease.
    let log = cluster.log(&witness);
    assert!(!log.contains("lease acquired"), "{log}");
    assert_unbroken(lines);
}

#[test]
fn the_last_atm_of_three_makes_a_new_group_that_the_others_join() {
    let cluster = start!(Spec::new(3, 3).patient());
    let lines = cluster.flowing_lines(20);
    let (active, before) = cluster.active();
    let last = cluster.others(&active).remove(0);
    // Wait for this ATM's records. It may lag, because the other two ATMs can commit without it.
    cluster.wait_for_records(&last, 20);
    let name = cluster.name_of(&last);
    let recover = || cluster.run_atmd(&last, &[], &["--recover", &name]);
    cluster.inject(Fault::KILL, &last);
    // The others still serve.
    recover().is(69, &["10.1.0.100"]);

    let others = cluster.others(&last);
    for other in &others {
        cluster.inject(Fault::KILL, other);
        let dir = cluster.host(other).dir();
        fs::remove_dir_all(dir.join("data")).unwrap();
    }
    recover().is(0, &[]);
    cluster.inject(Fault::RESTART, &last);
    cluster.wait_for_flow(&lines);
    let events = cluster.events(&last);
    assert!(
        events.contains("`atmd --recover` made a new group"),
        "{events}"
    );
    for other in &others {
        cluster.inject(Fault::RESTART, other);
    }
    cluster.wait_for_status("all are back", &[&last], |status| {
        let is_whole = status.all_caught_up() && status.membership_change.is_empty();
        is_whole && status.atms.len() == 3 && status.epoch > before.epoch
    });
    assert_unbroken(lines);
}

#[test]
fn removed_atms_serve_until_replaced_and_never_bootstrap_a_second_cluster() {
    let cluster = start!(Spec::new(3, 3));
    let lines = cluster.flowing_lines(20);
    // Another ATM bootstraps the cluster if the first one is slow.
    let has_founded = |host: &String| cluster.log(host).contains("group founded");
    let founder = retry("the founder", || {
        cluster
            .atms()
            .into_iter()
            .find(has_founded)
            .ok_or_else(String::new)
    });

    // None of the newly configured ATMs exists.
    let (active, before) = cluster.active();
    let nobody = with(&["4", "5"]);
    assert_success(cluster.apply(&active, &nobody, &[]));
    for _ in 0..3 {
        cluster.wait_for_flow(&lines);
    }
    assert_eq!(cluster.active().1.epoch, before.epoch);

    become_these(&cluster, &["1"]);
    let first = cluster.host_of("10.1.0.1").unwrap();
    let others = cluster.others(&first);
    for host in &others {
        cluster.wait_for_log(host, "waiting to join the group");
    }
    cluster.inject(Fault::KILL, &first);
    // Wait until another ATM would have given up on the first ATM and bootstrapped the cluster.
    thread::sleep(Duration::from_secs(6));
    for other in &others {
        let log = cluster.wait_for_log(other, "waiting for the group");
        let begun = log.matches("group founded").count();
        assert_eq!(begun, usize::from(*other == founder), "{other}: {log}");
        // The process has re-executed itself, and `pgrep` must still find it.
        let name = cluster.process_status(other, "Name:");
        assert_eq!(name.as_deref(), Some(ATMD));
    }
    cluster.inject(Fault::RESTART, &first);
    cluster.assert_survived(lines);
}

/// With a certificate, the removed ATM may still call the others, and asks to be admitted again.
#[test]
fn a_removed_atm_is_not_listed_and_warns_of_no_lost_quorum() {
    let cluster = start!(Spec::new(3, 3).keys(&[(trust::Role::Viewer, "anna")]));
    become_these(&cluster, &["1", "2"]);
    let log = cluster.wait_for_log("atm3", "has no ATM 10.1.0.3");
    let names = cluster.active().1.atms.into_iter().map(|atm| atm.name);
    assert_eq!(Vec::from_iter(names), ["10.1.0.1", "10.1.0.2"]);
    assert!(!log.contains("could not give up the vote"), "{log}");
}

#[test]
fn a_disabled_atm_switches_over_and_stays_a_backup_until_it_is_enabled() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, before) = cluster.active();
    let name = before.active.clone().unwrap();
    let order = |order: &str, name: &str| {
        assert_success(cluster.atmctl(&active, &["atm", order, name]));
    };
    order("disable", &name);
    let is_other = |status: &Status| status.active.as_ref().is_some_and(|now| *now != name);
    let after = cluster.wait_for_status("another one is active", &cluster.atms(), is_other);
    let log = cluster.log(&active);
    assert!(
        !log.contains("switchover failed"),
        "it falls silent in between: {log}"
    );
    let second = after.active.clone().unwrap();
    let response = cluster.atmctl(&active, &["switchover", "--to", &name]);
    assert!(response.stderr.contains("disabled"), "{response:?}");
    order("enable", &name);
    order("disable", &second);
    cluster.wait_for_status("it may be again", &cluster.atms(), |status| {
        status.active.as_ref().is_some_and(|now| *now != second)
    });
}
