//! Runs `atmd` for `init`, `join` and `leave`: under systemd, or else in the background.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, process, thread};

use rustix::process::{Pid, Signal, kill_process};

use super::{POLL_INTERVAL, progress};
use crate::error::CliError;
use crate::output;

/// The daemon's log file when it runs without systemd.
const LOG: &str = "/var/log/atmd.log";

/// The number of log lines that are shown after a failure.
const LOG_LINES: usize = 10;

/// The time limit of a graceful stop, as in atmd.service.
const STOP_MAX: Duration = Duration::from_secs(75);

/// The `atmd` that this process has started.
pub(super) enum Daemon {
    Unit { was_enabled: bool },
    Process(Child),
}

impl Daemon {
    /// Starts the daemon. It is stored in `slot` even if startup fails, so that the caller can stop
    /// it.
    pub(super) fn start(slot: &mut Option<Self>) -> Result<(), CliError> {
        if has_systemd() {
            let was_enabled = systemctl(&["is-enabled", "atmd"]).is_ok();
            *slot = Some(Self::Unit { was_enabled });
            let started = systemctl(&["enable", "--now", "atmd"]);
            started.map_err(|why| CliError::Setup(format!("systemd cannot start atmd: {why}")))?;
            progress("Started and enabled atmd.service");
            return Ok(());
        }
        let spawn = || {
            let log = OpenOptions::new()
                .create(true)
                .append(true)
                .mode(0o640)
                .open(LOG)?;
            let mut command = Command::new(program());
            command
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log);
            command.current_dir("/").process_group(0).spawn()
        };
        let failed = |error: io::Error| CliError::Setup(format!("cannot start atmd: {error}"));
        let child = spawn().map_err(failed)?;
        progress(format_args!(
            "Started atmd as process {}, logging to {LOG}; without systemd, you must have it \
             started at boot",
            child.id()
        ));
        *slot = Some(Self::Process(child));
        Ok(())
    }

    /// Returns true if the daemon has exited and will not be restarted.
    pub(super) fn has_failed(&mut self) -> bool {
        match self {
            Self::Unit { .. } => systemctl(&["is-failed", "atmd"]).is_ok(),
            Self::Process(child) => !matches!(child.try_wait(), Ok(None)),
        }
    }

    /// Copies the end of the daemon's log to stderr.
    pub(super) fn show_log(&self) {
        let log = match self {
            Self::Unit { .. } => {
                let lines = LOG_LINES.to_string();
                run(Command::new("journalctl").args(["-o", "cat", "-n", &lines, "-u", "atmd"])).ok()
            }
            Self::Process(_) => fs::read_to_string(LOG).ok(),
        };
        let lines: Vec<&str> = log.iter().flat_map(|log| log.lines()).collect();
        for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
            progress(format_args!("log: {line}"));
        }
    }

    /// Stops the daemon gracefully, and waits until it has exited.
    pub(super) fn stop(self) -> Result<(), String> {
        match self {
            Self::Unit { was_enabled: true } => systemctl(&["stop", "atmd"]).map(drop),
            Self::Unit { .. } => systemctl(&["disable", "--now", "atmd"]).map(drop),
            Self::Process(mut child) => {
                if matches!(child.try_wait(), Ok(None)) {
                    let signalled = kill_process(Pid::from_child(&child), Signal::TERM);
                    signalled.map_err(|error| error.to_string())?;
                }
                child.wait().map(drop).map_err(|error| error.to_string())
            }
        }
    }
}

fn has_systemd() -> bool {
    let state = systemctl(&["is-system-running"]).unwrap_or_else(|text| text);
    ["running", "degraded", "starting", "initializing"].contains(&state.as_str())
}

/// Returns true if an `atmd` runs in this network namespace.
pub(super) fn is_running() -> bool {
    match_daemon("pgrep").is_ok()
}

/// Runs pgrep or pkill for the daemon. Those of containers have other network namespaces.
fn match_daemon(program: &str) -> Result<String, String> {
    let own = process::id().to_string();
    run(Command::new(program).args(["--exact", "--ns", &own, "--nslist", "net", "atmd"]))
}

/// Stops the daemon, whoever has started it, and keeps systemd from starting it again.
pub(super) fn stop_for_good() -> Result<(), CliError> {
    if has_systemd() {
        let stopped = systemctl(&["disable", "--now", "atmd"]);
        stopped.map_err(|why| CliError::Setup(format!("systemd cannot stop atmd: {why}")))?;
    }
    let _not_running = match_daemon("pkill");
    let deadline = Instant::now() + STOP_MAX;
    while is_running() {
        if Instant::now() > deadline {
            return Err(CliError::Setup("atmd does not stop".to_owned()));
        }
        thread::sleep(POLL_INTERVAL);
    }
    progress("Stopped atmd");
    Ok(())
}

/// Runs `atmd --check`, and returns its report on this host.
pub(super) fn check() -> Result<String, CliError> {
    let report = run_once("--check")?;
    let (_, roles) = report.split_once("; ").unwrap_or(("", &report));
    Ok(roles.replace('\n', "; "))
}

/// Runs `atmd` with an option that does not start the daemon, and returns its output.
pub(super) fn run_once(option: &str) -> Result<String, CliError> {
    run(Command::new(program()).arg(option)).map_err(|why| {
        output::log(format_args!("{why}"));
        CliError::Setup(format!("`atmd {option}` has failed"))
    })
}

/// Returns the `atmd` that was built or installed with this program.
fn program() -> PathBuf {
    let own = env::current_exe().unwrap_or_default();
    let near = ["atmd", "../sbin/atmd"].map(|path| own.with_file_name(path));
    let found = near.iter().find_map(|path| path.canonicalize().ok());
    found.unwrap_or_else(|| "atmd".into())
}

fn systemctl(arguments: &[&str]) -> Result<String, String> {
    run(Command::new("systemctl").args(arguments))
}

/// Returns a program's standard output if it succeeds, and otherwise all its output.
pub(super) fn run(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run {name}: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&[output.stdout, output.stderr].concat())),
    }
}
