//! Measurements under overload.

use std::net::UdpSocket;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use super::flows::{FLOWS, Flows, pace};
use crate::report::Samples;
use crate::rig::{Rig, Setup, TUNNEL};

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
