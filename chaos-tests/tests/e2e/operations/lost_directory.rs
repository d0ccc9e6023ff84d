//! A member that lost its data directory never harms the cluster, and rejoins after
//! `atmctl atm forget`.

use std::fs;

use chaos_tests::cluster::Cluster;
use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, host_file, require_lab, wait_for_status};

/// Kills an ATM and removes its data directory, without restarting it.
fn lose(cluster: &Cluster, host: &str) {
    cluster.lab().inject(Fault::KILL, host).unwrap();
    let dir = host_file(cluster.lab(), host, "data");
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_directory_lost_soon_after_bootstrap_does_not_stop_the_leader() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (active, before) = cluster.active().unwrap();
    let lost = cluster.others(&active).remove(0);
    let name = cluster.name_of(&lost).unwrap();
    lose(&cluster, &lost);
    cluster.lab().inject(Fault::RESTART, &lost).unwrap();
    cluster
        .wait_for_log(&lost, "another data directory")
        .unwrap();
    let after = cluster.status(&active).unwrap();
    assert_eq!(
        (&after.active, after.epoch),
        (&before.active, before.epoch),
        "{name} lost its directory"
    );
}

#[test]
fn a_forgotten_directory_is_replaced_and_the_atm_votes_again() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (active, before) = cluster.active().unwrap();
    let lost = cluster.others(&active).remove(0);
    let name = cluster.name_of(&lost).unwrap();

    let refused = cluster.atmctl(&active, &["atm", "forget", &name]).unwrap();
    assert_eq!(refused.code, Some(1), "{name} takes part: {refused:?}");

    lose(&cluster, &lost);
    assert_success(cluster.atmctl(&active, &["atm", "forget", &name]).unwrap());
    cluster.lab().inject(Fault::RESTART, &lost).unwrap();
    let joined = wait_for_status(&cluster, "the group is whole", &[&active], |status| {
        status.all_caught_up() && status.membership_change.is_empty()
    });
    assert_eq!((joined.active, joined.epoch), (before.active, before.epoch));

    // With the active ATM dead, an election needs the vote of the ATM that rejoined.
    cluster.lab().inject(Fault::KILL, &active).unwrap();
    let third = cluster
        .others(&active)
        .into_iter()
        .find(|host| *host != lost)
        .unwrap();
    wait_for_status(&cluster, "a successor", &[&third], |status| {
        status.active.is_some() && status.epoch > before.epoch
    });
}
