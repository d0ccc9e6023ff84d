//! Short runs of mixed faults with fixed seeds. `chaos run` does longer runs.

use std::time::Duration;

use chaos_tests::checkers::{Checker, Outcome};
use chaos_tests::lab::{heavy_load_lock, ready};
use chaos_tests::run::{Faults, Interrupt, Options, SERVERS, run};

/// Duration of the fault phase.
const TIME: Duration = Duration::from_secs(10);

/// Runs `faults` drawn from `seed` against three ATMs. Every checker must have evidence and pass.
fn survives(seed: u64, faults: &str) {
    if !ready() {
        return;
    }
    let _lock = heavy_load_lock();
    let faults: Faults = faults.parse().unwrap();
    let schedule = faults.schedule(seed, 3, SERVERS, TIME).unwrap();
    let report = tempfile::tempdir().unwrap();
    let options = Options {
        atms: 3,
        report: report.path().to_owned(),
        daemon: None,
    };
    let judgement = run(&options, &schedule, &Interrupt::default()).unwrap();
    if !judgement.passed() {
        let kept = report.keep();
        panic!("{schedule}\n{judgement}\nreport: {}", kept.display());
    }
    // Ten seconds are too short for a kill after a calm.
    let verdicts = judgement.verdicts.0.iter();
    for verdict in verdicts.filter(|verdict| verdict.checker != Checker::OkMeansOk) {
        // A failover depends on the seed, but some ATM is always active, so every checker has
        // evidence.
        assert_eq!(verdict.outcome, Outcome::Holds, "{verdict}");
    }
    let checked = |checker| judgement.verdicts.by_checker(checker).is_some();
    assert!(checked(Checker::Versions) && checked(Checker::Connections));
}

#[test]
#[ignore = "slow: make test-full"]
fn ten_seconds_of_mixed_faults() {
    survives(1, "mixed");
}

#[test]
#[ignore = "slow: make test-full"]
fn ten_seconds_of_kills_and_stops() {
    survives(2, "process");
}
