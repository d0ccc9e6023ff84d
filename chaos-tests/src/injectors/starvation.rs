//! CPU starvation without cgroups: busy threads occupy every CPU, and the daemon runs at idle
//! priority.

use std::io;
use std::sync::atomic::Ordering;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::disk::run;
use super::error::InjectorError;
use crate::lab::tool;
use crate::worker::Worker;

/// Maximum number of busy threads, regardless of the CPU count.
const THREADS_MAX: usize = 64;

/// Spinning threads, one per CPU. They stop when this is dropped.
#[derive(Debug)]
pub struct Busy {
    _workers: Vec<Worker>,
}

impl Busy {
    /// Starts a spinning thread on every CPU that this process may use.
    pub fn start() -> Result<Self, InjectorError> {
        let allowed = sched_getaffinity(None)
            .map_err(|errno| InjectorError::io("ask for the processors")(errno.into()))?;
        let spin = |cpu: usize| {
            Worker::start(&format!("busy-{cpu}"), move |stop| {
                let mut only = CpuSet::new();
                only.set(cpu);
                // Ignore errors, because an unpinned thread still adds load.
                let _ = sched_setaffinity(None, &only);
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })
        };
        let processors = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
        let workers: io::Result<_> = processors.take(THREADS_MAX).map(spin).collect();
        Ok(Self {
            _workers: workers.map_err(InjectorError::io("start a busy thread"))?,
        })
    }
}

/// Switches all threads of a process to SCHED_IDLE, or back to the normal policy.
pub fn set_idle(pid: u32, idle: bool) -> Result<(), InjectorError> {
    if run(tool("chrt").arg("--version")).is_err() {
        return Err(InjectorError::Unavailable {
            what: "another scheduling policy for a process",
            why: "no chrt command; install the package util-linux".to_owned(),
        });
    }
    let policy = if idle { "--idle" } else { "--other" };
    run(tool("chrt").args(["--all-tasks", policy, "--pid", "0", &pid.to_string()]))
}
