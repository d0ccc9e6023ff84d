//! Tests that the process survives any logging failure, and exits on any panic.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use tracing::info;

/// More lines than the log queue and the pipe can hold.
const MANY: usize = 20_000;

/// Returns broken log destinations, each with a description and any reader to keep open.
fn bad_logs() -> [(&'static str, Stdio, Option<io::PipeReader>); 3] {
    let full = File::options().write(true).open("/dev/full").unwrap();
    let (stuck, to_stuck) = io::pipe().unwrap();
    let (_gone, to_gone) = io::pipe().unwrap();
    [
        ("a full disk", full.into(), None),
        ("a reader that is gone", to_gone.into(), None),
        ("a reader that reads no more", to_stuck.into(), Some(stuck)),
    ]
}

#[test]
fn nobody_waits_for_the_log() {
    for (name, log, _reader) in bad_logs() {
        let mut process = Process::start(log);
        process.order(&MANY.to_string());
        assert_eq!(process.end(), Some(0), "{name}");
    }
}

#[test]
fn a_panic_ends_the_process() {
    for order in ["panic in a task", "panic in a thread"] {
        let (log, to_log) = io::pipe().unwrap();
        let mut process = Process::start(to_log.into());
        process.order(order);
        assert_eq!(process.end(), Some(70), "{order}");
        let log = io::read_to_string(log).unwrap();
        assert!(log.contains("on purpose"), "{order}: {log}");
    }
    for (name, log, _reader) in bad_logs() {
        let mut process = Process::start(log);
        process.order(&MANY.to_string());
        process.order("panic in a task");
        assert_eq!(process.end(), Some(70), "{name}");
    }
}

#[test]
fn lost_lines_are_reported_to_who_reads_again() {
    for gone in [false, true] {
        let (reader, to_log) = io::pipe().unwrap();
        let reader = (!gone).then_some(reader);
        let mut process = Process::start(to_log.into());
        process.order(&MANY.to_string());
        let log: File = match reader {
            Some(reader) => OwnedFd::from(reader).into(),
            None => File::open(format!("/proc/{}/fd/2", process.child.id())).unwrap(),
        };
        process.order("1");
        let (mut read, mut lost) = (0, 0);
        for line in BufReader::new(log).lines() {
            match line.unwrap().split_once(" lost=") {
                Some((_, total)) => lost = total.parse().unwrap(),
                None => read += 1,
            }
            if lost > 0 && read + lost == MANY + 1 {
                break;
            }
        }
        assert!(lost > 0, "nothing was reported lost");
        assert_eq!(read + lost, MANY + 1, "{lost} reported lost");
    }
}

#[test]
fn a_refused_start_has_its_exit_code_without_a_log() {
    for (name, log, _reader) in bad_logs() {
        let atmd = Command::new(env!("CARGO_BIN_EXE_atmd"))
            .args(["--config", "/nonexistent/atmd.toml"])
            .stderr(log)
            .status();
        assert_eq!(atmd.unwrap().code(), Some(78), "{name}");
    }
}

/// A copy of this test binary that runs [`child_process`]. It is killed after a minute, so that no
/// test can hang.
struct Process {
    child: Child,
    responses: io::Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn start(log: Stdio) -> Self {
        let mut child = Command::new("timeout")
            .args(["--signal=KILL", "60"])
            .arg(std::env::current_exe().unwrap())
            .args([
                "--ignored",
                "--exact",
                "--nocapture",
                "process_end::child_process",
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let responses = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, responses }
    }

    /// Sends a command, and waits until the process has executed it or exited.
    fn order(&mut self, order: &str) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{order}").unwrap();
        // With one test thread, the harness begins the first line with the name of the test.
        let is_done = |line: &io::Result<String>| line.as_ref().unwrap().ends_with("done");
        let _ = self.responses.find(is_done);
    }

    fn end(mut self) -> Option<i32> {
        drop(self.child.stdin.take());
        self.child.wait().unwrap().code()
    }
}

#[test]
#[ignore = "the process that the other tests start"]
fn child_process() {
    let settings = toml::from_str("interfaces = ['none']").unwrap();
    let code = node::run_process(|| {
        node::init_telemetry(&settings);
        let runtime = node::runtime(&settings).unwrap();
        for order in io::stdin().lines() {
            match order.unwrap().as_str() {
                "panic in a task" => {
                    runtime.spawn(async { panic!("on purpose") });
                    std::thread::sleep(Duration::MAX);
                }
                "panic in a thread" => {
                    std::thread::spawn(|| panic!("on purpose"));
                    std::thread::sleep(Duration::MAX);
                }
                lines => (0..lines.parse().unwrap()).for_each(|line: usize| info!(line)),
            }
            println!("done");
        }
        Ok(())
    });
    std::process::exit(code.into());
}
