//! Measures the replicated connection table: the cost per connection, and a million connections.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, Status};
use chaos_tests::nemesis::Fault;

use super::cpu::CpuTimes;
use super::flows::{FLOWS, Flows, pace};
use crate::report::Samples;
use crate::rig::{DIRECT, NAT, Rig, Setup, TUNNEL, WRR};

const MILLION: u32 = 1_000_000;
const CPU_TIME: &str = "CPU time of three ATMs for a connection, µs";

/// A setup that records every connection before forwarding its first packet.
const RECORDING: Setup<'static> = Setup {
    options: WRR,
    ..Setup::LARGE
};

/// Opens connections with real packets from the client.
pub(crate) fn measure_replication(samples: &mut Samples) {
    for rate in [1000, 20_000, 50_000] {
        let rig = Rig::start(RECORDING);
        let flows = Flows::none(&rig, TUNNEL);
        let name = format!("{rate} a second");
        let sends = [0, 1].map(|second| flows.sender(second * rate..(second + 1) * rate));
        let before = flows.arrived();
        let busy = CpuTimes::during(|| sends.iter().for_each(|send| send(rate))).of_atms(&rig);
        sleep(Duration::from_millis(100));
        // A flow's first packet reaches the server only after the flow's record is committed.
        let lost = f64::from(2 * rate) - (flows.arrived() - before);
        samples.add("First packets that were lost", &name, lost.max(0.0));
        samples.add(CPU_TIME, &name, busy / f64::from(2 * rate));
        let send = flows.sender(2 * rate..3 * rate);
        // At the lowest rate, the measured flows provide the whole load.
        let delays = delays_during(&rig, || (rate > 1000).then(|| send(rate)));
        add_delays(samples, &name, &delays);
    }
}

fn add_delays(samples: &mut Samples, name: &str, delays: &[f64]) {
    samples.add("Delay of a first packet, median, ms", name, delays[499]);
    samples.add(
        "Delay of a first packet, 99th percentile, ms",
        name,
        delays[989],
    );
}

/// Opens 1000 flows in one second, during `work`. Returns the delays of their first packets in ms,
/// in ascending order. A lost packet counts as one second.
fn delays_during<T: Send>(rig: &Rig, work: impl FnOnce() -> T + Send) -> Vec<f64> {
    let (lab, begun) = (rig.lab(), Instant::now());
    let server = lab
        .in_netns(DIRECT.server, || UdpSocket::bind("0.0.0.0:7").unwrap())
        .unwrap();
    server
        .set_read_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    let now = || begun.elapsed().as_secs_f64() * 1e3;
    let open = || {
        for port in pace(2000..3000, 1000) {
            let client = UdpSocket::bind(("0.0.0.0", port)).unwrap();
            client
                .send_to(&now().to_be_bytes(), (DIRECT.address, 7))
                .unwrap();
        }
    };
    thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(|| lab.in_netns("client", open).unwrap());
        let (mut delays, mut sent) = (Vec::new(), [0; 8]);
        while server.recv(&mut sent).is_ok() {
            delays.push(now() - f64::from_be_bytes(sent));
        }
        delays.resize(1000, 1e3);
        delays.sort_by(f64::total_cmp);
        delays
    })
}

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
        let places = ["the active atmd", "a backup", "offloaded flow entries"];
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

/// Opens six million flows, equivalent to 23 per second for three days. Once the table is full,
/// each new flow evicts an old one.
pub(crate) fn measure_churn(samples: &mut Samples) {
    let rig = Rig::start(RECORDING);
    let (flows, active) = (Flows::none(&rig, TUNNEL), rig.active());
    for million in 1..=6 {
        flows.sender((million - 1) * MILLION..million * MILLION)(60_000);
        let name = format!(
            "after {:.1} million",
            rig.counter("connection-opened") / 1e6
        );
        let resident = rig.cluster.memory(&active, "VmRSS").unwrap() as f64;
        samples.add(
            "Memory of the active atmd while connections come and go, MB",
            &name,
            resident / 1e6,
        );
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

pub(crate) fn measure_calls(samples: &mut Samples) {
    let arguments = "bench -q -p dataplane-core --features testing --bench decide -- --calls";
    let output = Command::new("cargo")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let (name, micros) = line.split_once('\t').unwrap();
        samples.add(
            "Longest call of the core among a million connections, µs",
            name,
            micros.parse().unwrap(),
        );
    }
}
