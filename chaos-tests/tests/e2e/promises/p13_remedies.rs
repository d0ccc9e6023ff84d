//! The commands that the status advises work, in the state in which they are advised.

use std::fs;

use chaos_tests::cluster::Status;
use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, require_lab};
use crate::fixture::{Spec, TestCluster, start};

/// Returns the problem or notice that contains `words`.
fn find(status: &Status, words: &str) -> Option<String> {
    let problems = status.assessment.iter().flat_map(|it| &it.problems);
    let mut all = problems.map(|it| &it.text).chain(&status.notices);
    all.find(|it| it.contains(words)).cloned()
}

#[track_caller]
fn wait_for_condition(cluster: &TestCluster, host: &str, words: &str) -> String {
    let status = cluster.wait_for_status(words, &[host], |it| find(it, words).is_some());
    find(&status, words).unwrap()
}

#[track_caller]
fn wait_for_end(cluster: &TestCluster, host: &str, words: &str) {
    cluster.wait_for_status(words, &[host], |it| find(it, words).is_none());
}

fn start_pair() -> (TestCluster, String) {
    let text = Spec::healthy(2, 2).text;
    let cluster = Spec::file(&text).gateway().start();
    (cluster, text)
}

#[test]
#[ignore = "slow: make test-full"]
fn about_the_configuration() {
    require_lab!();
    let (cluster, text) = start_pair();
    let file = cluster.file("atm1", "clusterserver.conf");
    fs::write(&file, format!("{text}Nonsense\n")).unwrap();
    let condition = wait_for_condition(&cluster, "atm1", "has errors");
    let checked = cluster.follow_remedy("atm1", &condition, &[1]);
    assert!(format!("{checked:?}").contains("Nonsense"), "{checked:?}");

    fs::write(
        &file,
        text.replace("ConnectionTimeout ", "ConnectionTimeout 1"),
    )
    .unwrap();
    let condition = wait_for_condition(&cluster, "atm1", "was edited");
    cluster.follow_remedy("atm1", &condition, &[0, 0]);
    wait_for_end(&cluster, "atm1", "was edited");

    assert_success(cluster.apply("atm1", &text, &["--confirm-within", "10m"]));
    let condition = wait_for_condition(&cluster, "atm1", "unless you run");
    cluster.follow_remedy("atm1", &condition, &[0]);
    wait_for_end(&cluster, "atm1", "unless you run");
}

#[test]
#[ignore = "slow: make test-full"]
fn about_the_other_atm() {
    require_lab!();
    let (cluster, _) = start_pair();
    let (active, backup) = cluster.active_and_backup();
    let ongoing = cluster.begin(Fault::BLOCK_PEER_PORT, &backup);
    let condition = wait_for_condition(&cluster, &backup, "only hears its ARP frames");
    cluster.follow_remedy(&active, &condition, &[0]);
    ongoing.end();
    wait_for_end(&cluster, &active, "serves alone");

    cluster.inject(Fault::KILL, &backup);
    let condition = wait_for_condition(&cluster, &active, "if it is gone for good");
    cluster.follow_remedy(&active, &condition, &[0]);
    wait_for_end(&cluster, &active, "serves alone");
}

#[test]
#[ignore = "slow: make test-full"]
fn the_last_beacon_of_a_crashed_atm_does_not_count_as_service() {
    require_lab!();
    let (cluster, _) = start_pair();
    let (active, backup) = cluster.active_and_backup();
    // Without its tie-breaker, the backup does not take over before that beacon has expired.
    cluster.inject(Fault::CUT, "gateway");
    wait_for_condition(&cluster, &backup, "cannot serve alone");
    cluster.inject(Fault::KILL, &active);
    cluster.wait_for_status("the beacon's expiry", &[&backup], |status| {
        assert_eq!(find(status, "only hears its ARP frames"), None);
        find(status, "cannot be reached").is_some() && find(status, "allow TCP port").is_none()
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn about_a_lost_data_directory() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, lost) = cluster.active_and_backup();
    cluster.inject(Fault::KILL, &lost);
    fs::remove_dir_all(cluster.file(&lost, "data")).unwrap();
    cluster.inject(Fault::RESTART, &lost);
    let condition = wait_for_condition(&cluster, &active, "another data directory");
    cluster.follow_remedy(&active, &condition, &[0]);
    cluster.wait_for_status("the ATM's return", &[&active], |status| {
        status.all_caught_up() && status.membership_change.is_empty()
    });
}
