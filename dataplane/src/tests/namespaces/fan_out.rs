//! Two threads send what one would: every packet once, each connection in order.

use std::net::UdpSocket;
use std::time::Duration;

use crate::{Count, OffloadMode, PortKind, boottime};
use conf::{ForwardingMethod, Protocol};
use model::ids::Epoch;

use super::lab::{Lab, PORT, Router, VIP, block_on, table};

const CLIENTS: usize = 32;

#[test]
fn two_threads_keep_the_order_of_each_connection() {
    let Some(lab) = Lab::new("two_threads_keep_the_order_of_each_connection") else {
        return;
    };
    let method = ForwardingMethod::Direct;
    let router = lab.on("atm", move || {
        Router::start_threads(PortKind::Ring, method, OffloadMode::Off, 2)
    });
    let mut table = table(method);
    table.services[0].protocol = Protocol::Udp;
    block_on(router.handle.install(table)).unwrap();
    assert!(
        router
            .lease
            .grant(Epoch(1), boottime() + Duration::from_secs(600))
    );
    let server = lab.on("server", || UdpSocket::bind((VIP, PORT)).unwrap());
    server
        .set_read_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let bind = |client| UdpSocket::bind(format!("0.0.0.0:{}", 4000 + client)).unwrap();
    let clients: [_; CLIENTS] = lab.on("client", move || std::array::from_fn(bind));
    let mut last = [0; CLIENTS];
    let mut arrived = 0;
    for round in 0..50 {
        let clients = clients.each_ref().map(|client| client.try_clone().unwrap());
        // The engine waits meanwhile, so all of them come in one batch.
        let burst = router.handle.read(move |_, _| {
            for (client, socket) in (0..).zip(&clients) {
                for number in [2 * round + 1, 2 * round + 2] {
                    socket.send_to(&[client, number], (VIP, PORT)).unwrap();
                }
            }
        });
        block_on(burst).unwrap();
        let mut datagram = [0; 2];
        while last != [2 * round + 2; CLIENTS] && server.recv(&mut datagram).is_ok() {
            let before = std::mem::replace(&mut last[usize::from(datagram[0])], datagram[1]);
            assert!(before < datagram[1], "{datagram:?} after {before}");
            arrived += 1;
        }
    }
    // The first round may come before the server's address is known.
    assert!(
        arrived >= 49 * 2 * CLIENTS,
        "{arrived}: {}",
        router.account()
    );
    assert!(router.handle.stats().count(Count::FannedOut) > 0);
    block_on(router.handle.shutdown());
}
