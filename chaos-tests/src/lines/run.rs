//! The state of all connections of one client.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::client::Options;
use super::connection::Connection;
use super::link::Link;
use super::protocol::{FromClient, interval_in_bounds};
use super::report::{Report, Silence};
use super::sequence::Sequence;
use crate::clock::realtime_ns;

/// Longest wait before the loop checks for new connections or a request to finish.
const TURN_MAX: Duration = Duration::from_millis(5);
/// Maximum number of connect errors kept.
const OPEN_FAILURES_MAX: usize = 10;

#[derive(Debug)]
pub(super) struct Run {
    pub(super) options: Options,
    pub(super) connections: BTreeMap<u64, Connection>,
    pub(super) due: BTreeSet<(Instant, u64)>,
    pub(super) open_failures: Vec<String>,
    pub(super) failed: usize,
    /// The monotonic and wall-clock time at which a line last arrived on any connection.
    pub(super) last_line: Option<(Instant, u64)>,
    pub(super) longest_silence: Option<(Duration, Silence)>,
    pub(super) finish_by: Option<Instant>,
    pub(super) said_bye: bool,
    pub(super) over: bool,
    pub(super) ended_at: Option<Instant>,
}

impl Run {
    pub(super) fn new(mut options: Options) -> Self {
        options.interval = interval_in_bounds(options.interval);
        options.server_interval = options.server_interval.map(interval_in_bounds);
        Self {
            options,
            connections: BTreeMap::new(),
            due: BTreeSet::new(),
            open_failures: Vec::new(),
            failed: 0,
            last_line: None,
            longest_silence: None,
            finish_by: None,
            said_bye: false,
            over: false,
            ended_at: None,
        }
    }

    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.due
            .first()
            .map_or(TURN_MAX, |(due, _)| due.saturating_duration_since(now))
            .min(TURN_MAX)
    }

    /// Returns how many connections received WELCOME, and how many failed before it.
    pub(super) fn openings(&self) -> (usize, usize) {
        let welcomed = self
            .connections
            .values()
            .filter(|connection| connection.server.is_some())
            .count();
        let hopeless =
            |connection: &&Connection| connection.server.is_none() && connection.ended.is_some();
        (
            welcomed,
            self.failed + self.connections.values().filter(hopeless).count(),
        )
    }

    pub(super) fn take(
        &mut self,
        number: usize,
        outcome: io::Result<TcpStream>,
        epoll: &OwnedFd,
        now: Instant,
    ) {
        let key = number as u64;
        let token = format!("{}{number}", self.options.prefix);
        let link = outcome.and_then(|stream| Link::new(stream, key, epoll));
        match link {
            Ok(mut link) => {
                link.push(
                    &FromClient::Hello {
                        token: token.clone(),
                        interval: self
                            .options
                            .server_interval
                            .unwrap_or(self.options.interval),
                    }
                    .to_string(),
                );
                let mut connection = Connection {
                    token,
                    link: Some(link),
                    server: None,
                    due: now + self.options.interval,
                    sent: 0,
                    lines: Sequence::default(),
                    acknowledgements: Sequence::default(),
                    foreign: 0,
                    malformed: 0,
                    last_line: now,
                    longest_stall: Duration::ZERO,
                    last_ack: None,
                    longest_ack_gap: Duration::ZERO,
                    said_bye: false,
                    ended: None,
                };
                connection.flush(epoll);
                self.due.insert((connection.due, key));
                self.connections.insert(key, connection);
            }
            Err(error) => {
                self.failed += 1;
                if self.open_failures.len() < OPEN_FAILURES_MAX {
                    self.open_failures.push(format!("{token}: {error}"));
                }
            }
        }
    }

    /// Reads from a connection. Returns whether it has just received WELCOME or ended.
    pub(super) fn read(&mut self, key: u64, epoll: &OwnedFd, now: Instant) -> bool {
        let Some(connection) = self.connections.get_mut(&key) else {
            return false;
        };
        let before = (connection.server.is_some(), connection.ended.is_some());
        let at_ns = realtime_ns();
        let came = connection.read(epoll, now);
        let after = (connection.server.is_some(), connection.ended.is_some());
        if came {
            self.note_silence(now, at_ns);
            self.last_line = Some((now, at_ns));
        }
        before != after
    }

    /// Sends the lines that are due, or BYE when finishing.
    pub(super) fn tick(&mut self, epoll: &OwnedFd, now: Instant) {
        if self.finish_by.is_some() {
            if !self.said_bye {
                self.note_silence(now, realtime_ns());
                self.said_bye = true;
                self.due.clear();
            }
            self.connections
                .values_mut()
                .for_each(|connection| connection.say_bye(epoll));
            return;
        }
        while let Some((due, key)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, key));
            if let Some(connection) = self.connections.get_mut(&key)
                && connection.send(self.options.interval, epoll, now)
            {
                self.due.insert((connection.due, key));
            }
        }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        let Some(by) = self.finish_by else {
            return false;
        };
        now >= by
            || self
                .connections
                .values()
                .all(|connection| connection.ended.is_some())
    }

    pub(super) fn report(&self, now: Instant) -> Report {
        let mut report = Report {
            connections: self.options.count,
            open_failures: self.open_failures.clone(),
            longest_silence: self.silence(now),
            ..Report::default()
        };
        for connection in self.connections.values() {
            connection.add_to(&mut report, self, now);
        }
        report
    }

    /// Updates the longest silence. It is measured from the first line until the client sends BYE.
    pub(super) fn note_silence(&mut self, now: Instant, now_ns: u64) {
        let Some((last, from_ns)) = self.last_line.filter(|_| !self.said_bye) else {
            return;
        };
        let silence = now.saturating_duration_since(last);
        if self
            .longest_silence
            .is_none_or(|(longest, _)| silence > longest)
        {
            self.longest_silence = Some((
                silence,
                Silence {
                    from_ns,
                    to_ns: now_ns,
                },
            ));
        }
    }

    /// Returns the longest silence, including one in progress.
    pub(super) fn silence(&self, now: Instant) -> Option<Silence> {
        let (last, from_ns) = self.last_line?;
        let open = now.saturating_duration_since(last);
        match self.longest_silence {
            Some((longest, silence)) if longest >= open || self.said_bye => Some(silence),
            _ => Some(Silence {
                from_ns,
                to_ns: realtime_ns(),
            }),
        }
    }
}
