//! A fixed set of seeds, and seeds that once broke something.

use std::process::Command;

/// What the program says of a seed, in a process of its own, as whoever repeats a seed has it.
fn play(seed: u64, faults_ms: u64) -> serde_json::Value {
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    let (seed, ms) = (seed.to_string(), faults_ms.to_string());
    let output = program.args(["run", "--ms", &ms, "--seed", &seed]).output();
    let output = output.expect("it is built");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("a line of JSON")
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = play(3, 6000);
    assert!(first["fingerprint"].is_u64(), "{first}");
    assert_eq!(first, play(3, 6000));
    assert_ne!(first, play(4, 6000));
}

#[test]
fn every_promise_holds_in_the_first_seeds() {
    let (mut failover, mut connections) = (0, 0);
    for seed in 1..=32 {
        let summary = play(seed, 8_000);
        let count = |what: &str| summary[what].as_u64().unwrap();
        failover += count("ownerships");
        connections += count("connections");
    }
    assert!(
        failover > 64,
        "only {failover} ownerships: the faults do nothing"
    );
    assert!(connections > 1000, "only {connections} connections");
}
