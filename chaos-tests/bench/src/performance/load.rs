//! Measurements under overload.

use std::net::UdpSocket;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use chaos_tests::lab::PortKind;
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use super::conntrack::atms_cpu_time;
use super::flows::{FLOWS, Flows, pace};
use super::sockets::{connection_rate, round_trip};
use crate::report::Samples;
use crate::rig::{DIRECT, Rig, Setup, TUNNEL};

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

/// Compares the two packet ports, with every packet in user space.
pub(crate) fn measure_ports(samples: &mut Samples) {
    const PACKETS: u32 = 300_000;
    for (name, port) in [("pnet", PortKind::Pnet), ("ring", PortKind::Ring)] {
        let rig = Rig::start(Setup {
            toml: "offload = \"off\"\n",
            port,
            ..Setup::DEFAULT
        });
        let mut add = |figure, sample| samples.add(figure, name, sample);
        add("Ports: round trip, µs", round_trip(&rig, DIRECT));
        add(
            "Ports: one short connection, µs",
            1e6 / connection_rate(&rig, DIRECT, 1),
        );
        let flows = Flows::none(&rig, TUNNEL).grow_to(1000);
        // One sender alone is no faster than the ring.
        let senders = [(); 2].map(|()| flows.sender((0..PACKETS).map(|n| n % 1000)));
        let (batches, arrived, mut elapsed) = (rig.counter("send-batches"), flows.arrived(), 0.0);
        let cpu = atms_cpu_time(&rig, || {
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
        add("Ports: packets a second", arrived / elapsed);
        add(
            "Ports: CPU time of the ATMs for a packet, µs",
            cpu / arrived,
        );
        add("Ports: packets in a batch", arrived / batches);
    }
}

/// Floods the fast path and user space together, and counts elections.
pub(crate) fn measure_saturation(samples: &mut Samples) {
    const MINUTES: u64 = 10;
    let rig = Rig::start(Setup::DEFAULT);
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
