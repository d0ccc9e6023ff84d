//! Keeps the packets that arrive while an address is between two owners, so that a switchover loses
//! none (ADR-0063).
//!
//! The former owner keeps what clients still send to it, until it can relay that. The successor
//! keeps what is relayed to it before its lease has begun. A packet that leaves the queue is judged
//! like one that has just arrived, so the queue grants no right to send.

use std::collections::VecDeque;
use std::time::Duration;

use model::Instant;

use crate::frame::FrameInfo;

/// The longest wait. A switchover takes a few commits, and TCP repeats a SYN after a second.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The limits of the queue.
const PACKETS_MAX: usize = 8192;
const BYTES_MAX: usize = 8 << 20;

/// The queue is retried at this interval, with at most [`RETRY_SLICE`] packets. That stays below
/// the limit of the relay.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
pub(crate) const RETRY_SLICE: usize = 64;

/// The packets that this ATM could neither forward nor relay.
#[derive(Debug, Default)]
pub(crate) struct SwitchoverQueue {
    packets: VecDeque<Waiting>,
    bytes: usize,
    /// The end of the latest wait, or `None` if there has been no switchover.
    until: Option<Instant>,
    retried: Instant,
}

#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) frame: FrameInfo,
    pub(crate) packet: Vec<u8>,
    pub(crate) until: Instant,
}

impl SwitchoverQueue {
    /// Accepts packets for the next [`WAIT_MAX`].
    pub(crate) fn open(&mut self, now: Instant) {
        self.until = Some(now + WAIT_MAX);
    }

    pub(crate) fn is_open(&self, now: Instant) -> bool {
        Some(now) < self.until
    }

    /// Keeps a copy of `packet` until the end of the latest wait. Returns whether it did.
    pub(crate) fn keep(&mut self, frame: FrameInfo, packet: &[u8]) -> bool {
        let has_room = self.packets.len() < PACKETS_MAX && self.bytes + packet.len() <= BYTES_MAX;
        // The host's own packets cannot be relayed.
        let Some(until) = self.until.filter(|_| has_room && !frame.is_local()) else {
            return false;
        };
        self.bytes += packet.len();
        self.packets.push_back(Waiting {
            frame,
            packet: packet.to_vec(),
            until,
        });
        true
    }

    pub(crate) fn len(&self) -> usize {
        self.packets.len()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        (!self.packets.is_empty()).then(|| self.retried + RETRY_INTERVAL)
    }

    /// Returns whether a retry is due, and if so notes it.
    pub(crate) fn begin_retry(&mut self, now: Instant) -> bool {
        let is_due = self.poll_timeout().is_some_and(|due| due <= now);
        if is_due {
            self.retried = now;
        }
        is_due
    }

    pub(crate) fn take(&mut self) -> Option<Waiting> {
        let next = self.packets.pop_front()?;
        self.bytes -= next.packet.len();
        if self.packets.is_empty() {
            self.packets.shrink_to_fit();
        }
        Some(next)
    }

    /// Lets a packet wait for its next turn.
    pub(crate) fn put_back(&mut self, next: Waiting) {
        self.bytes += next.packet.len();
        self.packets.push_back(next);
    }
}
