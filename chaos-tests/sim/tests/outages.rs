//! Measures how long the VIP is not served after particular faults, in simulated time.

use std::process::Command;

use serde_json::{Value, json};

/// The time of the fault. ATM 0 has been made active by then.
const FAULT_MS: u64 = 5000;
/// The time after which the backups suspect a silent leader.
const DETECTION_MS: u64 = 320;

#[test]
fn the_lease_is_renewed_while_the_disks_of_a_majority_hang() {
    for atms in [0b110, 0b011, 0b111] {
        let faults = [hung(atms)];
        let outages = outages("witness=no", &faults, FAULT_MS + 8000);
        assert!(outages.is_empty(), "{atms:#b}: {outages:?}");
    }
}

#[test]
fn a_switchover_that_the_disks_cannot_commit_stops_nothing() {
    let faults = [
        hung(0b101),
        step(FAULT_MS, 0, json!({"Switchover": {"to": 1}})),
    ];
    let outages = outages("witness=no", &faults, FAULT_MS + 8000);
    assert!(outages.is_empty(), "{outages:?}");
}

/// The ATM with the hung disk cannot store its successor's term. Once the witness crashes, that ATM
/// is the only backup.
#[test]
fn an_atm_whose_disk_hangs_hands_over_and_supports_its_successor() {
    let faults = [
        hung(0b001),
        step(FAULT_MS + 5000, 4000, json!({"Crash": {"atm": 2}})),
    ];
    let outages = outages("witness=yes", &faults, FAULT_MS + 8000);
    assert!(matches!(outages[..], [ms] if ms < 100), "{outages:?}");
}

#[test]
fn a_witness_does_not_slow_a_failover() {
    let isolate = step(FAULT_MS, 3000, json!({"Isolate": {"atm": 0}}));
    // The backup misses the last entries, so only the witness can be elected.
    let cut = step(FAULT_MS - 100, 3000, json!({"Cut": {"a": 0, "b": 1}}));
    for faults in [vec![isolate.clone()], vec![cut, isolate]] {
        // The old lease expires just before the failure is detected, so a second lease wait would
        // noticeably lengthen the outage.
        let outages = outages("witness=yes", &faults, FAULT_MS + 2000);
        let is_short = matches!(outages[..], [ms] if ms < DETECTION_MS * 3 / 4);
        assert!(is_short, "{faults:?}: {outages:?}");
    }
}

#[test]
fn migration_mode_ends_when_the_last_keepalived_has_stopped() {
    for shape in ["pair", "tunnel,witness=yes"] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
        program.args(["run", "--shape", &format!("{shape},busy=no,keepalived=yes")]);
        let output = program.output().expect("it is built");
        assert!(output.status.success(), "{output:?}");
    }
}

/// The witness is the last ATM, and ATM 0 is active.
#[test]
fn a_stop_is_no_outage_while_the_third_atm_is_down() {
    stop("witness=yes", &[2], &[1]);
    stop("witness=yes", &[2], &[0]);
}

#[test]
fn the_active_atm_and_a_backup_stop_at_once() {
    stop("witness=no", &[], &[0, 1]);
}

#[test]
#[ignore = "slow: make test-full"]
fn stops_are_no_outage_in_any_cluster() {
    let cases: [(&str, &[usize], &[usize]); 12] = [
        ("witness=yes", &[1], &[2]),
        ("witness=yes", &[], &[1, 2]),
        ("witness=yes", &[], &[0, 2]),
        ("witness=no", &[], &[2, 0]),
        ("witness=no", &[1], &[0]),
        ("atms=4", &[3], &[0]),
        ("atms=4", &[1], &[2, 3]),
        ("atms=4,witness=yes", &[], &[0, 1]),
        ("atms=5", &[1, 2], &[0]),
        ("atms=5,witness=yes", &[4], &[1, 2]),
        ("atms=5", &[], &[0, 1, 2, 3]),
        ("witness=yes,tie-breaker=yes", &[2], &[1]),
    ];
    for (pins, down, stopping) in cases {
        stop(pins, down, stopping);
    }
    stop("witness=yes,placement=prefer", &[2], &[0]);
    stop(
        "witness=no,placement=all,method=tunnel,scheduler=maglev",
        &[],
        &[0, 1],
    );
}

/// The leader still counts the witness as reachable when the backup stops.
#[test]
fn a_stop_is_no_outage_just_after_another_atm_has_died() {
    let faults = [
        step(FAULT_MS, 3000, json!({"Crash": {"atm": 2}})),
        step(FAULT_MS + 1, 3000, json!({"Stop": {"atm": 1}})),
    ];
    let outages = outages("witness=yes", &faults, FAULT_MS + 3000);
    assert!(outages.is_empty(), "{outages:?}");
}

#[test]
fn a_stopping_atm_helps_to_replace_an_active_one_that_has_just_died() {
    for atm in [1, 2] {
        let faults = [
            step(FAULT_MS, 3000, json!({"Crash": {"atm": 0}})),
            step(FAULT_MS + 1, 3000, json!({"Stop": {"atm": atm}})),
        ];
        let outages = outages("witness=no", &faults, FAULT_MS + 3000);
        let total: u64 = outages.iter().sum();
        assert!(total < DETECTION_MS * 3 / 2, "{atm}: {outages:?}");
    }
}

/// The witness returns first, so the backup is not yet a voter when the active ATM stops.
#[test]
#[ignore = "slow: make test-full"]
fn the_active_atm_stops_as_soon_as_its_successor_is_back() {
    let faults = [
        step(FAULT_MS - 500, 2000, json!({"Crash": {"atm": 2}})),
        step(FAULT_MS, 2500, json!({"Stop": {"atm": 1}})),
        step(FAULT_MS + 3300, 2000, json!({"Stop": {"atm": 0}})),
    ];
    let outages = outages("witness=yes", &faults, FAULT_MS + 6000);
    assert!(matches!(outages[..], [ms] if ms < 100), "{outages:?}");
}

/// The witness misses its demotion, and the stopped backup returns on its side of the partition.
/// The two were a majority, and must not be one again.
#[test]
fn the_atms_that_have_lost_their_votes_elect_nobody() {
    let faults = [
        step(FAULT_MS - 500, 5000, json!({"Cut": {"a": 0, "b": 2}})),
        step(FAULT_MS, 500, json!({"Stop": {"atm": 1}})),
        step(FAULT_MS + 1000, 3500, json!({"Cut": {"a": 0, "b": 1}})),
    ];
    let outages = outages("witness=yes", &faults, FAULT_MS + 5000);
    assert!(outages.is_empty(), "{outages:?}");
}

/// Crashes the ATMs `down`, then stops the ATMs `stopping` at once. They return one after the
/// other. Only switchovers may interrupt the service, and all must vote again in the end.
fn stop(pins: &str, down: &[usize], stopping: &[usize]) {
    let crash = |atm| step(FAULT_MS - 1000, 3500, json!({"Crash": {"atm": atm}}));
    let stop = |atm: &usize| {
        let for_ms = 1500 + 300 * *atm as u64;
        step(FAULT_MS, for_ms, json!({"Stop": {"atm": atm}}))
    };
    let faults = Vec::from_iter(down.iter().map(crash).chain(stopping.iter().map(stop)));
    let outages = outages(pins, &faults, FAULT_MS + 3500);
    let limit_ms = if stopping.contains(&0) { 100 } else { 0 };
    assert!(
        outages.iter().all(|ms| *ms < limit_ms),
        "{pins}: {down:?} down, {stopping:?} stop: {outages:?}"
    );
}

fn hung(atms: u16) -> Value {
    step(
        FAULT_MS,
        9000,
        json!({"Disk": {"atms": atms, "fault": "Hung"}}),
    )
}

fn step(at_ms: u64, for_ms: u64, fault: Value) -> Value {
    json!({"at_ms": at_ms, "for_ms": for_ms, "fault": fault})
}

/// Runs `faults` with `pins`, by default on three ATMs. Returns the length in milliseconds of each
/// outage that began between [`FAULT_MS`] and `until_ms`. A witness is the last ATM.
fn outages(pins: &str, faults: &[Value], until_ms: u64) -> Vec<u64> {
    let first = step(3000, 0, json!({"Switchover": {"to": 0}}));
    let schedule = tempfile::NamedTempFile::new().expect("a file");
    serde_json::to_writer(&schedule, &[&[first], faults].concat()).expect("room for it");
    // With `wrr`, each new connection has to be committed to the log.
    let shape = format!("simple,atms=3,scheduler=wrr,busy=yes,pings=no,{pins}");
    // `--ms` excludes the 3 s in which the cluster forms, so faults are healed 1 s after
    // `until_ms`.
    let ms = (until_ms - 2000).to_string();
    let mut program = Command::new(env!("CARGO_BIN_EXE_sim"));
    program.args(["run", "--shape", &shape, "--ms", &ms, "--schedule"]);
    let output = program.arg(schedule.path()).output().expect("it is built");
    assert!(output.status.success(), "{output:?}");
    let summary: Value = serde_json::from_slice(&output.stdout).expect("a line of JSON");
    assert!(summary["connections"].as_u64() > Some(50), "{summary}");
    let number = |outage: &Value, name: &str| outage[name].as_u64().expect("a number");
    let all = summary["outages"].as_array().expect("a list").iter();
    all.filter(|outage| (FAULT_MS..until_ms).contains(&number(outage, "at_ms")))
        .map(|outage| number(outage, "for_ms"))
        .collect()
}
