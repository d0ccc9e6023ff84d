//! The replicated table: what a connection costs, and what a million of them do.

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, Status};
use chaos_tests::lab::{ATMD, Fault};

use crate::flows::{FLOWS, Flows, busy_time, pace};
use crate::page::Samples;
use crate::rig::{DIRECT, NAT, Rig, TUNNEL};

const MILLION: u32 = 1_000_000;

pub(crate) fn replication(samples: &mut Samples) {
    for rate in [1000, 20_000, 100_000, 200_000] {
        let rig = Rig::start("auto", true);
        let flows = Flows::none(&rig, TUNNEL);
        let processes = rig.cluster.lab().record().processes.into_iter();
        let atms = processes.filter(|it| it.name == ATMD && rig.cluster.atms().contains(&it.host));
        let atms: Vec<_> = atms
            .map(|it| format!("/proc/{}", it.identity.pid))
            .collect();
        let is_atm = |thread: &PathBuf| atms.iter().any(|atm| thread.starts_with(atm));
        let (name, send) = (format!("{rate} a second"), flows.sender(0..rate));
        let (before, mut time) = (flows.arrived(), Duration::ZERO);
        let busy = busy_time(is_atm, || {
            let begun = Instant::now();
            send(rate);
            time = begun.elapsed();
        });
        // A first packet only arrives after its record is committed.
        let arrived = (flows.arrived() - before).min(rate.into());
        samples.add(
            "Connections a second that a quorum records",
            &name,
            arrived / time.as_secs_f64(),
        );
        samples.add(
            "Processor time of three ATMs for a connection, µs",
            &name,
            busy / arrived,
        );
        if rate == 100_000 {
            let send = flows.sender(rate..2 * rate);
            let waits = waits_during(&rig, || send(rate));
            for (name, at) in [("median", 499), ("99th percentile", 989)] {
                samples.add(
                    "Delay of a first packet at 100,000 a second, ms",
                    name,
                    waits[at],
                );
            }
        }
    }
}

/// Opens 1000 flows in a second. Returns how many ms each first packet took, in order of size. A
/// lost one counts as a second.
fn waits_during(rig: &Rig, work: impl FnOnce() + Send) -> Vec<f64> {
    let (lab, begun) = (rig.cluster.lab(), Instant::now());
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
        let (mut waits, mut sent) = (Vec::new(), [0; 8]);
        while server.recv(&mut sent).is_ok() {
            waits.push(now() - f64::from_be_bytes(sent));
        }
        waits.resize(1000, 1e3);
        waits.sort_by(f64::total_cmp);
        waits
    })
}

pub(crate) fn million(samples: &mut Samples) {
    const MEMORY: &str = "Bytes of a connection, among a million";
    const HIT: &str = "Processor time of a packet by the size of the table, µs";
    for way in [TUNNEL, NAT] {
        let rig = Rig::start("auto", true);
        let (active, name) = (rig.active(), way.name);
        let backup = rig.cluster.others(&active).remove(0);
        let resident = |host| rig.cluster.memory(host, "VmRSS").unwrap() as f64;
        let used = || [resident(&active), resident(&backup), kernel_memory()];
        let before = used();
        let flows = Flows::open(&rig, way);
        samples.add(HIT, &format!("{name}, {FLOWS} flows"), flows.cost());
        let flows = flows.grow_to(MILLION);
        samples.add(HIT, &format!("{name}, {MILLION} flows"), flows.cost());
        let known = rig.counter("connection-opened");
        let places = ["the active atmd", "a backup", "the kernel's rule"];
        for (place, (after, before)) in places.iter().zip(used().iter().zip(before)) {
            samples.add(
                MEMORY,
                &format!("{name}, {place}"),
                (after - before) / known,
            );
        }
        let joined = flows.while_more_come(|| join(&rig, &backup));
        samples.add("A new ATM has a million connections after, s", name, joined);
    }
}

/// Each new flow displaces an old one. Six million are three days of 23 a second.
pub(crate) fn churn(samples: &mut Samples) {
    let rig = Rig::start("auto", true);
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

/// Replaces an ATM by an empty one. Returns the seconds from its start until it has caught up.
fn join(rig: &Rig, host: &str) -> f64 {
    let (cluster, active) = (&rig.cluster, rig.active());
    let name = cluster.name_of(host).unwrap();
    cluster.lab().fault(Fault::Kill, host).unwrap();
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
    cluster.lab().fault(Fault::Restart, host).unwrap();
    let has_them = |status: &Status| {
        status.members_change.is_none()
            && status
                .atm(&name)
                .is_some_and(|atm| atm.applied_index > index)
    };
    cluster
        .wait_for("the new ATM", &[&active], SETTLE_MAX, has_them)
        .unwrap();
    begun.elapsed().as_secs_f64()
}

pub(crate) fn calls(samples: &mut Samples) {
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
