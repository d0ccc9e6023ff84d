//! The threads of Raft and of the engine leave large jobs to others (ADR-0061).

use std::fmt::Write;
use std::fs;

use crate::common::{ensure, retry};
use crate::fixture::{Spec, TestCluster, start};

/// Filling the hash tables of this many pools takes about a second.
const POOLS: u16 = 400;
const ENGINE_NANOS_MAX: u64 = 250_000_000;

#[test]
fn the_engine_fills_no_hash_table_and_the_checks_have_their_own_thread() {
    let cluster = start!(Spec::healthy(1, 1).only_lines().patient());
    let mut text = cluster.text.clone();
    text += "Services\nService app tcp:80 none scheduler=maglev\nEndServices\nServers\n\
             Server s1 10.1.0.201 tunnel noping\nServer s2 10.1.0.202 tunnel noping\nEndServers\n";
    for pool in 1..=POOLS {
        let [high, low] = pool.to_be_bytes();
        let servers = format!("AddServer s1 app/{pool}\nAddServer s2 app/1");
        let host = format!("VirtualHost 10.3.{high}.{low} verify=none\nAddServerPool p{pool}");
        let lines = format!("ServerPool p{pool}\n{servers}\nEndServerPool\n{host}\nEndVirtualHost");
        writeln!(text, "{lines}").unwrap();
    }
    let [before, _] = scheduled(&cluster, "dp-");
    cluster.put_in_force(&text);

    // The engine gets the table before it responds to the scrape.
    let metrics = cluster.exec_line("atm1", "curl -sf 127.0.0.1:9410/metrics");
    let nanos = scheduled(&cluster, "dp-")[0] - before;
    assert!(nanos < ENGINE_NANOS_MAX, "the engine ran for {nanos} ns");
    for thread in ["raft", "engine"] {
        let series = format!("atm_thread_pause_max_seconds{{thread=\"{thread}\"}} ");
        let pause = metrics.lines().find_map(|it| it.strip_prefix(&series));
        assert!(pause.unwrap().parse::<f64>().unwrap() > 0.0, "{thread}");
    }

    let [_, before] = scheduled(&cluster, "checks");
    retry("work on the thread of the checks", || {
        let [_, turns] = scheduled(&cluster, "checks");
        ensure(turns > before, format!("{turns} turns"))
    });
}

/// Returns the CPU time in nanoseconds, and the number of turns on a CPU, of the ATM's threads
/// whose names begin with `prefix`.
fn scheduled(cluster: &TestCluster, prefix: &str) -> [u64; 2] {
    let pid = cluster.process_status("atm1", "Pid").unwrap();
    let threads = fs::read_dir(format!("/proc/{}/task", pid.trim())).unwrap();
    let stats = threads.flatten().filter_map(|thread| {
        let read = |name| fs::read_to_string(thread.path().join(name)).ok();
        read("comm").filter(|it| it.starts_with(prefix))?;
        read("schedstat")
    });
    stats.fold([0, 0], |[nanos, turns], stat| {
        let fields: Vec<u64> = stat.split_whitespace().flat_map(str::parse).collect();
        [nanos + fields[0], turns + fields[2]]
    })
}
