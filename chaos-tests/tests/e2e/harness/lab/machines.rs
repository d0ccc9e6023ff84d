//! Isolated lab machines: what they can see, what survives a power cut, and how they are torn down.

use std::path::{Path, PathBuf};

use crate::common::{require_lab, retry};
use crate::harness::lab::probing::lab;
use chaos_tests::lab::{Host, Identity, LabError, MachineSpec, Privileges, available, skipped};

fn script_output(host: &Host<'_>, script: &str) -> String {
    let script_output = host.capture_stdout(["sh", "-c", script]).unwrap();
    script_output.trim().to_owned()
}

#[test]
fn a_machine_is_isolated_and_only_its_disk_survives_a_power_cut() {
    require_lab!();
    if available().unwrap() != Privileges::Root {
        skipped("a machine of its own needs root");
        return;
    }
    let shared = tempfile::tempdir().unwrap();
    let spec = MachineSpec {
        hostname: "first.my.org".to_owned(),
        binds: vec![(shared.path().to_owned(), PathBuf::from("/srv/shared"))],
        setup: "echo once >> /etc/lab-machine-starts".to_owned(),
    };
    let lab = lab(1).unwrap();
    lab.start_machine("atm1", &spec).unwrap();
    let host = lab.host("atm1").unwrap();
    assert_eq!(script_output(&host, "hostname"), "first.my.org");
    let first = script_output(&host, "tr '\\0' ' ' < /proc/1/cmdline | cut -d' ' -f1");
    assert_eq!(first, "sh", "its processes are its own");
    // The machine uses its lab host's network and resolves the other hosts by name.
    assert!(script_output(&host, "ip -br addr show eth0").contains("10.1.0.1/24"));
    let other = script_output(&host, "getent hosts serv1 | cut -d' ' -f1");
    assert_eq!(other, "10.1.0.11");
    // Files that the machine writes are invisible to the real host and to other lab hosts.
    let starts = Path::new("/etc/lab-machine-starts");
    assert!(!starts.exists());
    let elsewhere = ["test", "-e", starts.to_str().unwrap()];
    let elsewhere = lab.host("serv1").unwrap().exec(elsewhere).unwrap();
    assert!(!elsewhere.status.success());

    // Start a process in a new session, which the lab does not track.
    let sleep = "setsid sleep 600 >/dev/null 2>&1 &";
    let write = "echo kept > /root/kept; echo too > /srv/shared/file";
    script_output(&host, &format!("{write}; {sleep}"));
    let sleeping = sleeper(host.namespace());
    lab.power_off("atm1").unwrap();
    assert!(!sleeping.is_alive());

    lab.start_machine("atm1", &spec).unwrap();
    assert_eq!(
        script_output(&host, "cat /root/kept /srv/shared/file"),
        "kept\ntoo"
    );
    assert_eq!(
        script_output(&host, "cat /etc/lab-machine-starts"),
        "once\nonce"
    );

    let twice = lab.start_machine("atm1", &spec).unwrap_err();
    assert!(matches!(twice, LabError::AlreadyRunning { .. }), "{twice}");
    let wrong = MachineSpec {
        setup: "echo nothing works here; exit 3".to_owned(),
        ..spec
    };
    let error = lab.start_machine("serv1", &wrong).unwrap_err();
    assert!(matches!(error, LabError::NoMachine { .. }), "{error}");
    assert!(error.to_string().contains("nothing works here"), "{error}");

    // Taking the lab down also stops the machine.
    script_output(&host, sleep);
    let sleeping = sleeper(host.namespace());
    drop(host);
    lab.down();
    assert!(!sleeping.is_alive());
}

/// Waits for exactly one `sleep 600` process in a network namespace. The shell may exit before its
/// child has called exec.
fn sleeper(namespace: &str) -> Identity {
    retry("one sleep", || {
        let pids = std::process::Command::new("ip")
            .args(["netns", "pids", namespace])
            .output()
            .unwrap();
        let pids = String::from_utf8_lossy(&pids.stdout).into_owned();
        let sleeps = |pid: &u32| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command == b"sleep\x00600\x00"
        };
        let pids = pids.split_whitespace().filter_map(|pid| pid.parse().ok());
        let found: Vec<Identity> = pids.filter(sleeps).filter_map(Identity::from_pid).collect();
        match found[..] {
            [one] => Ok(one),
            _ => Err(format!("{found:?}")),
        }
    })
}
