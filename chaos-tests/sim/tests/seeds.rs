//! A fixed set of seeds, and seeds that once broke something.

use std::process::Command;

/// What the program says of a seed, in a process of its own, as whoever repeats a seed has it.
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
fn every_promise_holds_in_the_first_seeds() {
    let (mut ownerships, mut connections) = (0, 0);
    for seed in 1..=32 {
        let summary = run_seed(seed, 8_000);
        let count = |what: &str| summary[what].as_u64().unwrap();
        ownerships += count("ownerships");
        connections += count("connections");
    }
    assert!(
        ownerships > 64,
        "only {ownerships} ownerships: the faults do nothing"
    );
    assert!(connections > 1000, "only {connections} connections");
}
