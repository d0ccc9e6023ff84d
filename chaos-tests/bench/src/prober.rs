//! Measures outages: the client pings the VIP every millisecond.
//!
//! The pings go through the client's own stack, so its neighbour table decides which router gets
//! them. All times are in nanoseconds since 1970.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use chaos_tests::clock::realtime_ns;
use chaos_tests::lab::Lab;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

use crate::Result;

pub(crate) const MS: u64 = 1_000_000;

const INTERVAL: Duration = Duration::from_millis(1);

/// A reply that takes longer than this counts as lost.
const REPLY_NS_MAX: u64 = 100 * MS;

/// The prober stops after this many pings, which take more than five minutes.
const PINGS_MAX: usize = 400_000;

/// Pings until it is dropped.
pub(crate) struct Prober(Arc<Mutex<Vec<Ping>>>);

#[derive(Clone, Copy)]
struct Ping {
    sent: u64,
    replied: Option<u64>,
}

/// The time from the first lost ping to the next reply.
#[derive(Clone, Copy)]
pub(crate) struct Outage {
    pub(crate) ns: u64,
    /// False if no reply had come by the end of the measurement.
    pub(crate) ended: bool,
}

impl Prober {
    pub(crate) fn start(lab: &Lab, vip: Ipv4Addr) -> Result<Self> {
        let socket = lab.in_netns("client", || open_socket(vip))??;
        let pings = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::downgrade(&pings);
        thread::spawn(move || {
            let mut due = Instant::now();
            for pings in (0..PINGS_MAX).map_while(|_| shared.upgrade()) {
                // After a delay, continue from now rather than catch up in a burst.
                due = (due + INTERVAL).max(Instant::now());
                ping_until(&socket, &pings, due);
            }
        });
        Ok(Self(pings))
    }

    /// Returns the longest outage between `from` and `to`.
    pub(crate) fn longest_outage(&self, from: u64, to: u64) -> Outage {
        let mut longest = Outage { ns: 0, ended: true };
        let mut since = None;
        // Later pings may still get a reply, so they can extend an outage but not start one.
        let decided = to.saturating_sub(REPLY_NS_MAX);
        for Ping { sent, replied } in self.pings_between(from, to) {
            match replied.filter(|at| at.saturating_sub(sent) <= REPLY_NS_MAX) {
                Some(at) => {
                    let ns = since.take().map_or(0, |since| at.saturating_sub(since));
                    longest.ns = longest.ns.max(ns);
                }
                None if since.is_none() && sent < decided => since = Some(sent),
                None => {}
            }
        }
        match since.map(|since| to.saturating_sub(since)) {
            Some(ns) if ns > longest.ns => Outage { ns, ended: false },
            _ => longest,
        }
    }

    /// Returns whether every ping of the last 200 ms got a reply, allowing 20 ms for the latest.
    pub(crate) fn is_steady(&self) -> bool {
        let to = realtime_ns() - 20 * MS;
        let pings = self.pings_between(to - 200 * MS, to);
        !pings.is_empty() && pings.iter().all(|ping| ping.replied.is_some())
    }

    fn pings_between(&self, from: u64, to: u64) -> Vec<Ping> {
        let pings = self.0.lock().unwrap();
        let [first, end] = [from, to].map(|at| pings.partition_point(|ping| ping.sent < at));
        pings[first..end].to_vec()
    }
}

fn open_socket(vip: Ipv4Addr) -> io::Result<UdpSocket> {
    fs::write("/proc/sys/net/ipv4/ping_group_range", "0 0")?;
    let (flags, icmp) = (
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(ipproto::ICMP),
    );
    let socket = UdpSocket::from(socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        flags,
        icmp,
    )?);
    socket.connect((vip, 0))?;
    Ok(socket)
}

/// Sends one ping, then records replies until `due`.
fn ping_until(socket: &UdpSocket, pings: &Mutex<Vec<Ping>>, due: Instant) {
    // An echo request (RFC 792). The kernel fills in the identifier and the checksum.
    let mut message = [8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    message[8..].copy_from_slice(&pings.lock().unwrap().len().to_be_bytes());
    pings.lock().unwrap().push(Ping {
        sent: realtime_ns(),
        replied: None,
    });
    // A ping that cannot be sent counts as lost.
    let _ = socket.send(&message);
    loop {
        let timeout = Timespec::try_from(due.saturating_duration_since(Instant::now())).ok();
        if !matches!(
            poll(&mut [PollFd::new(socket, PollFlags::IN)], timeout.as_ref()),
            Ok(1..)
        ) {
            return;
        }
        if socket.recv(&mut message).is_ok() {
            let number = usize::from_be_bytes(*message.last_chunk().unwrap());
            // In a split brain, two routers may reply to one ping.
            pings.lock().unwrap()[number]
                .replied
                .get_or_insert(realtime_ns());
        }
    }
}
