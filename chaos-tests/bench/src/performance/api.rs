//! Times the calls of the Admin service in a cluster of the largest supported size.

use std::time::Instant;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, enlarged, steady_configuration};

use crate::report::Samples;

const FIGURE: &str = "Calls with 1,000 servers and 256 VIPs, whole command, ms";

/// The number of servers and VIPs to add to the lab's three servers and one VIP.
const ADDED: (usize, usize) = (997, 255);

/// The commands to time. `server explain` is omitted, because it samples counters for a second.
const COMMANDS: [&str; 14] = [
    "--version",
    "status",
    "counters",
    "connections",
    "client sticky",
    "events",
    "digest",
    "config show",
    "config show --version 1",
    "server drain app1",
    "server enable app1",
    "client block 192.0.2.0/24",
    "client unblock 192.0.2.0/24",
    "switchover",
];

pub(crate) fn measure(samples: &mut Samples) {
    let cluster = Cluster::start().unwrap().unchecked();
    let (active, before) = cluster.active().unwrap();
    let mut time = |name: &str, work: &dyn Fn()| {
        let begun = Instant::now();
        work();
        samples.add(FIGURE, name, begun.elapsed().as_secs_f64() * 1e3);
    };
    let large = enlarged(&steady_configuration(3, 3).unwrap(), ADDED.0, ADDED.1);
    let changed = large.replace("AddServer app0 app/1", "AddServer app0 app/2");
    for (name, text) in [("all new", &large), ("one weight", &changed)] {
        time(&format!("config apply, {name}"), &|| {
            let output = cluster.apply(&active, text, &[]).unwrap();
            assert_eq!(output.code, Some(0), "{output:?}");
        });
        cluster.wait_until_whole(SETTLE_MAX).unwrap();
    }
    time("/metrics, with its pause of 50 ms", &|| {
        let scrape = ["curl", "-sf", "-o/dev/null", "localhost:9410/metrics"];
        let host = cluster.lab().host(&active).unwrap();
        host.capture_stdout(scrape).unwrap();
    });
    for command in COMMANDS {
        time(command, &|| {
            let args: Vec<&str> = command.split(' ').collect();
            let output = cluster.atmctl(&active, &args).unwrap();
            assert_eq!(output.code, Some(0), "{output:?}");
        });
    }
    // Subtract one epoch for the switchover that the last command performs.
    let failovers = cluster.active().unwrap().1.epoch - before.epoch - 1;
    samples.add("Failovers that the calls caused", "all", failovers as f64);
}
