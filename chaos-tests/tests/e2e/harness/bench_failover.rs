//! The comparison of failovers measures what it says: one trial of this product, and one of a peer that must show two voices.

use std::process::ExitCode;

use chaos_tests::lab::ready;
use chaos_tests::peers::{BenchArgs, Contender, Strike, TRIALS_FILE, Trial, run};

/// The trial of a campaign of one router and one fault; `None`: it was skipped, and the campaign has said why.
fn measured(contender: &str, strike: Strike) -> Option<Trial> {
    let dir = tempfile::tempdir().unwrap();
    let args = BenchArgs {
        trials: 1,
        contenders: vec![Contender::named(contender).unwrap()],
        faults: vec![strike],
        dir: dir.path().to_owned(),
        write_docs: Some(dir.path().to_owned()),
    };
    assert_eq!(run(&args).unwrap(), ExitCode::SUCCESS);
    let page = std::fs::read_to_string(dir.path().join("FAILOVER.md")).unwrap();
    let text = std::fs::read_to_string(dir.path().join(TRIALS_FILE)).ok()?;
    assert!(page.contains("| 1 "), "{page}");
    Some(serde_json::from_str(text.trim()).unwrap())
}

#[test]
fn a_crash_of_the_active_atm_is_an_outage_and_nothing_else() {
    if !ready() {
        return;
    }
    let trial = measured("ours-100ms", Strike::Crash).unwrap();
    assert!(trial.restored && trial.outage_ns > 20_000_000, "{trial:?}");
    assert_eq!(trial.split_brain_ns, 0, "{trial:?}");
    for talk in trial.talks.unwrap() {
        assert_eq!((talk.open, talk.alive), (50, 50), "{trial:?}");
    }
}

#[test]
fn a_router_whose_kernel_has_the_vip_is_heard_twice_after_kill() {
    if !ready() {
        return;
    }
    if let Some(trial) = measured("keepalived-100ms", Strike::Kill) {
        assert!(trial.split_brain_ns > 0, "{trial:?}");
        assert!(trial.split_brain_to_the_end, "{trial:?}");
    }
}
