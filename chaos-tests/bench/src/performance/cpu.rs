//! Measures CPU time, of the whole machine and of the ATMs' processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use chaos_tests::lab::{ATMD, Lab};

use crate::rig::Rig;

/// CPU times in µs, keyed by each thread's directory in /proc. The times include interrupts that
/// the thread handled. Unlike non-idle time, they exclude time stolen by a hypervisor.
pub(crate) struct CpuTimes(BTreeMap<PathBuf, f64>);

impl CpuTimes {
    /// Measures every thread that still exists when `work` has ended.
    pub(crate) fn during(work: impl FnOnce()) -> Self {
        let before = run_times_ns();
        work();
        let mut times = run_times_ns();
        for (thread, time) in &mut times {
            *time = (*time - before.get(thread).unwrap_or(&0.0)) / 1e3;
        }
        Self(times)
    }

    pub(crate) fn total(&self) -> f64 {
        self.0.values().sum()
    }

    /// Returns the CPU time of the thread with this directory in /proc.
    pub(crate) fn of_thread(&self, thread: &Path) -> f64 {
        self.0[thread]
    }

    /// Returns the CPU time of the ATMs' `atmd`. This excludes the fast path, which on a veth runs
    /// in the sender's thread.
    pub(crate) fn of_atms(&self, rig: &Rig) -> f64 {
        let processes = rig.lab().record().processes.into_iter();
        let atms = processes.filter(|it| it.name == ATMD && rig.cluster.atms().contains(&it.host));
        let atms: Vec<_> = atms
            .map(|it| format!("/proc/{}", it.identity.pid))
            .collect();
        let threads = self.0.iter();
        threads
            .filter(|(thread, _)| atms.iter().any(|atm| thread.starts_with(atm)))
            .map(|(_, time)| time)
            .sum()
    }
}

/// Returns the directories in /proc of the process `name` on `host`, and of its children.
pub(crate) fn processes(lab: &Lab, host: &str, name: &str) -> Vec<PathBuf> {
    let mut all = lab.record().processes.into_iter();
    let found = all.find(|it| it.host == host && it.name == name).unwrap();
    let pid = found.identity.pid.to_string();
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let pids = [pid.as_str()]
        .into_iter()
        .chain(children.split_whitespace());
    pids.map(|pid| Path::new("/proc").join(pid)).collect()
}

/// Returns the entries of a directory, or none if it is gone.
pub(crate) fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Returns the percentage of the CPUs' time that was not idle during `work`.
pub(crate) fn busy_percent(work: impl FnOnce()) -> f64 {
    let read = || {
        let stat = fs::read_to_string("/proc/stat").unwrap();
        let ticks = stat.split_whitespace().skip(1).take(8);
        let ticks: Vec<f64> = ticks.map(|it| it.parse().unwrap()).collect();
        // The fields `idle` and `iowait` of proc_stat(5).
        (ticks[3] + ticks[4], ticks.iter().sum::<f64>())
    };
    let before = read();
    work();
    let (idle, all) = read();
    100.0 * (1.0 - (idle - before.0) / (all - before.1))
}

fn run_times_ns() -> BTreeMap<PathBuf, f64> {
    let processes = list(Path::new("/proc")).filter(|path| !path.is_symlink());
    let threads = processes.flat_map(|process| list(&process.join("task")));
    let read = |thread: PathBuf| {
        let stat = fs::read_to_string(thread.join("schedstat")).ok()?;
        Some((thread, stat.split(' ').next()?.parse().ok()?))
    };
    threads.filter_map(read).collect()
}
