//! A member that lost its data directory never harms the cluster, and rejoins after
//! `atmctl atm forget`.

use std::fs;

use chaos_tests::nemesis::Fault;

use crate::common::assert_success;
use crate::fixture::{Spec, TestCluster, start};

/// Kills an ATM and removes its data directory, without restarting it.
fn lose(cluster: &TestCluster, host: &str) {
    cluster.inject(Fault::KILL, host);
    let dir = cluster.file(host, "data");
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn a_directory_lost_soon_after_bootstrap_does_not_stop_the_leader() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, before) = cluster.active();
    let lost = cluster.others(&active).remove(0);
    let name = cluster.name_of(&lost);
    lose(&cluster, &lost);
    cluster.inject(Fault::RESTART, &lost);
    cluster.wait_for_log(&lost, "another data directory");
    let after = cluster.status(&active);
    assert_eq!(
        (&after.active, after.epoch),
        (&before.active, before.epoch),
        "{name} lost its directory"
    );
}

#[test]
fn a_forgotten_directory_is_replaced_and_the_atm_votes_again() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, before) = cluster.active();
    let lost = cluster.others(&active).remove(0);
    let name = cluster.name_of(&lost);

    let refused = cluster.atmctl(&active, &["atm", "forget", &name]);
    assert_eq!(refused.code, Some(1), "{name} takes part: {refused:?}");

    lose(&cluster, &lost);
    assert_success(cluster.atmctl(&active, &["atm", "forget", &name]));
    cluster.inject(Fault::RESTART, &lost);
    let joined = cluster.wait_for_status("the group is whole", &[&active], |status| {
        status.all_caught_up() && status.membership_change.is_empty()
    });
    assert_eq!((joined.active, joined.epoch), (before.active, before.epoch));

    // With the active ATM dead, an election needs the vote of the ATM that rejoined.
    cluster.inject(Fault::KILL, &active);
    let third = cluster
        .others(&active)
        .into_iter()
        .find(|host| *host != lost)
        .unwrap();
    cluster.wait_for_status("a successor", &[&third], |status| {
        status.active.is_some() && status.epoch > before.epoch
    });
}
