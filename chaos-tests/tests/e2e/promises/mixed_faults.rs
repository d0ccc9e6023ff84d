//! Short runs of mixed faults with fixed seeds. `chaos run` does longer runs.

use std::time::Duration;

use chaos_tests::lab::{RoutingDaemon, heavy_load_lock, skipped};
use chaos_tests::run::{Faults, Interrupt, Options, run};
use checkers::{Checker, Outcome};

use crate::common::{require_lab, slow_tests};

/// Duration of the fault phase.
const TIME: Duration = Duration::from_secs(10);

/// Runs `faults` drawn from `seed` against three ATMs. Every checker must have evidence and pass.
fn survives(seed: u64, faults: &str) {
    require_lab!();
    let _lock = heavy_load_lock();
    let faults: Faults = faults.parse().unwrap();
    let schedule = faults.schedule(seed, 3, false, TIME).unwrap();
    let report = tempfile::tempdir().unwrap();
    let options = Options {
        atms: 3,
        routed: false,
        report: report.path().to_owned(),
        daemon: None,
    };
    let judgement = run(&options, &schedule, &Interrupt::default()).unwrap();
    if !judgement.passed() {
        let kept = report.keep();
        panic!("{schedule}\n{judgement}\nreport: {}", kept.display());
    }
    // Ten seconds is too short for checkers that need a long fault or a kill after a quiet period.
    let without_evidence = [
        Checker::Served,
        Checker::Stable,
        Checker::StatusTrue,
        Checker::StatusRecovers,
        Checker::SurvivesCrash,
    ];
    let verdicts = judgement.verdicts.0.iter();
    for verdict in verdicts.filter(|verdict| !without_evidence.contains(&verdict.checker)) {
        // Not every seed causes a failover. The remaining checkers still have evidence, because
        // every run has an active ATM.
        assert_eq!(verdict.outcome, Outcome::Holds, "{verdict}");
    }
    let checked = |checker| judgement.verdicts.by_checker(checker).is_some();
    assert!(checked(Checker::Versions) && checked(Checker::Connections));
}

slow_tests! {
    ten_seconds_of_mixed_faults: survives(1, "mixed");
    ten_seconds_of_kills_and_stops: survives(2, "process");
}

/// Forty seconds is long enough for two successive ATM kills and a period of overlapping faults.
#[test]
#[ignore = "slow: make test-full"]
fn faults_of_atms_rehashes_and_server_changes_behind_ecmp() {
    require_lab!();
    if let Err(missing) = RoutingDaemon::Bird.require() {
        return skipped(missing);
    }
    let _lock = heavy_load_lock();
    let faults: Faults = "process,host,operation".parse().unwrap();
    let schedule = faults.schedule(1, 3, true, 4 * TIME).unwrap();
    let report = tempfile::tempdir().unwrap();
    let options = Options {
        atms: 3,
        routed: true,
        report: report.path().to_owned(),
        daemon: None,
    };
    let judgement = run(&options, &schedule, &Interrupt::default()).unwrap();
    let connections = judgement.verdicts.by_checker(Checker::Connections).unwrap();
    if !judgement.passed() || connections.outcome != Outcome::Holds {
        let kept = report.keep();
        panic!("{schedule}\n{judgement}\nreport: {}", kept.display());
    }
}
