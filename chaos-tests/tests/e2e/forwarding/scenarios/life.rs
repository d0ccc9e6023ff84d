//! Checks of a connection's life cycle: its first packets, a long idle time, and refusal.

use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread::sleep;
use std::time::Instant;

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::services::{get, towards};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGsoSegment;

use super::checks::{Check, inside, open, text, without_a_pause};
use super::configuration::{CONNECTION_TIMEOUT, Ports};
use super::rig::Rig;

/// Opens the connections that `silence` tests later. This step runs first, so that the connections
/// stay idle during the other checks.
pub(crate) const FALL_SILENT: (&str, Check) =
    ("connections to be silent", |rig| rig.silent().map(|_| None));

pub(crate) const LIFE: [(&str, Check); 3] = [
    ("a first flight in one frame", first_flight),
    ("a port without a service", refusal),
    ("silence", silence),
];

/// A port that no scenario serves.
const CLOSED: u16 = 9;
/// The number and size of the datagrams in a first flight, as sent by a QUIC client (RFC 9000
/// section 14.1).
const FLIGHT: usize = 3;
const DATAGRAM_BYTES: u16 = 1200;

/// Checks that all datagrams sent before the first reply arrive, even as one GSO frame.
fn first_flight(rig: &Rig) -> Result<Option<String>, String> {
    for target in rig.targets_at(Ports::ECHO) {
        without_a_pause(rig, || {
            inside(rig, || fly(target))?.map_err(|error| format!("at {target}: {error}"))
        })?;
    }
    Ok(None)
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

/// Connections that stay idle while other checks run.
pub(super) struct Silent {
    streams: Vec<TcpStream>,
    since: Instant,
}

impl Silent {
    pub(super) fn begin(rig: &Rig) -> Result<Self, String> {
        let targets = rig.targets().into_iter();
        let streams = targets.map(|target| open(rig, target, Ports::HTTP));
        Ok(Self {
            streams: streams.collect::<Result<_, _>>()?,
            since: Instant::now(),
        })
    }
}

/// Checks that a connection outlives its idle timeout while the table has spare capacity.
fn silence(rig: &Rig) -> Result<Option<String>, String> {
    let silent = rig.silent()?;
    sleep((CONNECTION_TIMEOUT * 3).saturating_sub(silent.since.elapsed()));
    for stream in &silent.streams {
        get(stream, "/name").map_err(text)?;
    }
    Ok(None)
}

/// Checks that a connection to a closed port is refused at once.
fn refusal(rig: &Rig) -> Result<Option<String>, String> {
    for target in rig.targets_at(CLOSED) {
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
        refused(inside(rig, connect)?)?;
        without_a_pause(rig, || refused(inside(rig, ask)?))?;
    }
    Ok(None)
}
