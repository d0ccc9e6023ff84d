//! Measures an idle pair beside a keepalived pair, and the disk writes of a quiet service.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::cluster::Cluster;
use chaos_tests::lab::{ATMD, Lab};

use super::clients::run_during;
use super::cpu::{CpuTimes, list, processes};
use crate::report::Samples;
use crate::rig::{DIRECT, Rig, Setup, WRR};

pub(super) const PAIR_CPU: &str = "CPU time of each machine, µs a second";
pub(super) const PAIR_MEMORY: &str = "Memory with BPF maps, MB";

/// The time of a measurement. It covers a round of the slowest periodic task, a takeover check.
const TIME: Duration = Duration::from_secs(20);

const PAIR: &str = "AtmPool pair\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\nEndAtmPool\n\
    VirtualHost 10.1.0.100/24\nEndVirtualHost\n";

/// Sends advertisements every 200 ms, which is the ATMs' default for heartbeats.
const KEEPALIVED: &str = "global_defs {\n vrrp_version 3\n}\nvrrp_instance a {\n interface eth0\n \
    virtual_router_id 7\n advert_int 0.2\n virtual_ipaddress {\n  10.1.0.101/24\n }\n}\n";

pub(super) fn measure_pair(samples: &mut Samples) {
    let lab = Lab::builder().gateway().conf(PAIR.to_owned());
    let cluster = Cluster::start_with(lab.further_host("peer").further_host("proxy"))
        .unwrap()
        .unchecked();
    let lab = cluster.lab();
    let pairs = [("keepalived", ["peer", "proxy"]), (ATMD, ["atm1", "atm2"])];
    for host in pairs[0].1.map(|name| lab.host(name).unwrap()) {
        let [conf, pid, child] = ["conf", "pid", "child"].map(|it| host.dir().join(it));
        fs::write(&conf, KEEPALIVED).unwrap();
        let [conf, pid, child] = [&conf, &pid, &child].map(|it| it.to_str().unwrap());
        let command = ["keepalived", "-nP", "-f", conf, "-p", pid, "-r", child];
        host.spawn("keepalived", command, &[]).unwrap();
    }
    sleep(TIME / 2);
    let pairs = pairs.map(|(name, hosts)| (name, hosts.map(|host| processes(lab, host, name))));
    let count = || {
        let count = |hosts: &[Vec<PathBuf>; 2]| {
            let wakeups =
                threads(hosts).map(|it| field(&it.join("status"), "voluntary_ctxt_switches"));
            let packets = hosts.iter().map(|processes| packets_sent(&processes[0]));
            (wakeups.sum::<f64>(), packets.sum::<f64>())
        };
        pairs.each_ref().map(|(_, hosts)| count(hosts))
    };
    let (before, cpu, after) = (count(), CpuTimes::during(|| sleep(TIME)), count());
    let rate = |count: f64| count / TIME.as_secs_f64() / 2.0;
    for (((name, hosts), before), after) in pairs.iter().zip(before).zip(after) {
        let mut add = |figure, sample| samples.add(figure, name, sample);
        let cpu: f64 = threads(hosts).map(|it| cpu.of_thread(&it)).sum();
        add(PAIR_CPU, rate(cpu));
        add("Wakeups a second", rate(after.0 - before.0));
        add("Packets sent a second", rate(after.1 - before.1));
        add(PAIR_MEMORY, memory(hosts) / 2e6);
    }
}

/// Measures five connections a second, after a burst that uses up the default scheduler's turns.
pub(super) fn measure_disk(samples: &mut Samples) {
    for (name, options) in [("wrr", WRR), ("default", "")] {
        let rig = Rig::start(Setup {
            options,
            ..Setup::DEFAULT
        });
        let connect = |ms| run_during(&rig, DIRECT, 1, Duration::from_millis(ms), |_| sleep(TIME));
        let io = processes(rig.lab(), &rig.active(), ATMD)[0].join("io");
        connect(55);
        let before = field(&io, "write_bytes");
        connect(200);
        let rate = (field(&io, "write_bytes") - before) / TIME.as_secs_f64();
        let figure = "Writes of an ATM at five connections a second, MB a day";
        samples.add(figure, name, rate * 86_400.0 / 1e6);
    }
}

fn threads(hosts: &[Vec<PathBuf>]) -> impl Iterator<Item = PathBuf> {
    hosts.iter().flatten().flat_map(|it| list(&it.join("task")))
}

/// Returns the bytes of resident memory and of BPF maps.
fn memory(hosts: &[Vec<PathBuf>]) -> f64 {
    let processes = || hosts.iter().flatten();
    let resident: f64 = processes()
        .map(|it| field(&it.join("status"), "VmRSS"))
        .sum();
    let files = processes().flat_map(|it| list(&it.join("fdinfo")));
    let maps = files.map(|it| (field(&it, "map_id").to_bits(), field(&it, "memlock")));
    let maps = BTreeMap::from_iter(maps.filter(|(id, _)| *id != 0));
    resident * 1024.0 + maps.values().sum::<f64>()
}

fn packets_sent(process: &Path) -> f64 {
    let table = fs::read_to_string(process.join("net/dev")).unwrap();
    let mut counts = table.split_once("eth0:").unwrap().1.split_whitespace();
    counts.nth(9).unwrap().parse().unwrap()
}

/// Returns the number in the line `name:` of a file in /proc, or 0 if there is none.
pub(super) fn field(file: &Path, name: &str) -> f64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let mut values = text
        .lines()
        .filter_map(|it| it.strip_prefix(name)?.strip_prefix(':'));
    let number = values
        .next()
        .and_then(|it| it.split_whitespace().next()?.parse().ok());
    number.unwrap_or(0.0)
}
