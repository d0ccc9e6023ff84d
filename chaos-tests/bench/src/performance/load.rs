//! Measurements under overload.

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::lab::ATMD;
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use super::IS_DEBUG;
use super::cpu::{CpuTimes, list, processes};
use super::flows::{FLOWS, Flows, pace};
use crate::report::Samples;
use crate::rig::{DIRECT, Rig, Setup, TUNNEL, run_script};

/// Returns a function that overloads user space for 2 s. It sends GSO frames of 64 datagrams, which
/// cost the client little and never take the fast path.
fn gso_sender(rig: &Rig) -> impl Fn() {
    let bind = |()| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        setsockopt(&socket, UdpGsoSegment, &64).unwrap();
        socket
    };
    let clients = rig
        .lab()
        .in_netns("client", || [(); 200].map(bind))
        .unwrap();
    move || {
        for client in pace(clients.iter().cycle().take(60_000), 30_000) {
            client.send_to(&[0; 64 * 64], (TUNNEL.address, 9)).unwrap();
        }
    }
}

/// Finds the number of short connections that the forwarding thread can track. One sender cannot
/// keep a whole CPU busy with them, so the thread also runs on a small share of the sender's CPU.
pub(crate) fn measure_thread(samples: &mut Samples) {
    let rig = Rig::start(Setup {
        lost: 25,
        ..Setup::DEFAULT
    });
    let (lab, active) = (rig.lab(), rig.active());
    let is_engine = |it: &PathBuf| {
        fs::read_to_string(it.join("comm"))
            .unwrap()
            .starts_with("dp-")
    };
    let mut threads = list(&processes(lab, &active, ATMD)[0].join("task"));
    let engine = threads.find(is_engine).unwrap();
    let (flows, id) = (
        Flows::none(&rig, DIRECT),
        engine.file_name().unwrap().display(),
    );
    let mut measure = |name: &str, script: &str| {
        let send = flows.connection_sender(if IS_DEBUG { 5000 } else { 100_000 });
        flows.connection_sender(5000)(50_000);
        let (before, mut elapsed) = (rig.counter("connection-opened"), Duration::ZERO);
        let sender = || {
            let own = fs::read_link("/proc/thread-self").unwrap();
            let own = own.file_name().unwrap().display();
            run_script(lab, &active, &format!("taskset -p 1 {own}; {script}"));
            let begun = Instant::now();
            send(u32::MAX);
            elapsed = begun.elapsed();
        };
        let cpu = CpuTimes::during(|| thread::scope(|scope| scope.spawn(sender).join().unwrap()));
        run_script(lab, &active, &format!("taskset -p 3 {id}"));
        let (opened, busy) = (
            rig.counter("connection-opened") - before,
            cpu.of_thread(&engine),
        );
        let mut add = |figure, sample| samples.add(figure, name, sample);
        add(
            "Connections for a second of the thread's CPU time",
            opened / busy * 1e6,
        );
        add(
            "Connections that were tracked, a second",
            opened / elapsed.as_secs_f64(),
        );
        add(
            "The thread's use of a CPU, %",
            busy / elapsed.as_secs_f64() / 1e4,
        );
    };
    measure("a CPU of its own", &format!("taskset -p 2 {id}"));
    measure(
        "saturated",
        &format!("taskset -p 1 {id}; renice -n 19 -p {id}"),
    );
    rig.assert_no_failover();
}

/// Floods the fast path and user space together, and counts elections.
pub(crate) fn measure_saturation(samples: &mut Samples) {
    const MINUTES: u64 = 10;
    let rig = Rig::start(Setup::LARGE);
    let flows = Flows::open(&rig, TUNNEL);
    let elections = || {
        let logs = rig
            .cluster
            .atms()
            .into_iter()
            .map(|atm| rig.cluster.log(&atm).unwrap());
        logs.collect::<String>().matches("elected term=").count() as f64
    };
    let (before, time) = (elections(), Duration::from_mins(MINUTES));
    let (small, gso) = (flows.sender(0..FLOWS), gso_sender(&rig));
    let end = Instant::now() + time;
    let repeat = |send: &dyn Fn()| {
        while Instant::now() < end {
            send();
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| repeat(&|| small(u32::MAX)));
        scope.spawn(|| repeat(&gso));
        for minute in 1..=MINUTES {
            eprintln!("  saturation: minute {minute} of {MINUTES}");
            sleep(Duration::from_mins(1));
        }
    });
    let name = "kernel and user space";
    samples.add(
        "Elections in ten minutes of saturation",
        name,
        elections() - before,
    );
    samples.add(
        "Packets a second meanwhile",
        name,
        flows.arrived() / time.as_secs_f64(),
    );
}
