//! Measures queries like those of DNS: one datagram from a new port, and one reply.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;

use super::connections::add_rates;
use crate::report::Samples;
use crate::rig::{
    BRIDGE, DIRECT, NAT, NFTABLES, Rig, Route, Setup, Traffic, new_client, run_script,
};

pub(super) const QUERY_RATE: &str = "Queries a second";

const PORT: u16 = 53;
const QUERY: [u8; 40] = [0; 40];

pub(super) fn measure(samples: &mut Samples) {
    let rig = Rig::start(Setup::DEFAULT);
    // With the default of 30 s, nftables would fill its table and have to evict.
    let timeout = "sysctl -q net.netfilter.nf_conntrack_udp_timeout=1";
    run_script(rig.lab(), "peer", timeout);
    let routes = [NFTABLES, DIRECT, NAT, BRIDGE];
    let _servers = routes.map(|route| serve(&rig, route));
    let routes = routes.map(|route| (&rig, route.with(Traffic::Queries)));
    // The first pass fills ATM's share of finished exchanges, as a long run would.
    add_rates(&mut Samples::default(), "Warm-up", routes);
    add_rates(samples, QUERY_RATE, routes);
    rig.assert_no_failover();
}

/// Sends one query, and returns the time until its reply. The calling thread must be in the
/// client's namespace.
pub(super) fn ask(server: Ipv4Addr) -> io::Result<Duration> {
    let socket = UdpSocket::bind(new_client())?;
    socket.set_read_timeout(Some(OPEN_MAX))?;
    // A connected socket takes no reply from another address.
    socket.connect((server, PORT))?;
    let begun = Instant::now();
    socket.send(&QUERY)?;
    socket.recv(&mut [0; QUERY.len()])?;
    Ok(begun.elapsed())
}

/// Echoes the queries of `route` on each CPU, until the result is dropped.
fn serve(rig: &Rig, route: Route) -> Arc<UdpSocket> {
    let host = rig.lab().host(route.server).unwrap();
    let address = match route.server == DIRECT.server {
        true => route.address,
        false => host.address(),
    };
    let socket = host.in_netns(|| UdpSocket::bind((address, PORT)));
    let socket = Arc::new(socket.unwrap().unwrap());
    socket.set_read_timeout(Some(OPEN_MAX)).unwrap();
    for _ in 0..thread::available_parallelism().unwrap().get() {
        let (own, owner) = (socket.try_clone().unwrap(), Arc::downgrade(&socket));
        thread::spawn(move || {
            let mut query = QUERY;
            while owner.strong_count() > 0 {
                if let Ok((_, client)) = own.recv_from(&mut query) {
                    own.send_to(&query, client).unwrap();
                }
            }
        });
    }
    socket
}
