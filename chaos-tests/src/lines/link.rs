//! One non-blocking connection with its two buffers, watched by an epoll instance.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::protocol::LINE_BYTES_MAX;

/// Size of the send buffer. It holds about 2,000 lines, enough for minutes of outage. The sender
/// pauses when it is full.
const OUTBOX_BYTES_MAX: usize = 64 * 1024;
/// Maximum bytes per read, so that one busy connection does not starve the others.
const READ_BYTES: usize = 16 * 1024;

#[derive(Debug)]
pub(super) struct Link {
    stream: TcpStream,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    watched: epoll::EventFlags,
    key: u64,
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    More,
    /// The peer closed its side.
    End,
}

impl Link {
    /// Registers the stream with `epoll` under `key`.
    pub(super) fn new(stream: TcpStream, key: u64, epoll: &OwnedFd) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        // Each line is a measurement, so disable Nagle's algorithm.
        stream.set_nodelay(true)?;
        let watched = epoll::EventFlags::IN;
        epoll::add(epoll, &stream, epoll::EventData::new_u64(key), watched)?;
        Ok(Self {
            stream,
            inbox: Vec::new(),
            outbox: Vec::new(),
            watched,
            key,
        })
    }

    /// Reads the available data with a single call.
    pub(super) fn fill(&mut self) -> io::Result<Input> {
        let mut chunk = [0; READ_BYTES];
        match self.stream.read(&mut chunk) {
            Ok(0) => Ok(Input::End),
            Ok(got) => {
                self.inbox
                    .extend_from_slice(chunk.get(..got).unwrap_or_default());
                Ok(Input::More)
            }
            Err(error) if is_momentary(&error) => Ok(Input::More),
            Err(error) => Err(error),
        }
    }

    /// Returns the complete lines read so far, without newlines. Fails on an overlong line.
    pub(super) fn lines(&mut self) -> io::Result<Vec<String>> {
        let end = self
            .inbox
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        let rest = self.inbox.split_off(end);
        let whole = std::mem::replace(&mut self.inbox, rest);
        let lines: Vec<&[u8]> = whole.split_inclusive(|byte| *byte == b'\n').collect();
        if self.inbox.len() > LINE_BYTES_MAX || lines.iter().any(|line| line.len() > LINE_BYTES_MAX)
        {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a line is too long",
            ));
        }
        Ok(lines
            .into_iter()
            .map(|line| {
                String::from_utf8_lossy(line)
                    .trim_end_matches(['\r', '\n'])
                    .to_owned()
            })
            .collect())
    }

    /// Returns whether the send buffer has capacity for another line.
    pub(super) fn has_room(&self) -> bool {
        self.outbox.len() < OUTBOX_BYTES_MAX
    }

    pub(super) fn push(&mut self, line: &str) {
        self.outbox.extend_from_slice(line.as_bytes());
    }

    /// Sends as much as possible, and waits for writability if data remains.
    pub(super) fn flush(&mut self, epoll: &OwnedFd) -> io::Result<()> {
        let mut sent = 0;
        while let Some(rest) = self.outbox.get(sent..).filter(|rest| !rest.is_empty()) {
            match self.stream.write(rest) {
                Ok(taken) => sent += taken,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if is_momentary(&error) => break,
                Err(error) => return Err(error),
            }
        }
        self.outbox.drain(..sent);
        let mut wanted = epoll::EventFlags::empty();
        // Stop reading while the peer is not consuming its input. This bounds the send buffer.
        wanted.set(epoll::EventFlags::IN, self.has_room());
        wanted.set(epoll::EventFlags::OUT, !self.outbox.is_empty());
        if wanted != self.watched {
            epoll::modify(
                epoll,
                &self.stream,
                epoll::EventData::new_u64(self.key),
                wanted,
            )?;
            self.watched = wanted;
        }
        Ok(())
    }

    /// Shuts down the sending side.
    pub(super) fn end(&self) {
        // The peer may already have closed.
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }
}

/// Returns the next send time after `due`. A late sender skips missed lines, because a burst would
/// delay it further and starve its reads.
pub(super) fn due_after(due: Instant, interval: Duration, now: Instant) -> Instant {
    let next = due + interval;
    if next > now { next } else { now + interval }
}

fn is_momentary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}

/// Raises the descriptor limit to its maximum, because each connection needs one.
pub(super) fn raise_descriptor_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Ignore errors. Any connection that then fails to open shows up in the report.
    let _ = setrlimit(Resource::Nofile, limit);
}
