//! Implements the `realtime` and `lock_memory` settings of atmd.toml.
//!
//! A thread gets real-time priority only if peers or clients would mistake its delay for a failure.
//! Long jobs such as snapshots, log compaction and child processes keep normal scheduling, so they
//! cannot starve the host.

mod sys;

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};
use tracing::{info, warn};

use crate::settings::{RealtimePriority, Settings};

/// The name of tokio's threads. The workers exist from startup and run Raft, the lease and
/// replication. Blocking threads created after startup keep normal priority.
pub(super) const RUNTIME: &str = "atmd-runtime";
/// The name of the thread that writes and syncs the Raft log.
pub(crate) const LOG_WRITER: &str = "log-writer";
/// The name prefix of the packet engine threads, one per port.
const ENGINE_PREFIX: &str = "dp-";

/// The shortest heartbeat interval that is safe without real-time scheduling. A normal thread can
/// wait tens of milliseconds for a busy CPU, and allowing three lost heartbeats at this interval
/// tolerates a 100 ms delay.
const ORDINARY_HEARTBEAT_MIN: Duration = Duration::from_millis(50);

/// A failure to apply `realtime` or `lock_memory`. The daemon exits with status 77 (EX_NOPERM).
#[derive(Debug, thiserror::Error)]
pub(crate) enum RealtimeError {
    /// The kernel refused real-time scheduling.
    #[error(
        "realtime = {priority}: the system refuses real-time scheduling: give atmd CAP_SYS_NICE (or LimitRTPRIO={}) \
         and, if the kernel shares real-time among cgroups, a budget (cpu.rt_runtime_us); or remove realtime from \
         atmd.toml and keep HeartBeatDelay at 50ms or more",
        priority + 1
    )]
    Scheduling {
        /// The configured priority.
        priority: u8,
        #[source]
        source: io::Error,
    },
    #[error("realtime: the threads of this process cannot be listed in /proc/self/task")]
    Threads(#[source] io::Error),
    /// The kernel refused to lock all current and future memory.
    #[error(
        "lock_memory: the system refuses to lock this process in memory: give atmd CAP_IPC_LOCK or \
         LimitMEMLOCK=infinity"
    )]
    Memory(#[source] io::Error),
}

/// Applies the `realtime` and `lock_memory` settings. Call this after the threads have started and
/// before changing anything on the host.
pub(crate) fn apply(settings: &Settings) -> Result<(), RealtimeError> {
    if settings.lock_memory {
        lock_memory().map_err(RealtimeError::Memory)?;
        info!("memory locked");
    }
    if let Some(priority) = settings.realtime {
        let raised = raise(Path::new("/proc/self/task"), priority)?;
        info!(
            priority = priority.get(),
            threads = raised,
            "real-time scheduling"
        );
    }
    Ok(())
}

/// Warns if the heartbeat is too short for normal scheduling, where CPU load alone could cause a
/// failover.
pub(crate) fn advise(settings: &Settings, heartbeat: Duration) {
    if settings.realtime.is_none() && heartbeat < ORDINARY_HEARTBEAT_MIN {
        warn!(
            heartbeat_ms = u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX),
            "HeartBeatDelay is below 50ms and atmd.toml has no realtime: other programs on this host can cause failovers"
        );
    }
}

/// Locks all current and future memory. Fails if a lock limit would still apply, because exceeding
/// it later would abort the process.
fn lock_memory() -> io::Result<()> {
    let unlimited = Rlimit {
        current: None,
        maximum: None,
    };
    let limit = getrlimit(Resource::Memlock);
    if limit.current.is_some() && setrlimit(Resource::Memlock, unlimited).is_err() {
        // Test for CAP_IPC_LOCK, which exempts a process from the limit. With a limit of zero,
        // mlockall succeeds only with that capability (mlock(2)).
        let zero = Rlimit {
            current: Some(0),
            maximum: limit.maximum,
        };
        setrlimit(Resource::Memlock, zero)?;
    }
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE)?;
    Ok(())
}

/// Gives real-time priority to threads selected by name. Returns the number of threads changed.
fn raise(tasks: &Path, priority: RealtimePriority) -> Result<usize, RealtimeError> {
    let mut raised = 0;
    for task in std::fs::read_dir(tasks).map_err(RealtimeError::Threads)? {
        let task = task.map_err(RealtimeError::Threads)?;
        let id = task
            .file_name()
            .to_str()
            .and_then(|name| Pid::from_raw(name.parse().ok()?));
        // Skip threads that have exited.
        let (Some(id), Ok(name)) = (id, std::fs::read_to_string(task.path().join("comm"))) else {
            continue;
        };
        let Some(wanted) = priority_of(name.trim_end(), priority) else {
            continue;
        };
        match sys::use_round_robin(id, wanted) {
            Ok(()) => raised += 1,
            Err(error) if error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => {}
            Err(source) => {
                return Err(RealtimeError::Scheduling {
                    priority: priority.get(),
                    source,
                });
            }
        }
    }
    Ok(raised)
}

/// Returns the real-time priority for the named thread, if it needs one. Raft runs above the packet
/// engine, so that a flood causes dropped frames rather than a lost lease. The log writer gets the
/// same priority as Raft because every commit waits for it.
fn priority_of(thread: &str, priority: RealtimePriority) -> Option<u8> {
    if thread == RUNTIME || thread == LOG_WRITER {
        Some(priority.get() + 1)
    } else if thread.starts_with(ENGINE_PREFIX) {
        Some(priority.get())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consensus_goes_before_packets_and_nothing_else_is_raised() {
        let ten = RealtimePriority::try_from(10).unwrap();
        for (thread, wanted) in [
            (RUNTIME, Some(11)),
            (LOG_WRITER, Some(11)),
            ("dp-eth0", Some(10)),
            ("atmd", None),
            ("api", None),
            ("stderr", None),
        ] {
            assert_eq!(priority_of(thread, ten), wanted, "{thread}");
        }
    }

    #[test]
    fn names_fit_into_what_the_kernel_keeps() {
        // TASK_COMM_LEN is 16 with the terminating zero (linux/sched.h).
        for name in [RUNTIME, LOG_WRITER] {
            assert!(name.len() <= 15, "{name}");
        }
    }

    #[test]
    fn a_refusal_names_what_is_missing() {
        let refused = || io::Error::from_raw_os_error(1);
        let scheduling = RealtimeError::Scheduling {
            priority: 10,
            source: refused(),
        };
        let text = scheduling.to_string();
        for named in ["realtime = 10", "CAP_SYS_NICE", "LimitRTPRIO=11"] {
            assert!(text.contains(named), "{text}");
        }
        let text = RealtimeError::Memory(refused()).to_string();
        for named in ["lock_memory", "CAP_IPC_LOCK", "LimitMEMLOCK"] {
            assert!(text.contains(named), "{text}");
        }
    }
}
