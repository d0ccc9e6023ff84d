//! Measures the replicated connection table with a million connections.

use std::fs;
use std::time::Instant;

use chaos_tests::cluster::{SETTLE_MAX, Status};
use chaos_tests::nemesis::Fault;

use super::flows::{FLOWS, Flows};
use crate::report::Samples;
use crate::rig::{NAT, Rig, Setup, TUNNEL, WRR};

const MILLION: u32 = 1_000_000;

/// A setup that records every connection before forwarding its first packet.
const RECORDING: Setup<'static> = Setup {
    options: WRR,
    ..Setup::LARGE
};

pub(crate) fn measure_million(samples: &mut Samples) {
    const MEMORY: &str = "Bytes of a connection, among a million";
    const HIT: &str = "CPU time of a packet by the size of the table, µs";
    for route in [TUNNEL, NAT] {
        let rig = Rig::start(RECORDING);
        let (active, name) = (rig.active(), route.name);
        let backup = rig.cluster.others(&active).remove(0);
        let resident = |host| rig.cluster.memory(host, "VmRSS").unwrap() as f64;
        let used = || [resident(&active), resident(&backup), kernel_memory()];
        let before = used();
        let flows = Flows::open(&rig, route);
        samples.add(
            HIT,
            &format!("{name}, {FLOWS} flows"),
            flows.cpu_per_packet(),
        );
        let flows = flows.grow_to(MILLION);
        samples.add(
            HIT,
            &format!("{name}, {MILLION} flows"),
            flows.cpu_per_packet(),
        );
        if name == NAT.name {
            flows.reply_to_all();
        }
        let known = rig.counter("connection-opened");
        let places = ["the active atmd", "a backup", "the kernel's bindings"];
        for (place, (after, before)) in places.iter().zip(used().iter().zip(before)) {
            samples.add(
                MEMORY,
                &format!("{name}, {place}"),
                (after - before) / known,
            );
        }
        let joined = flows.open_more_during(|| join(&rig, &backup));
        samples.add("A new ATM has a million connections after, s", name, joined);
    }
}

fn kernel_memory() -> f64 {
    let all = fs::read_to_string("/proc/meminfo").unwrap();
    let kibibytes = all
        .split_once("SUnreclaim:")
        .unwrap()
        .1
        .split_whitespace()
        .next();
    kibibytes.unwrap().parse::<f64>().unwrap() * 1024.0
}

/// Replaces an ATM with an empty one. Returns the seconds from its start until it has caught up.
fn join(rig: &Rig, host: &str) -> f64 {
    let (cluster, active) = (&rig.cluster, rig.active());
    let name = cluster.name_of(host).unwrap();
    cluster.lab().inject(Fault::KILL, host).unwrap();
    fs::remove_dir_all(cluster.lab().host(host).unwrap().dir().join("data")).unwrap();
    assert_eq!(
        cluster
            .atmctl(&active, &["atm", "forget", &name])
            .unwrap()
            .code,
        Some(0)
    );
    let (index, begun) = (
        cluster.status(&active).unwrap().applied_index,
        Instant::now(),
    );
    cluster.lab().inject(Fault::RESTART, host).unwrap();
    let has_them = |status: &Status| {
        status.membership_change.is_empty()
            && status
                .atm(&name)
                .is_some_and(|atm| atm.applied_index > index)
    };
    cluster
        .wait_for("the new ATM", &[&active], SETTLE_MAX, has_them)
        .unwrap();
    begun.elapsed().as_secs_f64()
}
