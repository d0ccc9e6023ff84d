//! Machines: hosts that also have their own file system, processes and host name.
//!
//! A machine's init process mounts an overlay on the real file system, so it starts as a private
//! copy. Its writes go to the host's directory. [`Lab::power_off`] therefore acts as a power cut,
//! and [`Lab::start_machine`] boots from the same disk. Machines need root, because they use the
//! real machine's users.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use super::error::LabError;
use super::handle::{Lab, tail};
use super::process::{Condition, Identity};
use super::spawn::program;

/// The lab's name for a machine's init process.
pub const MACHINE: &str = "machine";

const INIT: &str = include_str!("machine.sh");

/// The line that the init process prints when it is ready.
const READY: &str = "machine ready";

/// Time limit for booting, which takes under a second on an idle computer.
const START_MAX: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The settings of a machine.
#[derive(Clone, Debug, Default)]
pub struct MachineSpec {
    pub hostname: String,
    /// Bind mounts, as pairs of a real directory and its path in the machine.
    pub binds: Vec<(PathBuf, PathBuf)>,
    /// A shell script that runs at every boot. The machine is ready when it succeeds.
    pub setup: String,
}

/// A running machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    /// The process that keeps the machine's namespaces alive.
    holder: Identity,
}

impl Machine {
    /// Wraps `argv` so that it runs inside the machine.
    pub(crate) fn command(self, argv: Vec<String>) -> Vec<String> {
        let pid = self.holder.pid;
        let mut words = vec![
            "nsenter".to_owned(),
            format!("--mount=/proc/{pid}/ns/mnt"),
            format!("--uts=/proc/{pid}/ns/uts"),
            // Only the holder's children are in the machine's PID namespace, not the holder itself.
            format!("--pid=/proc/{pid}/ns/pid_for_children"),
            "--".to_owned(),
        ];
        words.extend(argv);
        words
    }
}

impl Lab {
    /// Boots `host` as a machine, reusing its disk if it has one.
    pub fn start_machine(&self, host: &str, spec: &MachineSpec) -> Result<(), LabError> {
        let record = self.record();
        let dir = record.host_dir(host);
        let log = record.log(host, MACHINE);
        let disk = dir.join("disk");
        fs::create_dir_all(&disk).map_err(LabError::io(format!("create {}", disk.display())))?;
        for (name, text) in [("init.sh", INIT), ("setup.sh", &spec.setup)] {
            let path = disk.join(name);
            fs::write(&path, text).map_err(LabError::io(format!("write {}", path.display())))?;
        }
        let earlier_output = fs::read(&log).map_or(0, |bytes| bytes.len());
        let mut argv: Vec<String> = [
            // The kernel kills the machine when `unshare` exits, and kills `unshare` when the
            // process that owns the lab exits.
            "unshare",
            "--mount",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--propagation",
            "private",
            "sh",
        ]
        .map(str::to_owned)
        .to_vec();
        argv.push(path_text(&disk.join("init.sh")));
        argv.push(path_text(&disk));
        argv.push(spec.hostname.clone());
        argv.push(path_text(program("atmd")?.parent().unwrap_or(&disk)));
        for (from, to) in &spec.binds {
            argv.push(path_text(from));
            argv.push(path_text(to));
        }
        self.spawn(host, MACHINE, &argv, &[])?;
        let by = Instant::now() + START_MAX;
        loop {
            let output = fs::read(&log).unwrap_or_default();
            let output = String::from_utf8_lossy(output.get(earlier_output..).unwrap_or_default());
            if output.lines().any(|line| line == READY) {
                return Ok(());
            }
            if self.condition(host, MACHINE)? == Condition::Dead || Instant::now() > by {
                return Err(LabError::NoMachine {
                    host: host.to_owned(),
                    tail: tail(&log),
                    log,
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills every process of the machine `host` and waits until they are gone. Its disk survives.
    pub fn power_off(&self, host: &str) -> Result<(), LabError> {
        // The init process is the last in its namespace to exit.
        self.kill_all(host, MACHINE)
    }

    /// Returns the running machine of `host`, if it has one.
    pub(crate) fn machine(&self, host: &str) -> Result<Option<Machine>, LabError> {
        let record = self.record();
        match record.process(host, MACHINE) {
            Ok(process) if process.identity.is_alive() => Ok(Some(Machine {
                holder: process.identity,
            })),
            Ok(_) | Err(LabError::NoProcess { .. }) => Ok(None),
            Err(other) => Err(other),
        }
    }
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
