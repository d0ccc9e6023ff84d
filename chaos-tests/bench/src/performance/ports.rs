//! Compares the two packet ports, with the fast path and without it.

use std::thread;
use std::time::Instant;

use chaos_tests::lab::PortKind;

use super::clients::{compare, fill_table, rate};
use super::cpu::CpuTimes;
use super::flows::Flows;
use super::sockets::{download, round_trip, upload};
use crate::report::Samples;
use crate::rig::{DIRECT, NAT, NO_OFFLOAD, Rig, Setup, TUNNEL};

const PORTS: [PortKind; 2] = [PortKind::Ring, PortKind::Pnet];

pub(super) fn measure(samples: &mut Samples) {
    measure_with_fast_path(samples);
    for port in PORTS {
        measure_in_user_space(port, samples);
    }
}

fn measure_with_fast_path(samples: &mut Samples) {
    let rigs = PORTS.map(|port| {
        let rig = Rig::start(Setup {
            port,
            ..Setup::DEFAULT
        });
        fill_table(&rig);
        rig
    });
    let mut add = |figure: &str, values: [f64; 2]| {
        for (port, value) in PORTS.iter().zip(values) {
            samples.add(figure, &port.to_string(), value);
        }
    };
    let rigs = rigs.each_ref();
    for route in [DIRECT, NAT] {
        let rates = compare(rigs.map(|rig| (rig, route)), 3);
        let figure = format!("New connections a second by {}", route.name);
        add(&figure, rates.map(|rate| rate.per_second));
    }
    add(
        "Upload by tunnel, Gbit/s",
        rigs.map(|rig| upload(rig, TUNNEL)),
    );
    add(
        "Download by nat, Gbit/s",
        rigs.map(|rig| download(rig, NAT)),
    );
    for rig in rigs {
        rig.assert_no_failover();
    }
}

fn measure_in_user_space(port: PortKind, samples: &mut Samples) {
    const PACKETS: u32 = 300_000;
    let rig = Rig::start(Setup {
        toml: NO_OFFLOAD,
        port,
        ..Setup::DEFAULT
    });
    let mut add = |figure: &str, sample| {
        samples.add(&format!("Offload off: {figure}"), &port.to_string(), sample);
    };
    add("round trip, µs", round_trip(&rig, DIRECT));
    add(
        "one short connection, µs",
        1e6 / rate(&rig, DIRECT, 1).per_second,
    );
    let flows = Flows::none(&rig, TUNNEL).grow_to(1000);
    // Use two senders, because one cannot saturate the ring.
    let senders = [(); 2].map(|()| flows.sender((0..PACKETS).map(|n| n % 1000)));
    let (batches, arrived, mut elapsed) = (rig.counter("send-batches"), flows.arrived(), 0.0);
    let cpu = CpuTimes::during(|| {
        let begun = Instant::now();
        thread::scope(|scope| {
            senders
                .iter()
                .for_each(|send| _ = scope.spawn(|| send(u32::MAX)))
        });
        elapsed = begun.elapsed().as_secs_f64();
    });
    let (batches, arrived) = (
        rig.counter("send-batches") - batches,
        flows.arrived() - arrived,
    );
    add("packets a second", arrived / elapsed);
    add(
        "CPU time of the ATMs for a packet, µs",
        cpu.of_atms(&rig) / arrived,
    );
    add("packets in a batch", arrived / batches);
    rig.assert_no_failover();
}
