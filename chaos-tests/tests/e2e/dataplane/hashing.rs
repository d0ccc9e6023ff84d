//! Tests on real interfaces that the kernel's fast path sends short connections to their hashed
//! servers (ADR-0034).

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use conf::ForwardingMethod::{self, Direct, Tunnel};
use conf::Scheduler;
use dataplane::Count;
use dataplane_core::{Event, Verdict};
use model::hashing::{HashedServer, Hashing};
use model::ids::ServerId;

use super::fast_path::{MODES, start};
use super::traffic::decapsulate;
use super::{LIMIT, PORT, table};
use crate::bare_lab::{VIP, block_on};

/// The number of connections per round, enough to make a service busy.
const ROUND: u64 = 100;

#[test]
fn short_connections_stay_in_the_kernel_and_are_counted() {
    run_rounds(&[Direct], u64::MAX);
}

#[test]
#[ignore = "slow: make test-full"]
fn short_connections_seldom_wake_the_engine_with_any_port_and_hook() {
    run_rounds(&[Tunnel, Direct, Direct, Tunnel], ROUND / 2);
}

/// Opens connections in rounds until the engine forwards no frames and runs fewer than
/// `batches_max` batches in a round. Each method uses a different offload mode.
fn run_rounds(methods: &[ForwardingMethod], batches_max: u64) {
    for (mode, &method) in MODES.into_iter().zip(methods) {
        let Some((lab, router)) = start(mode, method, 1500) else {
            return;
        };
        lab.run("atm1", "ethtool -K eth0 tx off");
        let _tunnel = decapsulate(&lab);
        let listener = lab.on("serv1", || TcpListener::bind((VIP, PORT)).unwrap());
        thread::spawn(move || {
            for stream in listener.incoming().take(100_000) {
                stream.unwrap().write_all(b"x").unwrap();
            }
        });
        let set = vec![HashedServer {
            server: ServerId(1),
            weight: 1,
            is_hashable: true,
            rule: Default::default(),
        }];
        let mut table = table(method);
        table.services[0].scheduler = Scheduler::Maglev;
        table.services[0].hashing = Hashing {
            current: set.clone().into(),
            next: set.into(),
            ..Hashing::default()
        };
        block_on(router.handle.install(table)).unwrap();

        let counts = || {
            let counted = router.snapshot().verdicts;
            let by_engine = counted.verdict(Verdict::Transmit) - counted.event(Event::Offloaded);
            let batches = router.count(Count::Batches);
            [counted.event(Event::ConnectionHashed), by_engine, batches]
        };
        router.wait_for("a round without the engine", || {
            let before = counts();
            lab.on("client", || {
                for _ in 0..ROUND {
                    let to = (VIP, PORT).into();
                    let mut stream = TcpStream::connect_timeout(&to, LIMIT).unwrap();
                    stream.set_read_timeout(Some(LIMIT)).unwrap();
                    stream.read_exact(&mut [0]).unwrap();
                }
            });
            let after = counts();
            let [opened, by_engine, batches] = [0, 1, 2].map(|at| after[at] - before[at]);
            println!("{opened} opened, {by_engine} frames by the engine, {batches} batches");
            opened == ROUND && by_engine == 0 && batches < batches_max
        });
        assert_eq!(router.handle.offload_lost(), Some(0));
    }
}
