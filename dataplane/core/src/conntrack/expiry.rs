//! Connection timeouts, and eviction when the table is short of capacity.

use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::planted::{self, Bug};

use super::entry::{ECMP_HOLD_MAX, FlowState, GRACE, HOLD_MAX, LINGER};
use super::wheel::{ExpiryQueue, Wheel};
use super::{Connection, Connections, Entries, Offers};
use crate::FlowKey;

/// Half-open connections and single UDP exchanges may each fill 1/`PART` of the table. Beyond that,
/// the oldest are evicted. With 100,000 entries and a flood of 20,000 SYNs a second, a handshake
/// has 1.2 s to complete.
const PART: usize = 4;
/// Closed connections may fill 1/`PART_OVER` of the table. The limit is low because, after a
/// failover, closed connections look like idle ones and would be evicted together with them.
const PART_OVER: usize = 8;
/// A half-open connection is protected for this long in case its final ACK was lost. The server
/// retransmits the SYN-ACK after 1 s and 3 s (RFC 6298 §5.5).
const HANDSHAKE: Duration = Duration::from_secs(4);
/// The timeout for half-closed or reset connections (RFC 5382 REQ-5).
pub(crate) const OVER_MAX: Duration = Duration::from_mins(4);
/// The minimum time between two expiry sweeps, so that a batch of expired connections can share one
/// Raft log entry.
const SWEEP: Duration = Duration::from_secs(1);
/// The number of entries examined per timeout call, which takes about 100 µs.
pub(crate) const EXPIRE_BATCH: usize = 512;

/// Returns how long an idle connection is kept, unless `ConnectionTimeout` is longer.
pub(crate) const fn idle_max(protocol: Protocol) -> Duration {
    match protocol {
        // RFC 5382 REQ-5 requires 2 h 4 min, so that TCP keepalives arrive in time (RFC 1122
        // §4.2.3.6).
        Protocol::Tcp => Duration::from_mins(124),
        // RFC 4787 REQ-5 recommends five minutes.
        Protocol::Udp => Duration::from_mins(5),
    }
}

/// The reason why a connection has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The sync record was not committed in time.
    HoldExpired,
    /// The connection has had no packet since its FIN or RST.
    Over,
    /// The idle timeout has passed.
    Idle,
    /// The close record was requested, but never committed.
    Leaving,
}

/// The expiry timers. Only the active ATM runs them, because a backup cannot tell which connections
/// are idle.
#[derive(Debug)]
pub(crate) struct Timers {
    pub(super) wheel: Wheel,
    pub(super) timeout: Duration,
    pub(super) offers: Offers,
    pub(super) active: bool,
    next_sweep: Instant,
}

impl Timers {
    pub(super) fn new() -> Self {
        Self {
            wheel: Wheel::new(),
            timeout: Duration::ZERO,
            offers: Offers::default(),
            active: false,
            next_sweep: Instant::BOOT,
        }
    }

    pub(super) fn start(&mut self, now: Instant) {
        (self.active, self.next_sweep) = (true, now);
        self.wheel.skip_to(now);
    }

    pub(crate) const fn stop(&mut self) {
        self.active = false;
    }

    /// Sets a connection's timer to match its current state.
    #[inline]
    pub(super) fn schedule(&mut self, id: u32, entry: &Connection) {
        if entry.state == FlowState::Remote {
            return self.wheel.cancel(id);
        }
        if !self.are_running() {
            return;
        }
        let (seen, offer) = (entry.seen, entry.offer());
        match entry.queue() {
            // If the server no longer offers the service, only `ConnectionTimeout` applies.
            Some(queue) if queue == ExpiryQueue::Leaving || self.offers.contains(&offer) => {
                self.wheel.append(id, queue);
            }
            None if entry.waits() => self.wheel.schedule(id, seen + HOLD_MAX),
            None if entry.state.lingers() => self.wheel.schedule(id, seen + LINGER),
            _ => self.wheel.schedule(id, seen + self.timeout),
        }
    }

    /// Delays the next sweep, because connections cannot be closed right now.
    pub(crate) fn postpone_sweep(&mut self, now: Instant) {
        self.next_sweep = now + SWEEP;
    }

    /// Returns the oldest connection in a queue, and when it expires.
    fn end_of(&self, entries: &Entries, queue: ExpiryQueue) -> Option<(u32, Instant)> {
        let id = self.wheel.first(queue)?;
        let life = match queue {
            // A client that received the SYN-ACK considers the connection open. If its ACK is lost,
            // the server retransmits the SYN-ACK after 1, 3, 7 and 15 s, and the client
            // acknowledges each copy (RFC 6298 §2.1, §5.5).
            ExpiryQueue::HalfOpen => Duration::from_secs(16),
            ExpiryQueue::Over => OVER_MAX,
            // RFC 4787 REQ-5 requires two minutes for UDP, and recommends five.
            ExpiryQueue::Exchange => Duration::from_mins(2),
            ExpiryQueue::IdleUdp => idle_max(Protocol::Udp).max(self.timeout),
            ExpiryQueue::IdleTcp => idle_max(Protocol::Tcp).max(self.timeout),
            // Long enough for several elections. After that, the record is presumed lost.
            ExpiryQueue::Leaving => Duration::from_secs(5),
        };
        Some((id, entries[id].seen + life))
    }

    fn are_running(&self) -> bool {
        self.active || planted::is(Bug::ExpiryByLocalClock)
    }
}

impl Connections {
    /// Returns the connection to evict for a new one, or `None` if none is needed or available.
    ///
    /// Eviction is needed when the table is full, or when more than half of it is evictable. The
    /// second rule reserves free entries for a failover, which temporarily protects all existing
    /// connections from eviction.
    pub(crate) fn next_victim(&self, now: Instant) -> Option<u32> {
        if self.scan.is_inheriting() {
            return None;
        }
        let max = self.max;
        for queue in [ExpiryQueue::HalfOpen, ExpiryQueue::Exchange] {
            if self.timers.wheel.len(queue) >= (max / PART).max(1) {
                return self.timers.wheel.first(queue);
            }
        }
        let first_of = |queue| {
            let first = self.timers.wheel.first(queue);
            first.filter(|id| self.evictable_idle(*id, now).is_some())
        };
        if self.timers.wheel.len(ExpiryQueue::Over) > max / PART_OVER
            && let Some(over) = first_of(ExpiryQueue::Over)
        {
            return Some(over);
        }
        let len = self.own_len() - self.timers.wheel.len(ExpiryQueue::Leaving);
        let sum = |queues: &[ExpiryQueue]| -> usize {
            queues
                .iter()
                .map(|queue| self.timers.wheel.len(*queue))
                .sum()
        };
        let short = [
            ExpiryQueue::HalfOpen,
            ExpiryQueue::Over,
            ExpiryQueue::Exchange,
        ];
        let idle = [ExpiryQueue::IdleUdp, ExpiryQueue::IdleTcp];
        let is_full = len >= max;
        if !is_full && (sum(&short) + sum(&idle)) * 2 <= max {
            return None;
        }
        if let Some(id) = short.into_iter().find_map(first_of) {
            return Some(id);
        }
        // A flood can fill up to half of the table with short-lived entries. Keep idle connections
        // during a flood as long as a quarter of the table is free.
        if len * 4 >= max * 3 || sum(&idle) * 2 > max {
            let longest = idle.into_iter().filter_map(first_of);
            let longest = longest.max_by_key(|id| self.evictable_idle(*id, now));
            if longest.is_some() {
                return longest;
            }
        }
        let young = self
            .timers
            .wheel
            .first(ExpiryQueue::HalfOpen)
            .filter(|_| is_full);
        young.filter(|id| now.saturating_since(self[*id].seen) >= GRACE)
    }

    /// Returns how long a connection has been idle, or `None` if it is protected from eviction.
    pub(crate) fn evictable_idle(&self, id: u32, now: Instant) -> Option<Duration> {
        let entry = Some(&self[id]).filter(|_| !self.scan.is_stale(id))?;
        let grace = match entry.queue()? {
            ExpiryQueue::HalfOpen => HANDSHAKE,
            ExpiryQueue::Over | ExpiryQueue::Exchange => GRACE,
            ExpiryQueue::IdleUdp | ExpiryQueue::IdleTcp => Duration::ZERO,
            ExpiryQueue::Leaving => return None,
        };
        let silence = now.saturating_since(entry.seen);
        (silence >= grace).then_some(silence)
    }

    /// Returns the earliest time at which a table scan or an expiry check may be due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        if self.scan.is_running() || self.clients.is_scanning() || self.sticky.is_scanning() {
            return Some(self.latest);
        }
        let sticky = self.sticky.poll_timeout();
        if !self.timers.are_running() {
            return sticky;
        }
        let ends = ExpiryQueue::ALL
            .into_iter()
            .filter_map(|queue| self.timers.end_of(&self.entries, queue));
        let sweep = ends.map(|(_, end)| end).min();
        let sweep = sweep.map(|end| {
            if self.is_too_full() {
                self.timers.next_sweep
            } else {
                end
            }
        });
        let sweep = sweep.map(|end| end.max(self.timers.next_sweep));
        [self.timers.wheel.next(), sticky, sweep]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the next expired connection. Each entry examined decrements `budget`.
    ///
    /// The caller must remove it, or call [`leave`](Self::leave) or
    /// [`postpone_sweep`](Timers::postpone_sweep). Otherwise it is returned again.
    pub(crate) fn next_due(
        &mut self,
        now: Instant,
        budget: &mut usize,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<(u32, Expiry)> {
        self.latest = now;
        if !self.timers.are_running() || self.scan.is_inheriting() {
            return None;
        }
        while *budget > 0 {
            let Some(id) = self.timers.wheel.pop(now) else {
                break;
            };
            *budget -= 1;
            self.sync_last_use(id, now, &last_use);
            let entry = &self.entries[id];
            let (waits, over, seen) = (entry.waits(), entry.is_over(), entry.seen);
            if entry.state.lingers() {
                if seen + LINGER > now {
                    self.timers.wheel.schedule(id, seen + LINGER);
                } else {
                    self.set_state(id, FlowState::Closing, seen);
                }
                continue;
            }
            let stays = self.timers.offers.contains(&entry.offer());
            let limit = match waits {
                true if self.owners.slot(entry.flow.service()).is_some() => ECMP_HOLD_MAX,
                true => HOLD_MAX,
                false => self.timers.timeout,
            };
            let end = seen + limit;
            if end > now {
                self.timers.wheel.schedule(id, end);
            } else if waits {
                return Some((id, Expiry::HoldExpired));
            } else if !self.timers.active {
                return Some((id, Expiry::Idle));
            } else if !stays {
                // Check this connection again later, in case the caller cannot queue its close
                // record now.
                self.timers.wheel.schedule(id, now + SWEEP);
                return Some((id, if over { Expiry::Over } else { Expiry::Idle }));
            } else {
                self.set_state(id, FlowState::Idle, seen);
            }
        }
        if *budget == 0 || now < self.timers.next_sweep {
            return None;
        }
        let mut ends = ExpiryQueue::ALL
            .into_iter()
            .filter_map(|queue| Some((queue, self.timers.end_of(&self.entries, queue)?)));
        let is_too_full = self.is_too_full();
        let is_due = |(queue, (id, end)): &(ExpiryQueue, (u32, Instant))| {
            *end <= now
                || (is_too_full
                    && *queue != ExpiryQueue::Leaving
                    && self.evictable_idle(*id, now).is_some())
        };
        let Some((queue, (id, _))) = ends.find(is_due) else {
            self.timers.next_sweep = now + SWEEP;
            return None;
        };
        *budget -= 1;
        let due = match queue {
            ExpiryQueue::Over => Expiry::Over,
            ExpiryQueue::HalfOpen
            | ExpiryQueue::Exchange
            | ExpiryQueue::IdleUdp
            | ExpiryQueue::IdleTcp => Expiry::Idle,
            ExpiryQueue::Leaving => Expiry::Leaving,
        };
        Some((id, due))
    }

    /// Updates `seen` from the packets that the kernel's fast path has forwarded.
    #[cold]
    pub(crate) fn sync_last_use(
        &mut self,
        id: u32,
        now: Instant,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) {
        let entry = &mut self.entries[id];
        if entry.is_established()
            && let Some(used) = self.fast_path.last_use(id, entry.owner(), last_use)
        {
            entry.seen = entry.seen.max(used.min(now));
        }
    }

    /// Returns whether the table exceeds its limit because the limit was lowered. Evictable entries
    /// then expire early, since no new connection is admitted until the table is back within the
    /// limit.
    fn is_too_full(&self) -> bool {
        let max = self.max;
        // The limit is 0 until there is a configuration.
        max > 0 && self.own_len() - self.timers.wheel.len(ExpiryQueue::Leaving) > max
    }
}
