//! Identifies a lab's processes by pid and start time, and their descendants by session and
//! namespace.
//!
//! Invariant: the lab never signals a process that it did not start. A pid can be reused, but not
//! with the same start time.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use serde::{Deserialize, Serialize};

/// Identifies a process within one boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub pid: u32,
    /// Start time in clock ticks since boot (proc(5), stat field 22).
    pub start: u64,
}

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// Running or sleeping.
    Running,
    /// Stopped by a signal.
    Stopped,
    /// Exited, though perhaps not yet reaped.
    Dead,
}

impl Identity {
    /// Returns the identity of the process that currently has `pid`, if any.
    pub fn from_pid(pid: u32) -> Option<Self> {
        Stat::read(pid).map(|stat| Self {
            pid,
            start: stat.start,
        })
    }

    /// The calling process.
    pub fn own() -> Self {
        // This fails only without /proc. A start time of 0 then matches no process.
        Self::from_pid(std::process::id()).unwrap_or(Self {
            pid: std::process::id(),
            start: 0,
        })
    }

    /// Returns the process's state, or [`Condition::Dead`] if its pid was reused.
    pub fn condition(self) -> Condition {
        match Stat::read(self.pid) {
            Some(stat) if stat.start == self.start => match stat.state {
                // The main thread stays a zombie, with the sockets open, until all other threads
                // have exited.
                'Z' if stat.threads > 1 => Condition::Running,
                'Z' | 'X' | 'x' => Condition::Dead,
                'T' | 't' => Condition::Stopped,
                _ => Condition::Running,
            },
            Some(_) | None => Condition::Dead,
        }
    }

    /// Returns whether the process is running or stopped.
    pub fn is_alive(self) -> bool {
        self.condition() != Condition::Dead
    }

    /// Sends `signal`, and returns whether the process was alive.
    pub fn signal(self, signal: Signal) -> bool {
        if !self.is_alive() {
            return false;
        }
        i32::try_from(self.pid)
            .ok()
            .and_then(Pid::from_raw)
            .is_some_and(|pid| kill_process(pid, signal).is_ok())
    }
}

/// Returns the live processes in `namespaces` whose session leader is in `recorded`.
///
/// The lab starts each process in its own session, so no outside process can meet both conditions.
pub(crate) fn members(recorded: &BTreeSet<u32>, namespaces: &BTreeSet<u64>) -> Vec<Identity> {
    if namespaces.is_empty() {
        return Vec::new();
    }
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for pid in entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse::<u32>().ok()) {
        let Some(stat) = Stat::read(pid) else {
            continue;
        };
        if !recorded.contains(&stat.session) {
            continue;
        }
        let inside = fs::metadata(format!("/proc/{pid}/ns/net"))
            .is_ok_and(|m| namespaces.contains(&m.ino()));
        let start = stat.start;
        let member = Identity { pid, start };
        if inside && member.is_alive() {
            found.push(member);
        }
    }
    found
}

/// The fields of `/proc/<pid>/stat` the lab needs.
struct Stat {
    state: char,
    session: u32,
    threads: u32,
    start: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // The command name is in parentheses and may contain any character, so split at the last
        // ")".
        let (_, rest) = text.rsplit_once(')')?;
        let mut fields = rest.split_ascii_whitespace();
        let state = fields.next()?.chars().next()?; // field 3
        let session = fields.nth(2)?.parse().ok()?; // field 6
        let threads = fields.nth(13)?.parse().ok()?; // field 20
        let start = fields.nth(1)?.parse().ok()?; // field 22
        Some(Self {
            state,
            session,
            threads,
            start,
        })
    }
}
