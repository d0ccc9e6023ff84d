//! Measurements under overload.

use std::fs;
use std::path::PathBuf;
use std::thread::{self};
use std::time::{Duration, Instant};

use chaos_tests::lab::ATMD;

use super::IS_DEBUG;
use super::cpu::{CpuTimes, list, processes};
use super::flows::Flows;
use crate::report::Samples;
use crate::rig::{DIRECT, Rig, Setup, run_script};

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
