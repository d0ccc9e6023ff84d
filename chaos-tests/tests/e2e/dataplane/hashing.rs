//! Tests on real interfaces that the kernel opens hashed connections (ADR-0065).

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::thread;

use conf::ForwardingMethod::{self, Direct, Nat, Tunnel};
use conf::{Protocol, Scheduler};
use dataplane::{Count, OffloadMode, PortKind};
use dataplane_core::{Event, Verdict, VirtualService};
use model::hashing::{HashedServer, Hashing};
use model::ids::{ServerId, VirtualServiceId};

use super::fast_path::{MODES, start};
use super::traffic::decapsulate;
use super::{LIMIT, PORT, table};
use crate::bare_lab::{CLIENT, SERVER, VIP, block_on};

/// The number of connections in a round, and of queries.
const ROUND: u64 = 100;

#[test]
fn no_packet_of_a_short_connection_or_a_query_passes_through_the_engine() {
    for method in [Direct, Nat] {
        run_rounds(MODES[0], method, u64::MAX);
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn short_connections_seldom_wake_the_engine_with_any_port_and_hook() {
    for mode in MODES {
        for method in [Direct, Tunnel, Nat] {
            run_rounds(mode, method, ROUND / 2);
        }
    }
}

/// Opens connections in rounds until the engine forwards no frames and runs fewer than
/// `batches_max` batches in a round.
fn run_rounds(mode: (PortKind, OffloadMode), method: ForwardingMethod, batches_max: u64) {
    let Some((lab, router)) = start(mode, method, 1500) else {
        return;
    };
    lab.run("atm1", "ethtool -K eth0 tx off");
    let _tunnel = decapsulate(&lab);
    let mut address = VIP;
    if method == Nat {
        lab.run("serv1", &format!("ip addr del {VIP}/32 dev lo"));
        lab.run("serv1", &format!("ip route add {CLIENT} via {VIP}"));
        // An MSS for jumbo frames, which the kernel must lower.
        lab.run(
            "client",
            &format!("ip route add {VIP} dev eth0 advmss 8960"),
        );
        address = SERVER;
    }
    let listener = lab.on("serv1", || TcpListener::bind((address, PORT)).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming().take(100_000) {
            stream.unwrap().write_all(b"x").unwrap();
        }
    });
    let resolver = lab.on("serv1", || UdpSocket::bind((address, PORT)).unwrap());
    resolver.set_read_timeout(Some(LIMIT)).unwrap();
    thread::spawn(move || {
        while let Ok((_, client)) = resolver.recv_from(&mut [0; 8]) {
            resolver.send_to(b"!", client).unwrap();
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
    table.services.push(VirtualService {
        id: VirtualServiceId(2),
        protocol: Protocol::Udp,
        ..table.services[0].clone()
    });
    block_on(router.handle.install(table)).unwrap();

    let counts = || {
        let counted = router.snapshot().verdicts;
        let by_engine = counted.verdict(Verdict::Transmit) - counted.event(Event::Offloaded);
        let batches = router.count(Count::Batches);
        [
            counted.event(Event::ConnectionOffloaded),
            by_engine,
            batches,
        ]
    };
    let mut ports = 2000..30_000;
    router.wait_for("a round without the engine", || {
        let before = counts();
        lab.on("client", || {
            for port in ports.by_ref().take(ROUND.try_into().unwrap()) {
                let to = (VIP, PORT).into();
                let mut stream = TcpStream::connect_timeout(&to, LIMIT).unwrap();
                stream.set_read_timeout(Some(LIMIT)).unwrap();
                stream.read_exact(&mut [0]).unwrap();
                let socket = UdpSocket::bind((CLIENT, port)).unwrap();
                socket.set_read_timeout(Some(LIMIT)).unwrap();
                socket.connect(to).unwrap();
                socket.send(b"?").unwrap();
                assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 1);
            }
        });
        let after = counts();
        let [opened, by_engine, batches] = [0, 1, 2].map(|at| after[at] - before[at]);
        println!("{opened} opened, {by_engine} frames by the engine, {batches} batches");
        opened == 2 * ROUND && by_engine == 0 && batches < batches_max
    });
    assert_eq!(router.handle.offload_lost(), Some(0));
}
