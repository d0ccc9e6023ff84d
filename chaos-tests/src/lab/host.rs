//! One host of a lab, with its addresses and methods to run commands on it.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Pid, kill_process_group};

use super::error::LabError;
use super::handle::Lab;
use super::netns;
use super::place::twin;
use super::process::Signal;
use super::record::{HostRecord, ProcessRecord};
use super::spawn::{ATMD, Mode, command_in};

/// Time limit for [`Host::exec`], so that a hanging test fails.
pub const EXEC_SECONDS_MAX: u64 = 120;

/// One host of a lab.
#[derive(Clone)]
pub struct Host<'a> {
    lab: &'a Lab,
    record: HostRecord,
}

impl<'a> Host<'a> {
    pub(crate) fn new(lab: &'a Lab, record: HostRecord) -> Self {
        Self { lab, record }
    }

    pub fn name(&self) -> &str {
        &self.record.name
    }

    pub fn namespace(&self) -> &str {
        &self.record.namespace
    }

    /// Address of `eth0`.
    pub fn address(&self) -> Ipv4Addr {
        self.record.address
    }

    /// IPv6 address of `eth0`, where the kernel has IPv6.
    pub fn address6(&self) -> Ipv6Addr {
        twin(self.record.address)
    }

    /// MAC of `eth0`.
    pub fn mac(&self) -> [u8; 6] {
        self.record.mac
    }

    /// Returns whether the host is in the ATM pool.
    pub fn is_atm(&self) -> bool {
        self.record.atm
    }

    /// Returns whether the host is listed under Servers.
    pub fn is_server(&self) -> bool {
        self.record.server
    }

    /// Returns the directory of the host's files and logs.
    pub fn dir(&self) -> PathBuf {
        self.lab.dir().join(&self.record.name)
    }

    /// Returns the path of the host's admin socket, as seen from outside the host.
    pub fn admin_socket(&self) -> PathBuf {
        self.lab.record().sockets(self.name()).join("admin.sock")
    }

    /// Runs a command for at most [`EXEC_SECONDS_MAX`] and returns its output and status. If the
    /// host is a machine, the command runs inside it.
    pub fn exec<S: AsRef<str>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Output, LabError> {
        self.exec_within(Duration::from_secs(EXEC_SECONDS_MAX), argv)
    }

    /// Like [`Self::exec`], but kills the command's process group after `limit`.
    pub fn exec_within<S: AsRef<str>>(
        &self,
        limit: Duration,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Output, LabError> {
        let argv: Vec<String> = argv.into_iter().map(|s| s.as_ref().to_owned()).collect();
        let line = argv.join(" ");
        let cannot = || LabError::io(format!("run {line} on {}", self.name()));
        let record = self.lab.record();
        let argv = self.inside(argv)?;
        let child = command_in(&record, self.namespace(), &argv, &[], Mode::BoundForeground)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(cannot())?;
        let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let (done, finished) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            let watchdog = scope.spawn(move || {
                let late = finished.recv_timeout(limit) == Err(RecvTimeoutError::Timeout);
                // The child is not reaped until its pipes close, so its group id cannot have been
                // reused.
                if late && let Some(group) = group {
                    let _ = kill_process_group(group, Signal::KILL);
                }
                late
            });
            let output = child.wait_with_output().map_err(cannot());
            drop(done);
            if watchdog.join().unwrap_or(false) {
                return Err(LabError::ExecTimeout {
                    host: self.name().to_owned(),
                    command: line.clone(),
                    limit,
                });
            }
            output
        })
    }

    /// Runs a command and returns its standard output.
    pub fn capture_stdout<S: AsRef<str>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<String, LabError> {
        let argv: Vec<String> = argv.into_iter().map(|s| s.as_ref().to_owned()).collect();
        let output = self.exec(&argv)?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Err(LabError::Command {
            command: format!("{} on {}", argv.join(" "), self.name()),
            status: output.status.to_string(),
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    }

    /// Returns a command that runs `argv` on this host, with the caller's terminal and no time
    /// limit.
    pub fn foreground(&self, argv: &[String]) -> Result<Command, LabError> {
        let argv = self.inside(argv.to_vec())?;
        Ok(command_in(
            &self.lab.record(),
            self.namespace(),
            &argv,
            &[],
            Mode::Foreground,
        ))
    }

    /// Prefixes `argv` with the command that enters the host's machine, if it has one.
    fn inside(&self, argv: Vec<String>) -> Result<Vec<String>, LabError> {
        Ok(match self.lab.machine(self.name())? {
            Some(machine) => machine.command(argv),
            None => argv,
        })
    }

    /// Starts a process; see [`Lab::spawn`].
    pub fn spawn<S: AsRef<str>>(
        &self,
        name: &str,
        argv: impl IntoIterator<Item = S>,
        env: &[(String, String)],
    ) -> Result<ProcessRecord, LabError> {
        let argv: Vec<String> = argv.into_iter().map(|s| s.as_ref().to_owned()).collect();
        self.lab.spawn(self.name(), name, &argv, env)
    }

    /// Sends `signal` to the host's atmd.
    pub fn signal(&self, signal: Signal) -> Result<(), LabError> {
        self.lab.signal(self.name(), ATMD, signal)
    }

    /// Runs `work` on a thread in the host's network namespace; see [`Lab::in_netns`].
    pub fn in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
        netns::in_namespace(self.namespace(), work)
    }

    /// Returns the log file of the process `name`.
    pub fn log(&self, name: &str) -> PathBuf {
        self.lab.record().log(self.name(), name)
    }
}
