//! P15 in simulated time: a week of everyday traffic fails no check.

use std::process::Command;

fn run(seed: u64) {
    let mut week = Command::new(env!("CARGO_BIN_EXE_week"));
    let status = week.args(["--seed", &seed.to_string()]).status();
    assert!(status.expect("it is built").success(), "seed {seed}");
}

#[test]
fn p15_a_week_of_everyday_traffic() {
    run(1);
}

#[test]
#[ignore = "slow: make test-full"]
fn p15_a_week_with_each_other_pair_of_method_and_scheduler() {
    (2..=4).for_each(run);
}
