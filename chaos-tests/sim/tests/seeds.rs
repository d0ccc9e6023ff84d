//! Runs the simulator on a fixed set of seeds.

use std::process::Command;

/// Runs one seed in its own process, asserts that it passes, and returns its summary.
fn run_seed(seed: u64, faults_ms: u64) -> serde_json::Value {
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    let (seed, ms) = (seed.to_string(), faults_ms.to_string());
    let output = program.args(["run", "--ms", &ms, "--seed", &seed]).output();
    let output = output.expect("it is built");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("a line of JSON")
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = run_seed(3, 6000);
    assert!(first["fingerprint"].is_u64(), "{first}");
    assert_eq!(first, run_seed(3, 6000));
    assert_ne!(first, run_seed(4, 6000));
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

/// The schedule replaces a member and then crashes the leader. The leader restarts with the new
/// member in its log but not in its applied state, and the two need each other for a majority.
#[test]
fn a_restarted_atm_accepts_a_member_that_only_its_log_lists() {
    let schedule = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/unapplied_member.json");
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    program.args(["run", "--seed", "22", "--schedule", schedule]);
    let output = program.output().expect("it is built");
    assert!(output.status.success(), "{output:?}");
}

/// Runs the first `seeds` seeds, and checks that they caused failovers and carried traffic.
fn check_seeds(seeds: u64) {
    let (mut ownerships, mut connections) = (0, 0);
    for seed in 1..=seeds {
        let summary = run_seed(seed, 8_000);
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
