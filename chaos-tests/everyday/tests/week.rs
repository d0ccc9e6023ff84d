//! P15 in simulated time: everyday traffic fails no check.

use std::process::Command;

fn run(seed: u64, days: u16) {
    let mut week = Command::new(env!("CARGO_BIN_EXE_week"));
    week.args(["--seed", &seed.to_string(), "--days", &days.to_string()]);
    assert!(week.status().expect("it is built").success(), "seed {seed}");
}

/// Every day has the same phases.
#[test]
fn p15_a_day_of_everyday_traffic() {
    run(1, 1);
}

#[test]
#[ignore = "slow: make test-full"]
fn p15_a_week_with_each_pair_of_method_and_scheduler() {
    (1..=4).for_each(|seed| run(seed, 7));
}
