//! Measures availability by connecting through the VIP every few milliseconds. Each probe times out
//! quickly, so the end of an outage shows at once and not at the next SYN retransmission.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};

use crate::clock::monotonic_ns;
use crate::lab::LabError;
use crate::worker::Worker;

/// Probe timeout: longer than a healthy cluster holds a SYN, and shorter than the first
/// retransmission.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A greeting that asks for no lines within the life of a probe.
const HELLO: &[u8] = b"HELLO probe 60000\n";

/// Prefix of the server's response.
const WELCOME: &[u8] = b"WELCOME ";

/// The result of a finished probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeResult {
    pub number: u64,
    /// CLOCK_MONOTONIC when the SYN was sent.
    pub begun_ns: u64,
    /// CLOCK_MONOTONIC at the response or the timeout.
    pub ended_ns: u64,
    /// Whether the server's welcome came.
    pub answered: bool,
}

/// A running series of probes. It ends when it is dropped.
pub struct Probes {
    _worker: Worker,
}

impl Probes {
    /// Probes `address` from `namespace` every `interval`, and passes each result to `on_result`.
    pub fn start(
        namespace: &str,
        address: SocketAddr,
        interval: Duration,
        on_result: impl FnMut(ProbeResult) + Send + 'static,
    ) -> Result<Self, LabError> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC);
        let series = Series {
            address,
            interval,
            epoll: epoll.map_err(|error| LabError::io("start the probes")(error.into()))?,
            under_way: BTreeMap::new(),
            on_result,
        };
        let worker = Worker::start_inside(namespace, "probes", move |stop| series.run(stop))?;
        Ok(Self { _worker: worker })
    }
}

struct Series<H> {
    address: SocketAddr,
    interval: Duration,
    epoll: OwnedFd,
    /// By number, hence by age. At most [`PROBE_TIMEOUT`] / interval.
    under_way: BTreeMap<u64, Probe>,
    on_result: H,
}

struct Probe {
    stream: TcpStream,
    begun: Instant,
    begun_ns: u64,
    greeted: bool,
    /// How much of [`WELCOME`] has come.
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
                due = (due + self.interval).max(now);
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
        match open(self.address) {
            Ok(stream) => {
                let key = epoll::EventData::new_u64(number);
                let wanted = epoll::EventFlags::OUT | epoll::EventFlags::IN;
                let probe = Probe {
                    stream,
                    begun: Instant::now(),
                    begun_ns,
                    greeted: false,
                    welcomed: 0,
                };
                // If this fails, the probe times out.
                let _ = epoll::add(&self.epoll, &probe.stream, key, wanted);
                self.under_way.insert(number, probe);
            }
            // No route or no free port is also an outage.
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
        let answered = match probe.advance(&self.epoll, number) {
            Ok(false) => return,
            Ok(true) => true,
            Err(_) => false,
        };
        self.end(number, answered);
    }

    fn give_up(&mut self) {
        while let Some((number, probe)) = self.under_way.first_key_value()
            && probe.begun.elapsed() >= PROBE_TIMEOUT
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
    /// Makes progress without blocking. Returns whether the server's welcome has arrived.
    fn advance(&mut self, epoll: &OwnedFd, number: u64) -> io::Result<bool> {
        if !self.greeted {
            if let Some(error) = self.stream.take_error()? {
                return Err(error);
            }
            match self.stream.write(HELLO) {
                // The first write on a connection always fits.
                Ok(_) => self.greeted = true,
                Err(error) if is_momentary(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
            let key = epoll::EventData::new_u64(number);
            epoll::modify(epoll, &self.stream, key, epoll::EventFlags::IN)?;
        }
        let mut buffer = [0; 64];
        let length = match self.stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => length,
            Err(error) if is_momentary(&error) => return Ok(false),
            Err(error) => return Err(error),
        };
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

fn open(address: SocketAddr) -> io::Result<TcpStream> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    match connect(&socket, &address) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(TcpStream::from(socket)),
        Err(error) => Err(error.into()),
    }
}

fn is_momentary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted | io::ErrorKind::NotConnected
    )
}
