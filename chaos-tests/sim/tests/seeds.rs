//! Runs the simulator on a fixed set of seeds.

use std::process::Command;

/// Runs one seed in its own process, asserts that it passes, and returns its summary.
fn run_seed(cluster: &str, seed: u64, faults_ms: u64) -> serde_json::Value {
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    let (seed, ms) = (seed.to_string(), faults_ms.to_string());
    program.args(["run", "--cluster", cluster, "--ms", &ms, "--seed", &seed]);
    let output = program.output();
    let output = output.expect("it is built");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("a line of JSON")
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = run_seed("quorum", 3, 6000);
    assert!(first["fingerprint"].is_u64(), "{first}");
    assert_eq!(first, run_seed("quorum", 3, 6000));
    assert_ne!(first, run_seed("quorum", 4, 6000));
}

#[test]
fn promises_hold_in_a_few_seeds() {
    check_seeds(6);
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_in_many_seeds() {
    check_seeds(32);
}

/// These seeds have `maglev` and the default scheduler, and no faults but those for homes.
#[test]
fn connections_without_a_record_survive_two_crashes_while_servers_change() {
    for seed in [7, 8] {
        let summary = run_seed("quorum", seed, 10_000);
        for (what, least) in [
            ("at_home", 1),
            ("orphans", 1),
            ("settles", 1),
            ("ownerships", 3),
        ] {
            assert!(summary[what].as_u64() >= Some(least), "{what}: {summary}");
        }
    }
}

#[test]
fn promises_hold_for_a_few_pairs() {
    check_hosts("pair", 3);
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_for_many_pairs() {
    check_hosts("pair", 100);
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_for_larger_clusters_with_a_tie_breaker() {
    check_hosts("tie-breaker", 32);
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_for_floating_addresses_without_a_tie_breaker() {
    check_hosts("floating", 16);
}

/// These seeds have no faults of ATMs but crashes, and each scheduler once.
#[test]
#[ignore = "slow: make test-full"]
fn connections_and_leases_survive_crashes_behind_ecmp() {
    let summaries = [9, 10, 11].map(|seed| run_seed("ecmp", seed, 8_000));
    for what in ["at_home", "survived_crashes"] {
        let counts = summaries.iter().filter_map(|it| it[what].as_u64());
        assert!(counts.sum::<u64>() > 0, "{what}: {summaries:?}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_for_many_seeds_behind_ecmp() {
    (1..=100).for_each(|seed| drop(run_seed("ecmp", seed, 12_000)));
}

#[test]
#[ignore = "slow: make test-full"]
fn promises_hold_while_addresses_move_between_holders() {
    let summaries = (1..=50).map(|seed| run_seed("holders", seed, 12_000));
    let holders: u64 = summaries.filter_map(|it| it["holders"].as_u64()).sum();
    assert!(holders > 100, "only {holders} holdings");
}

/// The schedule replaces a member and then crashes the leader. The leader restarts with the new
/// member in its log but not in its applied state, and the two need each other for a majority.
#[test]
fn a_restarted_atm_accepts_a_member_that_only_its_log_lists() {
    let schedule = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/unapplied_member.json");
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    program.args(["run", "--scheduler", "wrr", "--seed", "22"]);
    program.args(["--schedule", schedule]);
    let output = program.output().expect("it is built");
    assert!(output.status.success(), "{output:?}");
}

/// Runs the first `seeds` seeds for a kind of cluster. They must cause failovers, and an ATM must
/// serve alone exactly if there is a tie-breaker.
fn check_hosts(cluster: &str, seeds: u64) {
    let summaries: Vec<_> = (1..=seeds)
        .map(|it| run_seed(cluster, it, 12_000))
        .collect();
    let sum = |what: &str| -> u64 { summaries.iter().filter_map(|it| it[what].as_u64()).sum() };
    assert!(sum("ownerships") > seeds, "{summaries:?}");
    assert_eq!(sum("alone_ms") > 0, cluster != "floating", "{summaries:?}");
}

/// Runs the first `seeds` seeds, and checks that they caused failovers and carried traffic.
fn check_seeds(seeds: u64) {
    let (mut ownerships, mut connections) = (0, 0);
    for seed in 1..=seeds {
        let summary = run_seed("quorum", seed, 8_000);
        let count = |what: &str| summary[what].as_u64().expect("a count");
        ownerships += count("ownerships");
        connections += count("connections");
    }
    assert!(
        ownerships > 2 * seeds,
        "only {ownerships} ownerships: the faults do nothing"
    );
    assert!(connections > 32 * seeds, "only {connections} connections");
}
