//! Checks of a connection's life cycle: its first packets, a long idle time, and refusal.

use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread::sleep;
use std::time::Instant;

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::services::{get, towards};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGsoSegment;

use super::checks::{targets, without_a_pause};
use super::configuration::{CONNECTION_TIMEOUT, Ports};
use crate::fixture::TestCluster;

/// A port that no scenario serves.
const CLOSED: u16 = 9;
/// The number and size of the datagrams in a first flight, as sent by a QUIC client (RFC 9000
/// section 14.1).
const FLIGHT: usize = 3;
const DATAGRAM_BYTES: u16 = 1200;

/// Checks that all datagrams sent before the first reply arrive, even as one GSO frame.
pub(super) fn first_flight(cluster: &TestCluster) {
    for target in targets(cluster, Ports::ECHO) {
        without_a_pause(cluster, || cluster.inside("client", || fly(target)));
    }
}

fn fly(target: SocketAddr) -> io::Result<()> {
    let client = towards(target)?;
    setsockopt(&client, UdpGsoSegment, &i32::from(DATAGRAM_BYTES))?;
    client.set_read_timeout(Some(OPEN_MAX))?;
    client.send(&vec![b'.'; FLIGHT * usize::from(DATAGRAM_BYTES)])?;
    for _ in 0..FLIGHT {
        client.recv(&mut [0; 2000])?;
    }
    Ok(())
}

/// Opens connections, and returns a check that they have outlived their idle timeout.
pub(super) fn fall_silent(cluster: &TestCluster) -> impl FnOnce() {
    let open = |to: SocketAddr| cluster.connect(to.ip(), to.port(), OPEN_MAX).unwrap();
    let streams = Vec::from_iter(targets(cluster, Ports::HTTP).map(open));
    let since = Instant::now();
    move || {
        sleep((CONNECTION_TIMEOUT * 3).saturating_sub(since.elapsed()));
        for stream in streams {
            get(&stream, "/name").unwrap();
        }
    }
}

/// Checks that a connection to a closed port is refused at once.
pub(super) fn refusal(cluster: &TestCluster) {
    for target in targets(cluster, CLOSED) {
        let connect = || TcpStream::connect_timeout(&target, OPEN_MAX).map(drop);
        let ask = || {
            let client: UdpSocket = towards(target)?;
            client.set_read_timeout(Some(OPEN_MAX))?;
            client.send(b"?")?;
            client.recv(&mut [0; 1]).map(drop)
        };
        let refused = |reply: io::Result<()>| match reply {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            other => Err(format!("at {target}: {other:?} is no refusal")),
        };
        refused(cluster.inside("client", connect)).unwrap();
        without_a_pause(cluster, || refused(cluster.inside("client", ask)));
    }
}
