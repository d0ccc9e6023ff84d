//! Interrupts the change of voters that planned stops need (ADR-0059).

use std::process::Command;

use serde_json::json;

/// Both backups stop, and the leader crashes while it demotes them. One of them is then elected,
/// and completes its own demotion. The simulator fails unless every ATM votes in the end.
#[test]
fn a_leader_that_has_demoted_itself_gets_its_vote_back() {
    let is_interrupted = |crash_ms: u64| {
        let faults = json!([
            {"at_ms": 4100, "for_ms": 1400, "fault": {"Stop": {"atm": 1}}},
            {"at_ms": 4100, "for_ms": 1400, "fault": {"Stop": {"atm": 2}}},
            {"at_ms": crash_ms, "for_ms": 3000, "fault": {"Crash": {"atm": 0}}},
        ]);
        let schedule = tempfile::NamedTempFile::new().expect("a file");
        serde_json::to_writer(&schedule, &faults).expect("room for it");
        let shape = "simple,atms=3,busy=no,pings=no,churn=no";
        let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
        program.args(["run", "--verbose", "--shape", shape, "--ms", "8000"]);
        let output = program.arg("--schedule").arg(schedule.path()).output();
        let output = output.expect("it is built");
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "a crash at {crash_ms} ms: {log}");
        log.contains("finished an interrupted change")
    };
    // The window is a few milliseconds long, and any change of the daemon may shift it.
    assert!((4104..4160).step_by(2).any(is_interrupted));
}
