//! Lab processes: signals reach the right process and none outlives the lab, through both the
//! library and the `lab` command.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::require_lab;
use crate::harness::lab::probing::lab;
use chaos_tests::cluster::eventually;
use chaos_tests::lab::{
    ATMD, Condition, Identity, Lab, LabError, end_stale_labs, registered, write_program,
};

/// Time limit for a killed process or namespace to disappear on a loaded machine.
const GONE_WAIT: Duration = Duration::from_secs(60);

/// Starts a dummy process under the daemon's name.
fn stand_in(lab: &Lab, host: &str) -> Identity {
    let sleep = ["sleep", "1000"];
    let started = lab.host(host).unwrap().spawn(ATMD, sleep, &[]);
    started.unwrap().identity
}

#[test]
fn nothing_is_left_after_drop() {
    let Some(lab) = lab(2) else { return };
    let record = lab.record();
    let direct = stand_in(&lab, "atm1");
    // Killing a shell orphans its child, which the lab must also clean up.
    let host = lab.host("atm2").unwrap();
    let env = [("GREETING".to_owned(), "hello".to_owned())];
    let script = "sleep 1000 & echo $GREETING $!; wait";
    let parent = host.spawn("parent", ["sh", "-c", script], &env).unwrap();
    let again = host.spawn("parent", ["true"], &[]).unwrap_err();
    assert!(matches!(again, LabError::AlreadyRunning { .. }), "{again}");
    let log = || fs::read_to_string(host.log("parent")).unwrap_or_default();
    eventually("the child's pid", GONE_WAIT, || log().ends_with('\n')).unwrap();
    let text = log();
    let child = text.strip_prefix("hello ").unwrap().trim();
    let child = Identity::from_pid(child.parse().unwrap()).unwrap();
    lab.kill("atm2", "parent").unwrap();
    assert!(child.is_alive());
    drop(host);
    drop(lab);
    for identity in [direct, parent.identity, child] {
        eventually("all processes dead", GONE_WAIT, || !identity.is_alive()).unwrap();
    }
    assert_eq!(record.remains(), [""; 0]);
}

#[test]
fn a_command_that_hangs_is_killed_with_all_it_started() {
    let Some(lab) = lab(1) else { return };
    let began = Instant::now();
    let script = ["sh", "-c", "sleep 1000 & exec sleep 1000"];
    let client = lab.host("client").unwrap();
    let late = client.exec_within(Duration::from_millis(200), script);
    assert!(
        matches!(late, Err(LabError::ExecTimeout { .. })),
        "{late:?}"
    );
    assert!(began.elapsed() < GONE_WAIT);
}

/// Runs the `lab` command on `dir`, using the binaries in `programs`. Returns the exit code and the
/// output.
fn run(dir: &Path, programs: &Path, args: &[&str]) -> (i32, String) {
    let (verb, further) = args.split_first().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lab"));
    command.args([verb, "--dir"]).arg(dir).args(further);
    let output = command.env("ATM_BIN_DIR", programs).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    (output.status.code().unwrap(), printed)
}

#[test]
fn a_lab_that_is_up_runs_and_is_steered_from_outside_until_it_is_taken_down() {
    require_lab!();
    let (dir, programs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let daemon = programs.path().join(ATMD);
    write_program(&daemon, b"#!/bin/sh\necho \"$@\"; exec sleep 1000\n").unwrap();
    let run = |args: &[&str]| run(dir.path(), programs.path(), args);
    let code = |args: &[&str]| run(args).0;
    assert_eq!(code(&["up", "--atms", "2", "--servers", "1"]), 0);
    assert_eq!(code(&["up"]), 1, "the directory is taken");
    end_stale_labs();
    let lab = Lab::open(dir.path()).unwrap();
    let record = lab.record();
    assert!(record.is_up() && record.persistent && !record.owner.is_alive());
    let running = |host: &str| lab.condition(host, ATMD).unwrap() == Condition::Running;
    for host in ["atm1", "atm2", "serv1"] {
        assert!(running(host), "{host}");
        let host = lab.host(host).unwrap();
        let config = host.dir().join("atmd.toml");
        let log = || fs::read_to_string(host.log(ATMD)).unwrap();
        eventually("the arguments", GONE_WAIT, || log().ends_with('\n')).unwrap();
        assert_eq!(log(), format!("--config {}\n", config.display()));
    }
    assert_eq!(code(&["fault", "kill", "atm1"]), 0);
    assert!(!running("atm1") && running("atm2"));
    assert_eq!(code(&["fault", "kill", "atm1"]), 1);
    assert_eq!(code(&["fault", "restart", "atm1"]), 0);
    assert!(running("atm1"));
    assert_eq!(code(&["exec", "client", "--", "sh", "-c", "exit 7"]), 7);
    let status: serde_json::Value =
        serde_json::from_str(&run(&["status", "--output", "json"]).1).unwrap();
    let pid = lab.record().process("atm1", ATMD).unwrap().identity.pid;
    assert_eq!(status["hosts"][0]["processes"][0]["pid"], pid);

    let record = lab.record();
    fs::remove_file(dir.path().join("lab.json")).unwrap();
    assert_eq!(code(&["down"]), 0);
    for process in &record.processes {
        assert!(!process.identity.is_alive(), "{}", process.host);
    }
    assert_eq!(record.remains(), [""; 0]);
    assert_eq!(code(&["down"]), 69);
}

#[test]
fn a_start_that_fails_says_why_and_leaves_nothing() {
    require_lab!();
    let (dir, programs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let daemon = programs.path().join(ATMD);
    write_program(
        &daemon,
        b"#!/bin/sh\necho the disk is on fire >&2; exit 3\n",
    )
    .unwrap();
    let (code, printed) = run(dir.path(), programs.path(), &["up"]);
    assert_eq!(code, 1, "{printed}");
    assert!(printed.contains("atmd on atm1 ended at once"), "{printed}");
    assert!(printed.contains("the disk is on fire"), "{printed}");
    assert!(!dir.path().join("lab.json").exists());
    assert!(!registered().iter().any(|record| record.dir == dir.path()));

    fs::remove_file(daemon).unwrap();
    let (code, printed) = run(dir.path(), programs.path(), &["up"]);
    assert!(
        code == 1 && printed.contains("error: no atmd in "),
        "{printed}"
    );
    for verb in [&["up", "--no-daemons"][..], &["down"]] {
        let (code, printed) = run(dir.path(), programs.path(), verb);
        assert_eq!(code, 0, "{printed}");
    }
    let wrong = Lab::builder().conf("Servers\n Server\n").start();
    let wrong = wrong.err().unwrap();
    assert_eq!(wrong.exit_code(), 78, "{wrong}");
}
