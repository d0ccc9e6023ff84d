//! Resource faults: limits on CPU, memory and file descriptors, mostly through cgroups.

use rand::prelude::*;
use rand_pcg::Pcg64;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;
use crate::injectors::{Busy, Controller, Group, InjectorError, set_idle};
use crate::lab::{ATMD, Condition};

use super::inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
use super::process::{bring_up, keep_down};

/// A resource shortage imposed on the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ResourceFault {
    /// Limits CPU time, which throttles the daemon for up to 100 ms at a time. Falls back to
    /// [`Self::Starve`] without cgroups.
    Cpu {
        /// Share of one CPU in thousandths, at least 10.
        thousandths: u16,
    },
    /// Keeps every CPU busy and runs the daemon at idle priority.
    Starve,
    /// Limits the daemon's memory growth. Beyond the limit, the kernel kills the daemon. Without
    /// cgroups, its allocations fail instead. Healing restarts the daemon.
    Memory {
        /// Allowed growth beyond the current usage.
        more_kib: u32,
    },
    /// Freezes the daemon, like SIGSTOP but without a signal.
    Freeze,
    /// Stops the daemon from opening files and sockets. Healing restarts it if it exited.
    Descriptors,
}

impl Inject for ResourceFault {
    fn describe(&self) -> (&'static str, Impact) {
        match self {
            Self::Cpu { .. } => ("cpu-limit", Impact::Tolerated),
            Self::Starve => ("cpu-starvation", Impact::Tolerated),
            Self::Memory { .. } => ("memory-limit", Impact::Down),
            Self::Freeze => ("freeze", Impact::Tolerated),
            Self::Descriptors => ("no-descriptors", Impact::Down),
        }
    }

    fn begin(&self, injection: &Injection<'_>, undo: &mut Undo) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        for host in injection.hosts(0) {
            if nemesis.lab().condition(host, ATMD)? == Condition::Dead {
                // Another fault keeps the daemon down.
                continue;
            }
            let pid = nemesis.lab().record().process(host, ATMD)?.identity.pid;
            let group = format!("{}-{host}-{}", nemesis.lab().prefix(), injection.id);
            match self {
                Self::Cpu { thousandths } => {
                    match limit_cpu(&group, pid, u32::from(*thousandths), undo) {
                        Err(InjectorError::Unavailable { .. }) => starve(pid, undo)?,
                        done => done?,
                    }
                }
                Self::Starve => starve(pid, undo)?,
                Self::Memory { more_kib } => {
                    let (name, id) = (host.clone(), injection.id);
                    undo.push(move |nemesis| bring_up(nemesis, &name, ATMD, id));
                    keep_down(nemesis, host, id);
                    limit_memory(&group, pid, u64::from(*more_kib) << 10, undo)?;
                }
                Self::Freeze => freeze(&group, pid, undo)?,
                Self::Descriptors => {
                    let (name, id) = (host.clone(), injection.id);
                    undo.push(move |nemesis| bring_up(nemesis, &name, ATMD, id));
                    keep_down(nemesis, host, id);
                    limit_descriptors(pid, undo)?;
                }
            }
        }
        Ok(())
    }
}

fn limit_cpu(name: &str, pid: u32, thousandths: u32, undo: &mut Undo) -> Result<(), InjectorError> {
    let group = Group::for_process(Controller::Cpu, name, pid)?;
    group.limit_cpu(thousandths)?;
    release(group, undo);
    Ok(())
}

fn freeze(name: &str, pid: u32, undo: &mut Undo) -> Result<(), ClusterError> {
    let group = Group::for_process(Controller::Freezer, name, pid)?;
    // After an error, dropping the group thaws it.
    group.freeze()?;
    release(group, undo);
    Ok(())
}

/// Adds a healing step that removes the cgroup and its limits.
fn release(group: Group, undo: &mut Undo) {
    let mut group = Some(group);
    undo.push(move |_| {
        group.take();
        Ok(())
    });
}

fn starve(pid: u32, undo: &mut Undo) -> Result<(), ClusterError> {
    let busy = Busy::start()?;
    let mut busy = Some(busy);
    undo.push(move |_| {
        busy.take();
        // The command fails if the process was killed meanwhile.
        match set_idle(pid, false) {
            Ok(()) | Err(InjectorError::Command { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    });
    Ok(set_idle(pid, true)?)
}

/// Sets the descriptor limit to 0. Open descriptors keep working.
fn limit_descriptors(pid: u32, undo: &mut Undo) -> Result<(), ClusterError> {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    // The daemon has inherited this hard limit. The kernel refuses to raise it to infinity.
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let before = prlimit(process, Resource::Nofile, none)
        .map_err(|errno| ClusterError::io("limit the descriptors")(errno.into()))?;
    undo.push(move |_| {
        // This fails only if the process has exited.
        let _ = prlimit(process, Resource::Nofile, before);
        Ok(())
    });
    Ok(())
}

fn limit_memory(name: &str, pid: u32, more: u64, undo: &mut Undo) -> Result<(), ClusterError> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).map_err(
        ClusterError::io(format!("ask for the memory of process {pid}")),
    )?;
    let kib = |field: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let number = line.and_then(|rest| rest.split_whitespace().next());
        number.and_then(|n| n.parse::<u64>().ok()).unwrap_or(0)
    };
    match Group::for_process(Controller::Memory, name, pid) {
        Ok(group) => {
            // The cgroup is charged only for memory allocated after the process joined it.
            group.limit_memory(more)?;
            release(group, undo);
            Ok(())
        }
        Err(InjectorError::Unavailable { .. }) => {
            let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
            let limit = |bytes| Rlimit {
                current: bytes,
                maximum: None,
            };
            undo.push(move |_| {
                // This fails only if the process has exited.
                let _ = prlimit(process, Resource::As, limit(None));
                Ok(())
            });
            let bytes = (kib("VmSize:") << 10).saturating_add(more);
            prlimit(process, Resource::As, limit(Some(bytes)))
                .map(drop)
                .map_err(|errno| ClusterError::io("limit the address space")(errno.into()))
        }
        Err(other) => Err(other.into()),
    }
}

impl Draw for ResourceFault {
    fn draw(rng: &mut Pcg64, bounds: &Bounds) -> Drawn<Self> {
        let target = bounds.some_atm(rng);
        let lasts_ms = rng.random_range(500..=5_000);
        match rng.random_range(0..11_u32) {
            10 => (target, Self::Descriptors, lasts_ms),
            0..4 => {
                let thousandths = rng.random_range(10..=300);
                (target, Self::Cpu { thousandths }, lasts_ms)
            }
            4..6 => (target, Self::Starve, lasts_ms),
            6..9 => {
                let lasts_ms = rng.random_range(1..=bounds.lease_ms * 10);
                (target, Self::Freeze, lasts_ms)
            }
            9 | 11.. => {
                let more_kib = rng.random_range(0..=4096);
                (target, Self::Memory { more_kib }, lasts_ms)
            }
        }
    }
}
