//! When each connection ends, and which ones give way when room is needed.

use std::time::Duration;

use model::Instant;

use super::Connections;
use super::entry::{FlowState, GRACE, HOLD_MAX};
use super::wheel::ExpiryQueue;
use crate::FlowKey;

/// One part in this many of the table may be half-open, and as many may be single exchanges. When
/// there are more, the oldest give way: of 100,000 places a flood of 20,000 SYNs a second leaves
/// each handshake 1.2 s.
const PART: usize = 4;
/// One part in this many may be over. A successor cannot tell these from idle ones, which it would
/// give up with them: they stay few.
const PART_OVER: usize = 8;
/// A handshake whose last ACK was lost is left alone for so long: its server repeats the SYN-ACK
/// after 1 s and again after 3 s (RFC 6298 §5.5).
const HANDSHAKE: Duration = Duration::from_secs(4);
/// Connections whose time is over end together, so often at most: one entry of the log for all.
const SWEEP: Duration = Duration::from_secs(1);
/// Entries looked at in one call of `next_due`'s caller: about 100 us.
const EXPIRE_BATCH: usize = 512;

/// Why a connection that came due is at its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// The record was not committed in time.
    HoldExpired,
    /// FIN or RST was seen, and silence since.
    Over,
    /// Silence.
    Idle,
    /// The record of its end, which was asked for, did not come.
    Leaving,
}

impl Connections {
    /// The connection that gives way to a new one. `None`: there is room, or nobody who could.
    ///
    /// Room is needed when the table is full, and when more than half of it may go: a successor
    /// gives every connection its full guarantee, and begins with what is free.
    pub(crate) fn next_victim(&self, now: Instant) -> Option<u32> {
        if self.scan.is_inheriting() {
            return None;
        }
        let max = self.max.min(self.configured_max);
        for queue in [ExpiryQueue::HalfOpen, ExpiryQueue::Exchange] {
            if self.wheel.len(queue) >= (max / PART).max(1) {
                return self.wheel.first(queue);
            }
        }
        let first_of = |queue| {
            let first = self.wheel.first(queue);
            first.filter(|id| self.evictable_idle(*id, now).is_some())
        };
        if self.wheel.len(ExpiryQueue::Over) > max / PART_OVER
            && let Some(over) = first_of(ExpiryQueue::Over)
        {
            return Some(over);
        }
        let len = self.len() - self.wheel.len(ExpiryQueue::Leaving);
        let sum = |queues: &[ExpiryQueue]| -> usize {
            queues.iter().map(|queue| self.wheel.len(*queue)).sum()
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
        // A flood fills half of the table with what is short-lived. It costs no idle connection as
        // long as a quarter is free.
        if len * 4 >= max * 3 || sum(&idle) * 2 > max {
            let longest = idle.into_iter().filter_map(first_of);
            let longest = longest.max_by_key(|id| self.evictable_idle(*id, now));
            if longest.is_some() {
                return longest;
            }
        }
        let young = self.wheel.first(ExpiryQueue::HalfOpen).filter(|_| is_full);
        young.filter(|id| {
            let entry = self.get(*id);
            entry.is_some_and(|entry| now.saturating_since(entry.seen) >= GRACE)
        })
    }

    /// How long a connection has been silent, if it may give way to a new one without need.
    pub(crate) fn evictable_idle(&self, id: u32, now: Instant) -> Option<Duration> {
        let entry = self.get(id).filter(|_| !self.scan.is_stale(id))?;
        let grace = match entry.state.queue(entry.protocol)? {
            ExpiryQueue::HalfOpen => HANDSHAKE,
            ExpiryQueue::Over | ExpiryQueue::Exchange => GRACE,
            ExpiryQueue::IdleUdp | ExpiryQueue::IdleTcp => Duration::ZERO,
            ExpiryQueue::Leaving => return None,
        };
        let silence = now.saturating_since(entry.seen);
        (silence >= grace).then_some(silence)
    }

    /// When `next_due` may have something.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        if self.scan.is_running() || self.clients.is_scanning() || self.sticky.is_scanning() {
            return Some(self.latest);
        }
        let sticky = self.sticky.poll_timeout();
        if !self.has_timers() {
            return sticky;
        }
        let ends = ExpiryQueue::ALL
            .into_iter()
            .filter_map(|queue| self.end_of(queue));
        let sweep = ends.map(|(_, end)| end).min();
        let sweep = sweep.map(|end| {
            if self.is_too_full() {
                self.next_sweep
            } else {
                end
            }
        });
        let sweep = sweep.map(|end| end.max(self.next_sweep));
        [self.wheel.next(), sticky, sweep]
            .into_iter()
            .flatten()
            .min()
    }

    /// Looks at entries whose time may have come, at most `budget` (counted down), and returns the
    /// next whose end has come. The caller removes it, has it [`leave`](Self::leave), or puts the
    /// sweep [off](Self::put_off); else it is returned again.
    pub(crate) fn next_due(
        &mut self,
        now: Instant,
        budget: &mut usize,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<(u32, Expiry)> {
        self.latest = now;
        if !self.has_timers() || self.scan.is_inheriting() {
            return None;
        }
        while *budget > 0 {
            let Some(id) = self.wheel.pop(now) else { break };
            *budget -= 1;
            self.sync_last_use(id, now, &last_use);
            let Some(entry) = self.get(id) else { continue };
            let (waits, over, seen) = (entry.waits(), entry.is_over(), entry.seen);
            let stays = self.offers.contains(&entry.offer());
            let end = seen + if waits { HOLD_MAX } else { self.timeout };
            if end > now {
                self.wheel.schedule(id, end);
            } else if waits {
                return Some((id, Expiry::HoldExpired));
            } else if !self.active {
                return Some((id, Expiry::Idle));
            } else if !stays {
                // Until the record of its end is asked for.
                self.wheel.schedule(id, now + SWEEP);
                return Some((id, if over { Expiry::Over } else { Expiry::Idle }));
            } else {
                self.set_state(id, FlowState::Idle, seen);
            }
        }
        if *budget == 0 || now < self.next_sweep {
            return None;
        }
        let mut ends = ExpiryQueue::ALL
            .into_iter()
            .filter_map(|queue| Some((queue, self.end_of(queue)?)));
        let is_too_full = self.is_too_full();
        let is_due = |(queue, (id, end)): &(ExpiryQueue, (u32, Instant))| {
            *end <= now
                || (is_too_full
                    && *queue != ExpiryQueue::Leaving
                    && self.evictable_idle(*id, now).is_some())
        };
        let Some((queue, (id, _))) = ends.find(is_due) else {
            self.next_sweep = now + SWEEP;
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

    /// Learns of the packets of a connection that the kernel has forwarded.
    #[cold]
    pub(crate) fn sync_last_use(
        &mut self,
        id: u32,
        now: Instant,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) {
        if let Some(entry) = self.entries.get_mut(id as usize)
            && entry.is_established()
            && let Some(used) = self.fast_path.last_use(id, entry.owner(), last_use)
        {
            entry.seen = entry.seen.max(used.min(now));
        }
    }

    /// Whether the limit went down below what is in the table: what may go then goes, for nobody new is
    /// admitted meanwhile.
    fn is_too_full(&self) -> bool {
        let max = self.max.min(self.configured_max);
        // There is no limit before there is a configuration.
        max > 0 && self.len() - self.wheel.len(ExpiryQueue::Leaving) > max
    }

    /// Nothing can be ended now, so nothing is due for a while.
    pub(crate) fn postpone_sweep(&mut self, now: Instant) {
        self.next_sweep = now + SWEEP;
    }

    /// The budget of one call of the caller.
    pub(crate) const fn expire_budget() -> usize {
        EXPIRE_BATCH
    }

    /// The first in a queue, and when its time is over.
    fn end_of(&self, queue: ExpiryQueue) -> Option<(u32, Instant)> {
        let id = self.wheel.first(queue)?;
        let life = match queue {
            // A client that has its SYN-ACK counts on the connection. When its ACK is lost, it
            // sends another with each SYN-ACK that the server repeats: 1, 3, 7 and 15 s after the
            // first (RFC 6298 §2.1 and §5.5).
            ExpiryQueue::HalfOpen => Duration::from_secs(16),
            // RFC 5382 REQ-5: a connection that is half-closed, or that an RST may have ended.
            ExpiryQueue::Over => Duration::from_mins(4),
            // RFC 4787 REQ-5: two minutes at least, and five by default.
            ExpiryQueue::Exchange => Duration::from_mins(2),
            ExpiryQueue::IdleUdp => Duration::from_mins(5).max(self.timeout),
            // RFC 5382 REQ-5: 2 h 4 min at least, so that keepalives (RFC 1122 §4.2.3.6) come in
            // time.
            ExpiryQueue::IdleTcp => Duration::from_mins(124).max(self.timeout),
            // Several elections: the record was lost.
            ExpiryQueue::Leaving => Duration::from_secs(5),
        };
        Some((id, self.get(id)?.seen + life))
    }
}
