//! Reads what this process uses, for the metrics that every Prometheus client exports.

use std::fs;

use rustix::process::{Resource, getrlimit};

/// The unit of times in /proc, on every architecture that Rust supports (times(2), `USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the metrics' names and values, as far as /proc has them.
pub(crate) fn metrics() -> impl Iterator<Item = (&'static str, f64)> {
    let [stat, status, system] = ["/proc/self/stat", "/proc/self/status", "/proc/stat"]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    // proc_pid_stat(5) numbers the fields. The second is the name, which may contain anything.
    let fields = Vec::from_iter(stat.rsplit(") ").next().unwrap_or_default().split(' '));
    let seconds = |at: usize| Some(fields.get(at - 3)?.parse::<f64>().ok()? / TICKS_PER_SECOND);
    let sum = |a: Option<f64>, b: Option<f64>| Some(a? + b?);
    let bytes = |name| number(&status, name).map(|kib| kib * 1024.0);
    let open = fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    let most = getrlimit(Resource::Nofile).current;
    let all = [
        ("process_cpu_seconds_total", sum(seconds(14), seconds(15))),
        (
            "process_start_time_seconds",
            sum(number(&system, "btime"), seconds(22)),
        ),
        ("process_resident_memory_bytes", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", bytes("VmSize:")),
        ("process_threads", number(&status, "Threads:")),
        ("process_open_fds", open.map(|it| it as f64)),
        ("process_max_fds", most.map(|it| it as f64)),
    ];
    all.into_iter().filter_map(|(name, it)| Some((name, it?)))
}

fn number(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::{SystemTime, UNIX_EPOCH};

    use rustix::time::{ClockId, clock_gettime};

    use super::*;

    #[test]
    fn the_figures_agree_with_the_clocks() {
        let all = BTreeMap::from_iter(metrics());
        let cpu = clock_gettime(ClockId::ProcessCPUTime).tv_sec as f64;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let age = now.as_secs_f64() - all["process_start_time_seconds"];
        assert!(
            (all["process_cpu_seconds_total"] - cpu).abs() < 2.0,
            "{all:?}"
        );
        assert!((-2.0..7200.0).contains(&age), "{all:?}");
        assert!(all["process_resident_memory_bytes"] > 1e6, "{all:?}");
        assert!(all["process_open_fds"] <= all["process_max_fds"], "{all:?}");
        assert_eq!(all.len(), 7);
    }
}
