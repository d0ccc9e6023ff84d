//! Measures how long no ATM is active after particular faults, in simulated time.

use std::process::Command;

use serde_json::{Value, json};

/// A seed with three ATMs, no witness, and many new connections.
const THREE_ATMS: u64 = 5;
/// A seed with two ATMs, a witness (ATM 2), and many new connections.
const WITH_WITNESS: u64 = 9;

/// The time of the fault. ATM 0 has been made active by then.
const FAULT_MS: u64 = 5000;
/// The time after which the backups suspect a silent leader.
const DETECTION_MS: u64 = 320;

#[test]
fn the_lease_is_renewed_while_the_disks_of_a_majority_hang() {
    for atms in [0b110, 0b011, 0b111] {
        let faults = [(FAULT_MS, hung(atms, 9000))];
        let outages = outages(THREE_ATMS, &faults, FAULT_MS + 8000);
        assert!(outages.is_empty(), "{atms:#b}: {outages:?}");
    }
}

#[test]
fn a_switchover_that_the_disks_cannot_commit_stops_nothing() {
    let faults = [
        (FAULT_MS, hung(0b101, 9000)),
        (FAULT_MS, json!({"Switchover": {"to": 1}})),
    ];
    let outages = outages(THREE_ATMS, &faults, FAULT_MS + 8000);
    assert!(outages.is_empty(), "{outages:?}");
}

/// The hung ATM cannot store its successor's term, and is the only backup after the crash.
#[test]
fn an_atm_whose_disk_hangs_hands_over_and_supports_its_successor() {
    let faults = [
        (FAULT_MS, hung(0b001, 9000)),
        (
            FAULT_MS + 2000,
            json!({"Crash": {"atm": 2, "down_ms": 7000}}),
        ),
    ];
    let outages = outages(WITH_WITNESS, &faults, FAULT_MS + 8000);
    assert!(matches!(outages[..], [ms] if ms < 100), "{outages:?}");
}

#[test]
fn a_witness_does_not_slow_a_failover() {
    let isolate = (FAULT_MS, json!({"Isolate": {"atm": 0, "for_ms": 3000}}));
    // The backup misses the last entries, so only the witness can be elected.
    let cut = (
        FAULT_MS - 100,
        json!({"Cut": {"a": 0, "b": 1, "for_ms": 3000}}),
    );
    for faults in [vec![isolate.clone()], vec![cut, isolate]] {
        // The old lease lasts almost until the detection, so a second lease wait would show.
        let outages = outages(WITH_WITNESS, &faults, FAULT_MS + 2000);
        let is_short = matches!(outages[..], [ms] if ms < DETECTION_MS * 3 / 4);
        assert!(is_short, "{faults:?}: {outages:?}");
    }
}

fn hung(atms: u16, for_ms: u64) -> Value {
    json!({"HungDisks": {"atms": atms, "for_ms": for_ms}})
}

/// Runs `faults`, and returns the length in milliseconds of each period without a lease that began
/// between [`FAULT_MS`] and `until_ms`.
fn outages(seed: u64, faults: &[(u64, Value)], until_ms: u64) -> Vec<u64> {
    let first = (3000, json!({"Switchover": {"to": 0}}));
    let steps = [&first].into_iter().chain(faults);
    let steps = steps.map(|(at_ms, fault)| json!({"at_ms": at_ms, "fault": fault}));
    let schedule = tempfile::NamedTempFile::new().expect("a file");
    serde_json::to_writer(&schedule, &steps.collect::<Value>()).expect("room for it");
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    // The faults are healed a second after `until_ms`, because the cluster forms for 3 seconds.
    let (number, ms) = (seed.to_string(), (until_ms - 2000).to_string());
    // With `wrr`, each new connection needs the log.
    program.args(["run", "--scheduler", "wrr", "--seed", &number]);
    program.args(["--ms", &ms, "--schedule"]);
    let output = program.arg(schedule.path()).output().expect("it is built");
    assert!(output.status.success(), "{output:?}");
    let summary: Value = serde_json::from_slice(&output.stdout).expect("a line of JSON");
    assert_eq!(summary["atms"], 3);
    assert_eq!(summary["has_witness"], seed == WITH_WITNESS);
    assert!(summary["connections"].as_u64() > Some(50), "{summary}");
    let number = |outage: &Value, name: &str| outage[name].as_u64().expect("a number");
    let all = summary["outages"].as_array().expect("a list").iter();
    all.filter(|outage| (FAULT_MS..until_ms).contains(&number(outage, "at_ms")))
        .map(|outage| number(outage, "for_ms"))
        .collect()
}
