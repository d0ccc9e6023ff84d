//! Tests the demo on three hosts that are both ATM and server (`make demo` uses separate hosts),
//! and tests interrupting it with Ctrl-C.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos_tests::demo::{DemoArgs, Output, Screen, play};
use chaos_tests::lab::{Identity, PortKind, Record, Signal, registered, skipped};

use crate::common::require_lab;

/// Time allowed after the signal to kill the processes and remove the namespaces. Stopping a
/// machine syncs the file system, which other tests keep busy.
const END_MAX: Duration = Duration::from_secs(240);

#[test]
#[ignore = "slow: make test-full"]
fn three_computers_that_are_atm_and_server_at_once_lose_nothing() {
    require_lab!();
    let dir = tempfile::tempdir().unwrap();
    let args = DemoArgs {
        combined: true,
        port: PortKind::Pnet,
        ..DemoArgs::default()
    };
    let mut screen = Screen::new(Output::Json);
    let outcome = play(&args, &dir.path().join("lab"), &mut screen).unwrap();
    println!("{}", outcome.table());
    if !outcome.ok {
        // Keep the logs for debugging.
        panic!("logs: {}", dir.keep().display());
    }
    if let Some(reason) = outcome.mail_left_out {
        skipped(format_args!("postfix and dovecot: {reason}"));
    }
}

#[test]
fn ctrl_c_tears_everything_down() {
    require_lab!();
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Command::new(env!("CARGO_BIN_EXE_lab"))
        .args(["demo", "--dir"])
        .arg(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let identity = Identity::from_pid(demo.id()).unwrap();
    let mut output = BufReader::new(demo.stdout.take().unwrap()).lines();
    let mut began = output.by_ref().map_while(Result::ok);
    assert!(began.any(|line| line.contains("is active  ok")));
    let record = read_record(dir.path()).unwrap();
    assert!(record.processes.iter().any(|p| p.identity.is_alive()));
    assert!(identity.signal(Signal::INT));
    let signalled = Instant::now();
    assert_eq!(demo.wait().unwrap().code(), Some(130));
    assert!(signalled.elapsed() < END_MAX);
    let mut errors = String::new();
    demo.stderr.unwrap().read_to_string(&mut errors).unwrap();
    assert!(errors.contains("interrupted; everything"), "{errors}");
    assert!(
        read_record(dir.path()).is_none(),
        "the lab is still registered"
    );
    assert!(record.processes.iter().all(|p| !p.identity.is_alive()));
    for namespace in record.namespaces() {
        let path = Path::new("/run/netns").join(&namespace);
        assert!(!path.exists(), "{namespace} is still there");
    }
}

fn read_record(dir: &Path) -> Option<Record> {
    let mut labs = registered().into_iter();
    labs.find(|record| record.dir == dir.join("lab"))
}
