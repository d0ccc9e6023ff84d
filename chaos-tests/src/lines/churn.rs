//! A steady stream of short connections, which shows what new clients experience.
//!
//! Each one connects, sends HELLO, exchanges a few numbered lines and sends BYE.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::protocol::{FromClient, FromServer, LINE_BYTES_MAX};
use crate::worker::lock;

/// Maximum number of concurrent connections. Each needs a thread.
const IN_FLIGHT_MAX: usize = 256;
/// The maximum connection rate. Above it, the results mostly reflect the generator's own overhead.
const RATE_MAX: u32 = 5_000;
/// A connection is skipped if it would start this late, because its result would only reflect this
/// process's load.
const LATE_MAX: Duration = Duration::from_millis(500);
/// Maximum number of latencies kept for the percentiles, 4 bytes each.
const LATENCIES_MAX: usize = 1_000_000;
/// Interval for polling the stop flag.
const STOP_CHECK: Duration = Duration::from_millis(50);
/// Interval between the server's lines. The server keeps sending even if the client falls behind. A
/// shorter interval would overload a busy machine when a failover stalls all connections.
const INTERVAL: Duration = Duration::from_millis(20);

/// Options for a [`Churn`].
#[derive(Clone, Debug)]
pub struct ChurnOptions {
    /// Connections per second, 1 to 5000.
    pub rate: u32,
    /// Maximum concurrent connections, 1 to 256. Excess connections are skipped and counted.
    pub in_flight: usize,
    /// Lines in each direction per connection.
    pub lines: u64,
    /// Time limit for each connection once it is open. The connector limits the connect time.
    pub talk_max: Duration,
}

impl ChurnOptions {
    /// Returns options for `rate` connections per second, with 3 lines each way, at most 64 at a
    /// time, and a 5 s limit each.
    pub fn new(rate: u32) -> Self {
        Self {
            rate,
            in_flight: 64,
            lines: 3,
            talk_max: Duration::from_secs(5),
        }
    }
}

/// The results of a stream of short connections.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ChurnReport {
    /// Connection attempts.
    pub opens: u64,
    /// Attempts that received a SYN-ACK.
    pub opened: u64,
    /// Attempts that were reset.
    pub refused: u64,
    /// Attempts that timed out or had no route.
    pub unanswered: u64,
    /// Attempts skipped because too many were in flight.
    pub skipped: u64,
    /// Opened connections whose lines all arrived exactly once and in order.
    pub talks_ok: u64,
    /// Opened connections that were reset, closed early, or delivered an unexpected line.
    pub talks_broken: u64,
    /// Opened connections that were not done in time.
    pub talks_unanswered: u64,
    /// Median time to connect, in microseconds.
    pub open_us_median: u32,
}

/// A running generator of short connections, which stops when dropped.
#[derive(Debug)]
pub struct Churn {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
}

impl Churn {
    /// Starts to open connections by calling `connector` from several threads.
    pub fn start<C>(options: ChurnOptions, connector: C) -> io::Result<Self>
    where
        C: Fn() -> io::Result<TcpStream> + Send + Sync + 'static,
    {
        let fits = (1..=RATE_MAX).contains(&options.rate)
            && (1..=IN_FLIGHT_MAX).contains(&options.in_flight);
        if !fits {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "rate or in_flight out of bounds",
            ));
        }
        let in_flight = options.in_flight;
        let shared = Arc::new(Shared {
            options,
            connector: Box::new(connector),
            begun: Instant::now(),
            next: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            seen: Mutex::default(),
        });
        let mut churn = Self {
            shared,
            workers: Vec::new(),
        };
        for number in 0..in_flight {
            let shared = Arc::clone(&churn.shared);
            let worker = thread::Builder::new().name(format!("churn-{number}"));
            churn.workers.push(worker.spawn(move || shared.work())?);
        }
        Ok(churn)
    }

    /// Returns the counts so far.
    pub fn snapshot(&self) -> ChurnReport {
        lock(&self.shared.seen).report()
    }

    /// Stops connecting, waits for the open connections, and returns the counts.
    pub fn finish(mut self) -> ChurnReport {
        self.stop();
        lock(&self.shared.seen).report()
    }

    fn stop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        for worker in self.workers.drain(..) {
            let _ = worker.join();
        }
    }
}

impl Drop for Churn {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Shared {
    options: ChurnOptions,
    connector: Box<dyn Fn() -> io::Result<TcpStream> + Send + Sync>,
    begun: Instant,
    next: AtomicU64,
    stopping: AtomicBool,
    seen: Mutex<Seen>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shared {{ next: {:?} }}", self.next)
    }
}

#[derive(Default)]
struct Seen {
    report: ChurnReport,
    latencies: Vec<u32>,
}

/// The reason why an exchange of lines failed.
enum Fault {
    /// The connection broke or delivered a wrong line.
    Broken,
    /// The exchange timed out.
    Unanswered,
}

impl Shared {
    fn work(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            let id = self.next.fetch_add(1, Ordering::SeqCst);
            let due = self.begun
                + Duration::from_secs(1).mul_f64(id as f64 / f64::from(self.options.rate));
            if due.elapsed() > LATE_MAX {
                lock(&self.seen).report.skipped += 1;
                continue;
            }
            while !self.stopping.load(Ordering::SeqCst) && due > Instant::now() {
                thread::sleep(
                    due.saturating_duration_since(Instant::now())
                        .min(STOP_CHECK),
                );
            }
            if !self.stopping.load(Ordering::SeqCst) {
                self.one(id);
            }
        }
    }

    fn one(&self, id: u64) {
        lock(&self.seen).report.opens += 1;
        let begun = Instant::now();
        let outcome = (self.connector)();
        let latency_us = u32::try_from(begun.elapsed().as_micros()).unwrap_or(u32::MAX);
        let stream = match outcome {
            Ok(stream) => stream,
            Err(error) => {
                // A reset is a definite failure. After any other error, the connection may still
                // exist on the other side.
                let refused = matches!(
                    error.kind(),
                    io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset
                );
                let report = &mut lock(&self.seen).report;
                report.refused += u64::from(refused);
                report.unanswered += u64::from(!refused);
                return;
            }
        };
        {
            let mut seen = lock(&self.seen);
            seen.report.opened += 1;
            if seen.latencies.len() < LATENCIES_MAX {
                seen.latencies.push(latency_us);
            }
        }
        let outcome = self.talk(&stream, &format!("churn{id}"));
        let report = &mut lock(&self.seen).report;
        match outcome {
            Ok(()) => report.talks_ok += 1,
            Err(Fault::Broken) => report.talks_broken += 1,
            Err(Fault::Unanswered) => report.talks_unanswered += 1,
        }
    }

    /// Exchanges the lines.
    fn talk(&self, stream: &TcpStream, token: &str) -> Result<(), Fault> {
        let by = Instant::now() + self.options.talk_max;
        let owned = || token.to_owned();
        // Each line is a measurement, so disable Nagle's algorithm.
        stream.set_nodelay(true)?;
        let (mut to, mut from) = (stream, BufReader::new(stream));
        let mut opening = FromClient::Hello {
            token: owned(),
            interval: INTERVAL,
        }
        .to_string();
        for number in 0..self.options.lines {
            opening.push_str(
                &FromClient::Numbered {
                    token: owned(),
                    number,
                }
                .to_string(),
            );
        }
        to.write_all(opening.as_bytes())?;
        let (mut welcomed, mut lines, mut seen, mut said_bye) = (false, 0, 0, false);
        loop {
            let text = line(&mut from, by)?;
            match FromServer::parse(&text) {
                Some(FromServer::Welcome { .. }) if !welcomed => welcomed = true,
                Some(FromServer::Numbered {
                    token: whose,
                    number,
                }) if whose == token && number == lines => lines += 1,
                Some(FromServer::Seen { number }) if number == seen => seen += 1,
                Some(FromServer::End { sent, .. })
                    if welcomed && said_bye && sent == lines && seen == self.options.lines =>
                {
                    return Ok(());
                }
                _ => return Err(Fault::Broken),
            }
            if !said_bye && lines >= self.options.lines {
                said_bye = true;
                let bye = FromClient::Bye {
                    token: owned(),
                    count: self.options.lines,
                };
                to.write_all(bye.to_string().as_bytes())?;
            }
        }
    }
}

/// Reads the next line, without its newline, before the deadline `by`.
fn line(from: &mut BufReader<&TcpStream>, by: Instant) -> Result<String, Fault> {
    let left = by.checked_duration_since(Instant::now());
    let left = left
        .filter(|left| !left.is_zero())
        .ok_or(Fault::Unanswered)?;
    from.get_ref().set_read_timeout(Some(left))?;
    let mut line = String::new();
    match from.take(LINE_BYTES_MAX as u64).read_line(&mut line) {
        Ok(0) => Err(Fault::Broken),
        Ok(_) => Ok(line.trim_end().to_owned()),
        // Depending on the system, a socket timeout is reported as `WouldBlock` or `TimedOut`.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
            ) =>
        {
            Err(Fault::Unanswered)
        }
        Err(error) => Err(error.into()),
    }
}

impl From<io::Error> for Fault {
    fn from(_: io::Error) -> Self {
        Self::Broken
    }
}

impl Seen {
    fn report(&self) -> ChurnReport {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        ChurnReport {
            open_us_median: sorted.get(sorted.len() / 2).copied().unwrap_or(0),
            ..self.report.clone()
        }
    }
}
