//! The commands that the status advises work, in the state in which they are advised.

use std::fs;

use chaos_tests::cluster::{Cluster, Status, only_lines, pair_configuration};
use chaos_tests::lab::Lab;
use chaos_tests::nemesis::{Fault, Nemesis, Target};

use crate::common::{
    active_and_backup, assert_success, follow_advice, host_file, require_lab, wait_for_status,
};

/// Returns the problem or notice that contains `words`.
fn find(status: &Status, words: &str) -> Option<String> {
    let problems = status.assessment.iter().flat_map(|it| &it.problems);
    let mut all = problems.map(|it| &it.text).chain(&status.notices);
    all.find(|it| it.contains(words)).cloned()
}

#[track_caller]
fn wait_for_advice(cluster: &Cluster, host: &str, words: &str) -> String {
    let status = wait_for_status(cluster, words, &[host], |it| find(it, words).is_some());
    find(&status, words).unwrap()
}

#[track_caller]
fn wait_for_end(cluster: &Cluster, host: &str, words: &str) {
    wait_for_status(cluster, words, &[host], |it| find(it, words).is_none());
}

fn start_pair() -> (Cluster, String) {
    let text = only_lines(&pair_configuration(2).unwrap()).unwrap();
    let cluster = Cluster::start_with(Lab::builder().gateway().conf(text.clone())).unwrap();
    (cluster, text)
}

#[test]
#[ignore = "slow: make test-full"]
fn about_the_configuration() {
    require_lab!();
    let (cluster, text) = start_pair();
    let file = host_file(cluster.lab(), "atm1", "clusterserver.conf");
    fs::write(&file, format!("{text}Nonsense\n")).unwrap();
    let advice = wait_for_advice(&cluster, "atm1", "has errors");
    let checked = follow_advice(&cluster, "atm1", &advice, &[1]);
    assert!(format!("{checked:?}").contains("Nonsense"), "{checked:?}");

    fs::write(
        &file,
        text.replace("ConnectionTimeout ", "ConnectionTimeout 1"),
    )
    .unwrap();
    let advice = wait_for_advice(&cluster, "atm1", "was edited");
    follow_advice(&cluster, "atm1", &advice, &[0, 0]);
    wait_for_end(&cluster, "atm1", "was edited");

    assert_success(
        cluster
            .apply("atm1", &text, &["--confirm-within", "10m"])
            .unwrap(),
    );
    let advice = wait_for_advice(&cluster, "atm1", "unless you run");
    follow_advice(&cluster, "atm1", &advice, &[0]);
    wait_for_end(&cluster, "atm1", "unless you run");
}

#[test]
#[ignore = "slow: make test-full"]
fn about_the_other_atm() {
    require_lab!();
    let (cluster, _) = start_pair();
    let (active, backup) = active_and_backup(&cluster);
    let nemesis = Nemesis::new(&cluster);
    let target = Target::Host(backup.clone());
    let (_, mut undo) = nemesis.inject(target, Fault::BLOCK_PEER_PORT).unwrap();
    let advice = wait_for_advice(&cluster, &backup, "only hears its ARP frames");
    follow_advice(&cluster, &active, &advice, &[0]);
    undo.run(&nemesis).unwrap();
    wait_for_end(&cluster, &active, "serves alone");

    cluster.lab().inject(Fault::KILL, &backup).unwrap();
    let advice = wait_for_advice(&cluster, &active, "if it is gone for good");
    follow_advice(&cluster, &active, &advice, &[0]);
    wait_for_end(&cluster, &active, "serves alone");
}

#[test]
#[ignore = "slow: make test-full"]
fn the_last_beacon_of_a_crashed_atm_does_not_count_as_service() {
    require_lab!();
    let (cluster, _) = start_pair();
    let (active, backup) = active_and_backup(&cluster);
    // Without its tie-breaker, the backup does not take over before that beacon has expired.
    cluster.lab().inject(Fault::CUT, "gateway").unwrap();
    wait_for_advice(&cluster, &backup, "cannot serve alone");
    cluster.lab().inject(Fault::KILL, &active).unwrap();
    wait_for_status(&cluster, "the beacon's expiry", &[&backup], |status| {
        assert_eq!(find(status, "only hears its ARP frames"), None);
        find(status, "cannot be reached").is_some() && find(status, "allow TCP port").is_none()
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn about_a_lost_data_directory() {
    require_lab!();
    let cluster = Cluster::start_patient().unwrap();
    let (active, lost) = active_and_backup(&cluster);
    cluster.lab().inject(Fault::KILL, &lost).unwrap();
    fs::remove_dir_all(host_file(cluster.lab(), &lost, "data")).unwrap();
    cluster.lab().inject(Fault::RESTART, &lost).unwrap();
    let advice = wait_for_advice(&cluster, &active, "another data directory");
    follow_advice(&cluster, &active, &advice, &[0]);
    wait_for_status(&cluster, "the ATM's return", &[&active], |status| {
        status.all_caught_up() && status.membership_change.is_empty()
    });
}
