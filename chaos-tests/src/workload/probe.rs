//! Measures availability by sending a request to a service every few milliseconds, each from a new
//! socket. Probes time out quickly, so the end of an outage is detected without waiting for a
//! retransmission.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, ipproto, socket_with};
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::clock::monotonic_ns;
use crate::history::{Kind, Op, Probe as Sample, Recorder};
use crate::lab::{LabError, in_namespace};
use crate::worker::Worker;

/// The probe timeout. It exceeds the time that a healthy cluster holds a SYN, but expires before
/// the first retransmission.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The ping timeout. It is short because pings are not held for a log commit.
pub const PING_TIMEOUT: Duration = Duration::from_millis(100);

/// The probe's greeting. It requests an interval between lines that exceeds the probe's lifetime.
const HELLO: &[u8] = b"HELLO probe 60000\n";

/// Prefix of the server's response.
const WELCOME: &[u8] = b"WELCOME ";

/// The protocol of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Connects to a [`lines`](crate::lines) server, and waits for its welcome.
    Tcp,
    /// Sends a datagram, and accepts any reply.
    Udp,
    /// Sends an ICMP echo request. The port is ignored.
    Ping,
}

/// The target and timing of a series of probes.
#[derive(Clone, Copy, Debug)]
pub struct ProbeOptions {
    pub address: SocketAddr,
    pub transport: Transport,
    pub interval: Duration,
    /// The time after which an unanswered probe fails.
    pub timeout: Duration,
}

/// The result of a finished probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    pub number: u64,
    /// CLOCK_MONOTONIC when the SYN was sent.
    pub begun_ns: u64,
    /// CLOCK_MONOTONIC at the response or the timeout.
    pub ended_ns: u64,
    pub answered: bool,
}

impl ProbeResult {
    /// Records the probe in the series `name`.
    pub(crate) fn record(&self, name: &str, process: u64, recorder: &Recorder) {
        let sample = Sample {
            probe: name.to_owned(),
            latency_ns: self.ended_ns.saturating_sub(self.begun_ns),
        };
        let kind = if self.answered { Kind::Ok } else { Kind::Fail };
        recorder.record(self.ended_ns, process, kind, Op::Probe(sample));
    }
}

/// A running series of probes, which stops when dropped.
pub struct Probes {
    _worker: Worker,
}

impl Probes {
    /// Sends probes from `namespace`, and passes each result to `on_result`.
    pub fn start(
        namespace: &str,
        options: ProbeOptions,
        on_result: impl FnMut(ProbeResult) + Send + 'static,
    ) -> Result<Self, LabError> {
        if options.transport == Transport::Ping {
            let allow = || fs::write("/proc/sys/net/ipv4/ping_group_range", "0 0");
            in_namespace(namespace, allow)?.map_err(LabError::io("allow ping sockets"))?;
        }
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC);
        let series = Series {
            options,
            epoll: epoll.map_err(|error| LabError::io("start the probes")(error.into()))?,
            under_way: BTreeMap::new(),
            on_result,
        };
        let worker = Worker::start_inside(namespace, "probes", move |stop| series.run(stop))?;
        Ok(Self { _worker: worker })
    }
}

struct Series<H> {
    options: ProbeOptions,
    epoll: OwnedFd,
    /// The probes in flight by number, oldest first. At most timeout / interval entries.
    under_way: BTreeMap<u64, Probe>,
    on_result: H,
}

struct Probe {
    socket: OwnedFd,
    begun: Instant,
    begun_ns: u64,
    greeted: bool,
    /// The number of bytes of [`WELCOME`] received so far.
    welcomed: usize,
}

impl<H: FnMut(ProbeResult)> Series<H> {
    fn run(mut self, stop: &AtomicBool) {
        let mut due = Instant::now();
        let mut number = 0;
        let mut events = Vec::with_capacity(64);
        while !stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            if now >= due {
                self.begin(number);
                number += 1;
                // Skip missed probes. Catching up would only measure this process's load.
                due = (due + self.options.interval).max(now);
            }
            let wait = due.saturating_duration_since(Instant::now());
            let timeout = Timespec::try_from(wait).ok();
            events.clear();
            let room = rustix::buffer::spare_capacity(&mut events);
            // Treat EINTR as a timeout.
            let _ = epoll::wait(&self.epoll, room, timeout.as_ref());
            for event in &events {
                self.advance(event.data.u64());
            }
            self.give_up();
        }
    }

    fn begin(&mut self, number: u64) {
        let begun_ns = monotonic_ns();
        match open(&self.options) {
            Ok(socket) => {
                let key = epoll::EventData::new_u64(number);
                let wanted = epoll::EventFlags::OUT | epoll::EventFlags::IN;
                let probe = Probe {
                    socket,
                    begun: Instant::now(),
                    begun_ns,
                    greeted: false,
                    welcomed: 0,
                };
                // If this fails, the probe times out.
                let _ = epoll::add(&self.epoll, &probe.socket, key, wanted);
                self.under_way.insert(number, probe);
            }
            // A missing route or port exhaustion also counts as an outage.
            Err(_) => (self.on_result)(ProbeResult {
                number,
                begun_ns,
                ended_ns: monotonic_ns(),
                answered: false,
            }),
        }
    }

    fn advance(&mut self, number: u64) {
        let Some(probe) = self.under_way.get_mut(&number) else {
            return;
        };
        let answered = match probe.advance(&self.epoll, number, &self.options) {
            Ok(false) => return,
            Ok(true) => true,
            Err(error) if is_momentary(&error) => return,
            Err(_) => false,
        };
        self.end(number, answered);
    }

    fn give_up(&mut self) {
        while let Some((number, probe)) = self.under_way.first_key_value()
            && probe.begun.elapsed() >= self.options.timeout
        {
            let number = *number;
            self.end(number, false);
        }
    }

    fn end(&mut self, number: u64, answered: bool) {
        if let Some(probe) = self.under_way.remove(&number) {
            (self.on_result)(ProbeResult {
                number,
                begun_ns: probe.begun_ns,
                ended_ns: monotonic_ns(),
                answered,
            });
        }
    }
}

impl Probe {
    /// Makes progress without blocking. Returns whether the answer has arrived.
    fn advance(
        &mut self,
        epoll: &OwnedFd,
        number: u64,
        options: &ProbeOptions,
    ) -> io::Result<bool> {
        if !self.greeted {
            // The first write always fits in the socket's send buffer. It fails if the connection
            // was refused.
            send(&self.socket, request(options), SendFlags::NOSIGNAL)?;
            self.greeted = true;
            let key = epoll::EventData::new_u64(number);
            epoll::modify(epoll, &self.socket, key, epoll::EventFlags::IN)?;
        }
        let mut buffer = [0; 64];
        let (length, _) = recv(&self.socket, &mut buffer, RecvFlags::empty())?;
        if options.transport != Transport::Tcp {
            return Ok(true);
        }
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for byte in buffer.iter().take(length) {
            match WELCOME.get(self.welcomed) {
                Some(expected) if expected == byte => self.welcomed += 1,
                Some(_) => return Err(io::ErrorKind::InvalidData.into()),
                None => break,
            }
        }
        Ok(self.welcomed == WELCOME.len())
    }
}

const fn request(options: &ProbeOptions) -> &'static [u8] {
    // The kernel fills in the identifier and the checksum of an echo request (RFC 792, RFC 4443).
    match (options.transport, options.address) {
        (Transport::Tcp | Transport::Udp, _) => HELLO,
        (Transport::Ping, SocketAddr::V4(_)) => &[8, 0, 0, 0, 0, 0, 0, 0],
        (Transport::Ping, SocketAddr::V6(_)) => &[128, 0, 0, 0, 0, 0, 0, 0],
    }
}

fn open(options: &ProbeOptions) -> io::Result<OwnedFd> {
    let (family, icmp) = match options.address {
        SocketAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
        SocketAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let (kind, protocol) = match options.transport {
        Transport::Tcp => (SocketType::STREAM, None),
        Transport::Udp => (SocketType::DGRAM, None),
        Transport::Ping => (SocketType::DGRAM, Some(icmp)),
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, kind, flags, protocol)?;
    match connect(&socket, &options.address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}

fn is_momentary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted | io::ErrorKind::NotConnected
    )
}
