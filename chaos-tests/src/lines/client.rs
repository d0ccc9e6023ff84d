//! The client for numbered lines. One thread checks many connections through epoll.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};

use super::link::raise_descriptor_limit;
use super::protocol::is_name;
use super::report::Report;
use super::run::Run;
use crate::worker::lock;

/// Maximum number of connections per client. The server has the same limit.
const CONNECTIONS_MAX: usize = 10_000;

/// Options for a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// Connections to open, at most 10,000.
    pub count: usize,
    /// Interval between a connection's lines in each direction, 1 ms to 1 min.
    pub interval: Duration,
    /// The server's interval, if it differs from [`Self::interval`].
    pub server_interval: Option<Duration>,
    /// Longest silence before a connection is considered stalled.
    pub stall_max: Duration,
    /// Prefix of each connection's name, before its number. At most 40 characters of
    /// `[A-Za-z0-9._-]`.
    pub prefix: String,
}

impl Options {
    /// Returns options for `count` connections that send one line per `interval` in each direction.
    /// A connection counts as stalled after 3 s of silence.
    pub fn new(count: usize, interval: Duration) -> Self {
        let stall_max = Duration::from_secs(3);
        Self {
            count,
            interval,
            server_interval: None,
            stall_max,
            prefix: "c".to_owned(),
        }
    }
}

/// A connector that opens plain TCP connections to `address`, waiting at most `timeout` for each.
pub fn tcp_connector(
    address: SocketAddr,
    timeout: Duration,
) -> impl Fn() -> io::Result<TcpStream> + Send + Sync {
    move || TcpStream::connect_timeout(&address, timeout)
}

/// Connections that send and check numbered lines in the background. They close immediately on
/// drop.
pub struct Client {
    on_end: Option<Box<dyn FnOnce(Report) + Send + Sync>>,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    run: Mutex<Run>,
    /// Notified when a connection opens or fails, and when the loop ends.
    changed: Condvar,
}

impl Client {
    /// Opens the connections one by one in the background, and sends lines on each as soon as it is
    /// open. Returns immediately; see [`Client::wait_open`].
    ///
    /// `connector` always runs on the same dedicated thread, so it may enter another network
    /// namespace.
    pub fn open<C>(options: Options, connector: C) -> io::Result<Self>
    where
        C: Fn() -> io::Result<TcpStream> + Send + 'static,
    {
        if options.count > CONNECTIONS_MAX
            || options.prefix.len() > 40
            || !is_name(&format!("{}0", options.prefix))
        {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "too many connections, or a bad prefix",
            ));
        }
        raise_descriptor_limit();
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let count = options.count;
        let shared = Arc::new(Shared {
            run: Mutex::new(Run::new(options)),
            changed: Condvar::new(),
        });
        // The channel is bounded, so the connecting thread blocks if the event loop falls behind.
        let (opened, to_take) = sync_channel(16);
        let mut client = Self {
            shared: Arc::clone(&shared),
            threads: Vec::new(),
            on_end: None,
        };
        let opener = move || {
            for number in 0..count {
                if opened.send((number, connector())).is_err() {
                    return;
                }
            }
        };
        client.threads.push(
            thread::Builder::new()
                .name("lines-opener".to_owned())
                .spawn(opener)?,
        );
        let worker = move || work(&shared, &epoll, to_take);
        client.threads.push(
            thread::Builder::new()
                .name("lines-client".to_owned())
                .spawn(worker)?,
        );
        Ok(client)
    }

    /// Waits up to `deadline` until every connection has received the server's greeting or failed.
    /// Returns whether all received it.
    pub fn wait_open(&self, deadline: Duration) -> bool {
        let by = Instant::now() + deadline;
        let mut run = lock(&self.shared.run);
        loop {
            let (welcomed, failed) = run.openings();
            if welcomed + failed >= run.options.count || run.over {
                return welcomed == run.options.count;
            }
            let left = by.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            run = self
                .shared
                .changed
                .wait_timeout(run, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Passes the last report to `receiver` when this client is finished or dropped.
    pub(crate) fn report_to(&mut self, receiver: impl FnOnce(Report) + Send + Sync + 'static) {
        self.on_end = Some(Box::new(receiver));
    }

    /// Returns the report so far.
    pub fn snapshot(&self) -> Report {
        lock(&self.shared.run).report(Instant::now())
    }

    /// Returns the longest time that any connection went without an acknowledgement since the last
    /// call, including a gap that is still open.
    ///
    /// A server's own lines may keep arriving while its client is cut off, but an acknowledgement
    /// proves that both directions work.
    pub fn take_longest_ack_gap(&self) -> Duration {
        let mut run = lock(&self.shared.run);
        let gaps = run.connections.values_mut().map(|connection| {
            let open = connection.last_ack.map(|at| at.elapsed());
            std::mem::take(&mut connection.longest_ack_gap).max(open.unwrap_or_default())
        });
        gaps.max().unwrap_or_default()
    }

    /// Stops sending, waits up to `deadline` for each server's totals, closes gracefully, and
    /// returns the report.
    pub fn finish(mut self, deadline: Duration) -> Report {
        lock(&self.shared.run).finish_by = Some(Instant::now() + deadline);
        // Do not join the connecting thread, which may be blocked. It exits once the event loop has
        // ended.
        if let Some(worker) = self.threads.pop() {
            let _ = worker.join();
        }
        let run = lock(&self.shared.run);
        run.report(run.ended_at.unwrap_or_else(Instant::now))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(receiver) = self.on_end.take() {
            receiver(self.snapshot());
        }
        let mut run = lock(&self.shared.run);
        let now = Instant::now();
        run.finish_by = Some(run.finish_by.map_or(now, |by| by.min(now)));
    }
}

fn work(shared: &Shared, epoll: &OwnedFd, opened: Receiver<(usize, io::Result<TcpStream>)>) {
    let mut events = Vec::with_capacity(1024);
    loop {
        let wait = lock(&shared.run).wait(Instant::now());
        events.clear();
        let timeout = Timespec::try_from(wait).ok();
        if epoll::wait(
            epoll,
            rustix::buffer::spare_capacity(&mut events),
            timeout.as_ref(),
        )
        .is_err()
        {
            // Back off after EINTR or ENOMEM.
            thread::sleep(Duration::from_millis(1));
        }
        let mut run = lock(&shared.run);
        let now = Instant::now();
        let mut news = false;
        while let Ok((number, outcome)) = opened.try_recv() {
            run.take(number, outcome, epoll, now);
            news = true;
        }
        for event in &events {
            news |= run.read(event.data.u64(), epoll, now);
        }
        run.tick(epoll, now);
        if run.is_over(now) {
            run.over = true;
            run.ended_at = Some(now);
            // Close the remaining connections.
            run.connections
                .values_mut()
                .for_each(|connection| connection.link = None);
            shared.changed.notify_all();
            return;
        }
        if news {
            shared.changed.notify_all();
        }
    }
}
