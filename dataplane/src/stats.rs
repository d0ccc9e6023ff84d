//! The engine's statistics, which any thread can read without a request to the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use dataplane_core::{IfaceId, Loss, Silence};
use model::Instant;
use model::ids::Epoch;
use parking_lot::Mutex;

use crate::LongestPause;

/// The counters and timestamps of one engine. Only the engine writes them.
#[derive(Debug, Default)]
pub struct Stats {
    epoch: AtomicU64,
    first_transmit: AtomicU64,
    last_transmit: AtomicU64,
    first_gratuitous_arp: AtomicU64,
    /// The unresponsive ATMs, with at most one entry per interface. The engine takes this lock once
    /// a second per interface.
    silences: Mutex<Vec<Silence>>,
    /// The frame loss of each interface. The engine takes this lock only when the loss changes.
    losses: Mutex<BTreeMap<IfaceId, Loss>>,
    /// The interfaces whose ports keep stalling. The engine takes this lock like `silences`.
    deaf: Mutex<BTreeSet<IfaceId>>,
    counts: [AtomicU64; Count::ALL.len()],
    /// The longest batch. Frames that arrive during a batch wait for its end.
    pub longest_pause: LongestPause,
}

/// A counter for sent frames, send errors or port events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Count {
    /// Frames that the kernel accepted.
    Sent,
    /// Frames that were discarded because the lease ended just before the send.
    WithheldAtSend,
    /// The device's queue was full (`ENOBUFS`).
    NoBuffers,
    /// The socket's send buffer was full (`EAGAIN`).
    SendBufferFull,
    /// The kernel found the frame longer than the device's MTU (`EMSGSIZE`).
    FrameTooLong,
    /// The frame exceeded the interface's MTU, and was not passed to the kernel.
    FrameBeyondMtu,
    /// The kernel refused the frame for any other reason.
    SendFailed,
    /// There was no open port (the interface is gone or down).
    NoPort,
    /// Packets delivered to this host's own stack.
    Delivered,
    /// Local delivery had no buffer space (`ENOBUFS`, `EAGAIN`).
    DeliverNoRoom,
    /// The packet exceeded the loopback interface's MTU (`EMSGSIZE`).
    DeliverTooLong,
    /// Local delivery failed for any other reason, or could not be opened.
    DeliverFailed,
    /// The port failed and was closed.
    PortFailures,
    /// The port was opened again.
    PortReopened,
    /// The event queue to the node was full. The core drops the connection or retries later.
    EventsFull,
    /// Iterations of the engine's loop, with or without frames.
    Batches,
    /// The kernel's flow table was full, so the engine keeps forwarding that connection itself.
    OffloadFull,
}

impl Count {
    /// All counters, in the order of their discriminants.
    pub const ALL: [Self; 17] = [
        Self::Sent,
        Self::WithheldAtSend,
        Self::NoBuffers,
        Self::SendBufferFull,
        Self::FrameTooLong,
        Self::FrameBeyondMtu,
        Self::SendFailed,
        Self::NoPort,
        Self::Delivered,
        Self::DeliverNoRoom,
        Self::DeliverTooLong,
        Self::DeliverFailed,
        Self::PortFailures,
        Self::PortReopened,
        Self::EventsFull,
        Self::Batches,
        Self::OffloadFull,
    ];

    /// Returns the counter's name in metrics. Names are kebab-case and are never reused.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::WithheldAtSend => "withheld-at-send",
            Self::NoBuffers => "no-buffers",
            Self::SendBufferFull => "send-buffer-full",
            Self::FrameTooLong => "frame-too-long",
            Self::FrameBeyondMtu => "frame-beyond-mtu",
            Self::SendFailed => "send-failed",
            Self::NoPort => "no-port",
            Self::Delivered => "delivered",
            Self::DeliverNoRoom => "deliver-no-room",
            Self::DeliverTooLong => "deliver-too-long",
            Self::DeliverFailed => "deliver-failed",
            Self::PortFailures => "port-failures",
            Self::PortReopened => "port-reopened",
            Self::EventsFull => "events-full",
            Self::Batches => "batches",
            Self::OffloadFull => "offload-full",
        }
    }
}

impl Stats {
    /// Returns a counter's value since the engine started.
    pub fn count(&self, what: Count) -> u64 {
        self.counts[what as usize].load(Ordering::Relaxed)
    }

    /// Returns whether all packet ports are open, and none of them keeps stalling.
    pub fn has_port(&self) -> bool {
        self.count(Count::PortFailures) <= self.count(Count::PortReopened)
            && self.deaf.lock().is_empty()
    }

    /// Returns the interfaces on which another ATM has not replied for two seconds.
    pub fn silences(&self) -> Vec<Silence> {
        let silences = self.silences.lock();
        silences.clone()
    }

    /// Returns the interface with the highest frame loss, or `None` if none has been measured.
    pub fn worst_loss(&self) -> Option<(IfaceId, Loss)> {
        let losses = self.losses.lock();
        let losses = losses.iter().map(|(iface, loss)| (*iface, *loss));
        losses.max_by_key(|(_, loss)| *loss)
    }

    pub(crate) fn set_loss(&self, iface: IfaceId, loss: Loss) {
        self.losses.lock().insert(iface, loss);
    }

    pub(crate) fn set_deaf(&self, iface: IfaceId, is_deaf: bool) {
        let mut deaf = self.deaf.lock();
        deaf.remove(&iface);
        deaf.extend(is_deaf.then_some(iface));
    }

    pub(crate) fn set_silence(&self, iface: IfaceId, silence: Option<Silence>) {
        let mut silences = self.silences.lock();
        silences.retain(|silence| silence.iface != iface);
        silences.extend(silence);
    }

    /// Returns the last epoch in which the engine sent a frame under a lease.
    pub fn epoch(&self) -> Option<Epoch> {
        Some(self.epoch.load(Ordering::Acquire))
            .filter(|epoch| *epoch != 0)
            .map(Epoch)
    }

    /// Returns when the last packet was forwarded, in any epoch. ARP and ICMP are ignored.
    pub fn last_transmit_at(&self) -> Option<Instant> {
        instant(&self.last_transmit)
    }

    /// Returns when the first packet of [`epoch`](Self::epoch) was forwarded. ARP and ICMP are
    /// ignored.
    pub fn first_transmit_of_epoch_at(&self) -> Option<Instant> {
        instant(&self.first_transmit)
    }

    /// Returns when the first gratuitous ARP of [`epoch`](Self::epoch) was sent.
    pub fn first_gratuitous_arp_of_epoch_at(&self) -> Option<Instant> {
        instant(&self.first_gratuitous_arp)
    }

    pub(crate) fn add(&self, what: Count, n: usize) {
        if n > 0 {
            self.counts[what as usize].fetch_add(n as u64, Ordering::Relaxed);
        }
    }

    /// Updates the timestamps after a send. Call it once per send, not per frame.
    pub(crate) fn record_send(
        &self,
        epoch: Epoch,
        now: Instant,
        forwarded: bool,
        gratuitous: bool,
    ) {
        if self.epoch.load(Ordering::Relaxed) != epoch.0 {
            self.first_transmit.store(0, Ordering::Relaxed);
            self.first_gratuitous_arp.store(0, Ordering::Relaxed);
            self.epoch.store(epoch.0, Ordering::Release);
        }
        if forwarded {
            self.last_transmit.store(now.as_nanos(), Ordering::Relaxed);
            set_once(&self.first_transmit, now);
        }
        if gratuitous {
            set_once(&self.first_gratuitous_arp, now);
        }
    }
}

fn set_once(cell: &AtomicU64, now: Instant) {
    if cell.load(Ordering::Relaxed) == 0 {
        cell.store(now.as_nanos(), Ordering::Relaxed);
    }
}

fn instant(cell: &AtomicU64) -> Option<Instant> {
    Some(cell.load(Ordering::Relaxed))
        .filter(|nanos| *nanos != 0)
        .map(Instant::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_send_times_restart_with_each_epoch() {
        let stats = Stats::default();
        let at = Instant::from_nanos;
        assert_eq!((stats.epoch(), stats.last_transmit_at()), (None, None));
        stats.record_send(Epoch(1), at(5), false, true);
        stats.record_send(Epoch(1), at(7), true, false);
        stats.record_send(Epoch(1), at(9), true, true);
        assert_eq!(stats.first_gratuitous_arp_of_epoch_at(), Some(at(5)));
        assert_eq!(stats.first_transmit_of_epoch_at(), Some(at(7)));
        assert_eq!(stats.last_transmit_at(), Some(at(9)));
        stats.record_send(Epoch(2), at(20), false, true);
        assert_eq!(
            (stats.epoch(), stats.first_transmit_of_epoch_at()),
            (Some(Epoch(2)), None)
        );
        assert_eq!(stats.last_transmit_at(), Some(at(9)));
    }

    #[test]
    fn every_count_is_at_its_place() {
        for (index, count) in Count::ALL.iter().enumerate() {
            assert_eq!(*count as usize, index, "{}", count.name());
        }
    }
}
