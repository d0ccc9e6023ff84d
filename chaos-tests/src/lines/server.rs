//! The server for numbered lines. One thread serves all connections through epoll.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};

use super::link::{Input, Link, due_after, raise_descriptor_limit};
use super::protocol::{FromClient, FromServer, is_name};
use crate::worker::Worker;

/// Maximum concurrent connections, about 3 kB each. This is half the usual descriptor limit.
const CONNECTIONS_MAX: usize = 10_000;
/// Time limit for HELLO. It exceeds any outage plus the client's retransmission backoff.
const HELLO_MAX: Duration = Duration::from_secs(120);
/// A connection is closed if its peer acknowledges nothing for this long. This exceeds any outage
/// under test.
const UNACKNOWLEDGED_MS_MAX: u32 = 120_000;
/// Interval for polling the stop flag.
const STOP_CHECK: Duration = Duration::from_millis(50);
/// Maximum connections accepted per iteration, so that open ones are not starved.
const ACCEPT_MAX: usize = 64;
const LISTENER: u64 = 0;

/// Options for a [`Server`].
#[derive(Clone, Debug)]
pub struct ServerArgs {
    pub listen: SocketAddr,
    /// The server name sent to every client: at most 64 characters of `[A-Za-z0-9._-]`.
    pub name: String,
}

/// An error in starting the server.
#[derive(Debug, thiserror::Error)]
pub enum LinesError {
    #[error("{0:?} cannot be the name of a server: use 1 to 64 of [A-Za-z0-9._-]")]
    Name(String),
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
}

/// A running server. Dropping it closes every connection.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    _worker: Worker,
}

impl Server {
    /// Binds the address and starts serving on a new thread.
    pub fn start(args: ServerArgs) -> Result<Self, LinesError> {
        if !is_name(&args.name) {
            return Err(LinesError::Name(args.name));
        }
        let failed = |source| LinesError::Listen {
            address: args.listen,
            source,
        };
        raise_descriptor_limit();
        let listener = TcpListener::bind(args.listen).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let epoll =
            epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|error| failed(error.into()))?;
        let key = epoll::EventData::new_u64(LISTENER);
        epoll::add(&epoll, &listener, key, epoll::EventFlags::IN)
            .map_err(|error| failed(error.into()))?;
        let mut engine = Engine {
            name: args.name,
            listener,
            epoll,
            connections: BTreeMap::new(),
            due: BTreeSet::new(),
            next_key: LISTENER + 1,
        };
        let worker = Worker::start("lines-server", move |stop| {
            while !stop.load(Ordering::SeqCst) {
                engine.turn();
            }
        });
        Ok(Self {
            address,
            _worker: worker.map_err(failed)?,
        })
    }

    /// Returns the bound address, with the real port if 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

struct Engine {
    name: String,
    listener: TcpListener,
    epoll: OwnedFd,
    connections: BTreeMap<u64, Connection>,
    /// The time at which each connection sends its next line, or times out waiting for HELLO.
    due: BTreeSet<(Instant, u64)>,
    next_key: u64,
}

struct Connection {
    link: Link,
    due: Instant,
    hello: Option<Hello>,
    sent: u64,
    seen: u64,
    /// Whether END was sent. The server then only waits for END to be delivered and for the client
    /// to close.
    ending: bool,
}

struct Hello {
    token: String,
    interval: Duration,
}

/// Signals that a connection has ended.
struct Over;

impl Engine {
    /// Runs one iteration of the event loop.
    fn turn(&mut self) {
        let now = Instant::now();
        let wait = self
            .due
            .first()
            .map_or(STOP_CHECK, |(due, _)| due.saturating_duration_since(now))
            .min(STOP_CHECK);
        let mut events = Vec::with_capacity(1024);
        let timeout = Timespec::try_from(wait).ok();
        if epoll::wait(
            &self.epoll,
            rustix::buffer::spare_capacity(&mut events),
            timeout.as_ref(),
        )
        .is_err()
        {
            // Back off after EINTR or ENOMEM.
            thread::sleep(Duration::from_millis(1));
        }
        let now = Instant::now();
        for event in events {
            match event.data.u64() {
                LISTENER => self.accept(now),
                key => self.with(key, |connection, engine| {
                    connection.read(&engine.name, &engine.epoll, now)
                }),
            }
        }
        while let Some((due, key)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, key));
            self.with(key, |connection, engine| {
                connection.tick(&engine.epoll, now)
            });
        }
    }

    fn accept(&mut self, now: Instant) {
        for _ in 0..ACCEPT_MAX {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // Probably out of descriptors. The listener stays readable, so sleep to avoid a
                // busy loop.
                Err(_) => return thread::sleep(Duration::from_millis(1)),
            };
            if self.connections.len() >= CONNECTIONS_MAX {
                continue;
            }
            let key = self.next_key;
            self.next_key += 1;
            if let Ok(connection) = Connection::new(stream, key, &self.epoll, now) {
                self.due.insert((connection.due, key));
                self.connections.insert(key, connection);
            }
        }
    }

    fn with(&mut self, key: u64, act: impl FnOnce(&mut Connection, &Self) -> Result<(), Over>) {
        // The connection may have ended since the event was queued.
        let Some(mut connection) = self.connections.remove(&key) else {
            return;
        };
        self.due.remove(&(connection.due, key));
        if act(&mut connection, self).is_ok() {
            self.due.insert((connection.due, key));
            self.connections.insert(key, connection);
        }
    }
}

impl Connection {
    fn new(stream: TcpStream, key: u64, epoll: &OwnedFd, now: Instant) -> io::Result<Self> {
        rustix::net::sockopt::set_tcp_user_timeout(&stream, UNACKNOWLEDGED_MS_MAX)?;
        let link = Link::new(stream, key, epoll)?;
        Ok(Self {
            link,
            due: now + HELLO_MAX,
            hello: None,
            sent: 0,
            seen: 0,
            ending: false,
        })
    }

    fn read(&mut self, name: &str, epoll: &OwnedFd, now: Instant) -> Result<(), Over> {
        let input = self.link.fill().map_err(|_| Over)?;
        for line in self.link.lines().map_err(|_| Over)? {
            let line = FromClient::parse(&line).ok_or(Over)?;
            match (line, &self.hello) {
                (FromClient::Hello { token, interval }, None) => {
                    self.hello = Some(Hello { token, interval });
                    self.due = now;
                    self.send_line(&FromServer::Welcome {
                        server: name.to_owned(),
                    });
                }
                (FromClient::Numbered { token, number }, Some(hello))
                    if token == hello.token && !self.ending =>
                {
                    self.seen += 1;
                    self.send_line(&FromServer::Seen { number });
                }
                (FromClient::Bye { token, .. }, Some(hello))
                    if token == hello.token && !self.ending =>
                {
                    self.ending = true;
                    self.send_line(&FromServer::End {
                        sent: self.sent,
                        seen: self.seen,
                    });
                    self.due = now + HELLO_MAX;
                }
                // Protocol error: a second HELLO, a line before HELLO or after BYE, or another
                // connection's line.
                _ => return Err(Over),
            }
        }
        self.link.flush(epoll).map_err(|_| Over)?;
        if input == Input::End {
            Err(Over)
        } else {
            Ok(())
        }
    }

    fn tick(&mut self, epoll: &OwnedFd, now: Instant) -> Result<(), Over> {
        let Some(hello) = self.hello.as_ref().filter(|_| !self.ending) else {
            // Timed out waiting for HELLO, or for the client to close after BYE.
            return Err(Over);
        };
        self.due = due_after(self.due, hello.interval, now);
        if self.link.has_room() {
            let line = FromServer::Numbered {
                token: hello.token.clone(),
                number: self.sent,
            };
            self.sent += 1;
            self.send_line(&line);
        }
        self.link.flush(epoll).map_err(|_| Over)
    }

    fn send_line(&mut self, line: &FromServer) {
        self.link.push(&line.to_string());
    }
}
