//! Measures what a connection and a packet cost while 1, 3, 5 and 7 ATMs forward one VIP.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use chaos_tests::lab::{CLIENT_ROUTER_NAME, PEER_PORT};

use super::clients::{CLIENTS, WARM_UP, run_during};
use super::cpu::CpuTimes;
use super::flows::{EXCHANGE, Flows};
use crate::report::Samples;
use crate::rig::{ECMP, ECMP_SERVERS, Rig, Route, WRR, run_script};

const TIME: Duration = Duration::from_secs(2);

/// The number of UDP flows, and the rate of packets and SYNs per second.
const FLOWS: u32 = 20_000;
const RATE: u32 = 50_000;

pub(super) fn measure(samples: &mut Samples) {
    for atms in [1, 3, 5, 7] {
        let name = format!("{atms} ATM{}", if atms > 1 { "s" } else { "" });
        let mut add = |figure: &str, sample| samples.add(figure, &name, sample);
        let rig = start(atms, "");
        let (cpu, messages) = count_messages(&rig, || CpuTimes::during(|| sleep(TIME)));
        add(
            "Idle: CPU time of all atmd, ms a second",
            cpu.of_atms(&rig) / 1e3 / TIME.as_secs_f64(),
        );
        add(
            "Idle: messages between ATMs a second",
            messages / TIME.as_secs_f64(),
        );
        measure_connections(&rig, "At 1,000 a second", &mut add);
        measure_packets(&rig, &mut add);
        let drained = rig
            .cluster
            .atmctl("atm1", &["server", "drain", ECMP_SERVERS[0]]);
        assert_eq!(drained.unwrap().code, Some(0));
        measure_connections(&rig, "With one server of four drained", &mut add);
        drop(rig);
        measure_connections(&start(atms, WRR), "With wrr", &mut add);
    }
}

/// Starts a cluster whose router counts the data segments between the ATMs.
fn start(atms: u8, options: &str) -> Rig {
    let rig = Rig::behind_ecmp(atms, options).unwrap();
    let rules = ["sport", "dport"].map(|end| {
        let atms = format!(
            "{}-{}",
            Ipv4Addr::new(10, 1, 1, 1),
            Ipv4Addr::new(10, 1, 7, 1)
        );
        format!(
            "ip saddr {atms} ip daddr {atms} tcp {end} {PEER_PORT} tcp flags psh counter name peers"
        )
    });
    let script = format!(
        "nft 'table ip bench {{ counter peers {{}}\nchain count {{ type filter hook forward priority 0\n{}\n}}\n}}'",
        rules.join("\n")
    );
    run_script(rig.lab(), CLIENT_ROUTER_NAME, &script);
    rig
}

fn count_messages<T>(rig: &Rig, work: impl FnOnce() -> T) -> (T, f64) {
    let read = || {
        let router = rig.lab().host(CLIENT_ROUTER_NAME).unwrap();
        let listed = router
            .capture_stdout(["nft", "list counter ip bench peers"])
            .unwrap();
        let mut words = listed
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        words.nth(1).unwrap().parse::<f64>().unwrap()
    };
    let before = read();
    let result = work();
    (result, read() - before)
}

/// Measures 1,000 short connections a second. The figures include the cluster's idle load.
fn measure_connections(rig: &Rig, title: &str, add: &mut (impl FnMut(&str, f64) + Send)) {
    run_during(rig, ECMP, CLIENTS, Duration::from_millis(1), |visits| {
        sleep(WARM_UP);
        let read_log = || {
            (
                rig.counter_of_all("replicator-committed"),
                rig.counter_of_all("replicator-entries"),
                visits.count(),
            )
        };
        let before = read_log();
        let ((cpu, count), messages) = count_messages(rig, || {
            let first = visits.count();
            (
                CpuTimes::during(|| sleep(TIME)),
                (visits.count() - first) as f64,
            )
        });
        let after = read_log();
        let per_100 = 100.0 / (after.2 - before.2) as f64;
        for (figure, sample) in [
            (
                "CPU time of all atmd for a connection, µs",
                cpu.of_atms(rig) / count,
            ),
            (
                "sync records for 100 connections",
                (after.0 - before.0) * per_100,
            ),
            (
                "log entries for 100 connections",
                (after.1 - before.1) * per_100,
            ),
            (
                "messages between ATMs for 100 connections",
                100.0 * messages / count,
            ),
        ] {
            add(&format!("{title}: {figure}"), sample);
        }
    });
}

/// Measures the whole machine, because the fast path runs in the sender's thread.
fn measure_packets(rig: &Rig, add: &mut impl FnMut(&str, f64)) {
    let flows = Flows::none(rig, ECMP);
    let arrived = || -> f64 {
        let at = |server| Flows::none(rig, Route { server, ..ECMP }).arrived();
        ECMP_SERVERS.into_iter().map(at).sum()
    };
    let cpu_per_arrival = |send: &dyn Fn(u32)| {
        let before = arrived();
        CpuTimes::during(|| send(RATE)).total() / (arrived() - before)
    };
    let open = flows.sender(0..FLOWS);
    open(RATE);
    sleep(EXCHANGE);
    open(RATE);
    let packets = flows.sender((0..2 * RATE).map(|at| at % FLOWS));
    add(
        "CPU time of the machine for a packet, µs",
        cpu_per_arrival(&packets),
    );
    flows.syn_sender(RATE / 5)(RATE);
    add(
        "CPU time of the machine for a SYN, µs",
        cpu_per_arrival(&flows.syn_sender(RATE)),
    );
}
