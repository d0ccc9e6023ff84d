//! Connection timeouts, and eviction when the table is short of capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use super::entry::{ECMP_HOLD_MAX, FlowState, HOLD_MAX, LINGER};
use super::shares::{ByService, RESERVE};
use super::wheel::{ExpiryQueue, Queue, Wheel};
use super::{Connection, Connections, Counts, Entries, ExpiryOwners, Offers};
use crate::FiveTuple;
use crate::flow::{OVER_MAX, idle_max};

/// Half-open connections and single UDP exchanges may each fill 1/`PART` of the table. Beyond that,
/// the oldest are evicted. With 100,000 entries and a flood of 20,000 SYNs a second, a handshake
/// has 1.2 s to complete.
const PART: usize = 4;
/// Closed connections may fill 1/`PART_OVER` of the table, which bounds their memory and records.
const PART_OVER: usize = 8;
/// The minimum time between two expiry sweeps, so that a batch of expired connections can share one
/// Raft log entry.
const SWEEP: Duration = Duration::from_secs(1);
/// The number of entries examined per timeout call, which takes about 100 µs.
pub(crate) const EXPIRE_BATCH: usize = 512;

/// The reason why a connection has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// No majority has had its note or record in time.
    HoldExpired,
    /// The connection has had no packet since its FIN or RST.
    Over,
    /// The idle timeout has passed.
    Idle,
    /// The entry is still a tombstone, so its close record may be lost.
    Leaving,
}

/// The expiry timers. Only the active ATM runs them, because a backup cannot tell which connections
/// are idle.
#[derive(Debug)]
pub(crate) struct Timers {
    pub(super) wheel: Wheel,
    pub(super) timeout: Duration,
    pub(super) offers: Offers,
    pub(super) owners: ExpiryOwners,
    pub(super) active: bool,
    next_sweep: Instant,
    /// The `timeout=` of the services that have one.
    idle_timeouts: BTreeMap<VirtualServiceId, Duration>,
    /// For each queue that has entries, a time that is no later than the end of its first one.
    deadlines: ByService<[Option<Instant>; ExpiryQueue::ALL.len()]>,
    /// The same, in order.
    by_deadline: BTreeSet<(Instant, Queue)>,
}

impl Timers {
    pub(super) fn new() -> Self {
        Self {
            wheel: Wheel::new(),
            timeout: Duration::ZERO,
            offers: Offers::default(),
            owners: ExpiryOwners::default(),
            active: false,
            next_sweep: Instant::BOOT,
            idle_timeouts: BTreeMap::new(),
            deadlines: ByService::default(),
            by_deadline: BTreeSet::new(),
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
        let seen = entry.seen;
        match self.queue_of(entry) {
            Some(queue) => {
                self.wheel.append(id, queue);
                if self.wheel.first(queue) == Some(id) {
                    self.expect_end(queue, self.end_of(entry, queue.1));
                }
            }
            None if entry.waits() => self.wheel.schedule(id, seen + HOLD_MAX),
            None if entry.state.lingers() => self.wheel.schedule(id, seen + LINGER),
            None => self.wheel.schedule(id, seen + self.protection(entry)),
        }
    }

    /// Moves a queued connection to the front of its queue.
    pub(super) fn prepend(&mut self, id: u32, entry: &Connection) {
        if let Some(queue) = self.queue_of(entry).filter(|_| self.wheel.is_queued(id)) {
            self.wheel.prepend(id, queue);
            self.expect_end(queue, self.end_of(entry, queue.1));
        }
    }

    /// Returns a connection's queue. If its server no longer offers the service, only a TCP
    /// connection that may be open outlives `ConnectionTimeout`.
    pub(super) fn queue_of(&self, entry: &Connection) -> Option<Queue> {
        let class = entry.queue()?;
        let stays = class >= ExpiryQueue::Silent
            || (class == ExpiryQueue::Idle && entry.protocol == Protocol::Tcp)
            || self.offers.contains(&entry.offer());
        stays.then_some((entry.flow.service(), class))
    }

    /// Sets `ConnectionTimeout`, and the `timeout=` of the services that have one.
    pub(super) fn set_timeouts(
        &mut self,
        timeout: Duration,
        idle: BTreeMap<VirtualServiceId, Duration>,
    ) {
        if self.timeout != timeout || self.idle_timeouts != idle {
            (self.timeout, self.idle_timeouts) = (timeout, idle);
            for (_, queue) in self.by_deadline.clone() {
                self.expect_end(queue, Instant::BOOT);
            }
        }
    }

    /// Returns the time after its last packet for which an established connection is never evicted.
    pub(super) fn protection(&self, entry: &Connection) -> Duration {
        self.timeout.min(self.idle_timeout(entry))
    }

    pub(super) fn idle_timeout(&self, entry: &Connection) -> Duration {
        let own = self.idle_timeouts.get(&entry.flow.service()).copied();
        own.unwrap_or(idle_max(entry.protocol).max(self.timeout))
    }

    /// Makes sure that a queue is examined by `end`.
    fn expect_end(&mut self, queue: Queue, end: Instant) {
        let deadline = &mut self.deadlines.get_mut(queue.0)[queue.1 as usize];
        if deadline.is_none_or(|it| end < it) {
            if let Some(later) = deadline.replace(end) {
                self.by_deadline.remove(&(later, queue));
            }
            self.by_deadline.insert((end, queue));
        }
    }

    /// Returns a queued connection that has expired.
    fn next_expired(&mut self, entries: &Entries, now: Instant) -> Option<u32> {
        loop {
            let &(_, queue) = self.by_deadline.first().filter(|it| it.0 <= now)?;
            let first = self.wheel.first(queue);
            let end = first.map(|id| self.end_of(&entries[id], queue.1));
            if end.is_some_and(|end| end <= now) {
                return first;
            }
            self.by_deadline.pop_first();
            self.deadlines.get_mut(queue.0)[queue.1 as usize] = end;
            self.by_deadline.extend(end.map(|end| (end, queue)));
        }
    }

    /// Delays the next sweep, because connections cannot be closed right now.
    pub(crate) fn postpone_sweep(&mut self, now: Instant) {
        self.next_sweep = now + SWEEP;
    }

    /// Returns when a connection in a queue of this class expires.
    fn end_of(&self, entry: &Connection, class: ExpiryQueue) -> Instant {
        let life = match class {
            // A client that received the SYN-ACK considers the connection open. If its ACK is lost,
            // the server retransmits the SYN-ACK after 1, 3, 7 and 15 s, and the client
            // acknowledges each copy (RFC 6298 §2.1, §5.5).
            ExpiryQueue::HalfOpen => Duration::from_secs(16),
            ExpiryQueue::Over => OVER_MAX,
            // RFC 4787 REQ-5 requires two minutes for UDP, and recommends five.
            ExpiryQueue::Exchange if !self.idle_timeouts.contains_key(&entry.flow.service()) => {
                Duration::from_mins(2)
            }
            ExpiryQueue::Exchange | ExpiryQueue::Idle | ExpiryQueue::Silent => {
                self.idle_timeout(entry)
            }
            // Long enough for several elections. After that, the record is presumed lost.
            ExpiryQueue::Leaving => Duration::from_secs(5),
        };
        entry.seen + life
    }

    fn are_running(&self) -> bool {
        self.active || planted::is(Bug::ExpiryByLocalClock)
    }

    fn next_victim(
        &mut self,
        (entries, counts): (&Entries, &Counts),
        service: VirtualServiceId,
        now: Instant,
    ) -> Option<u32> {
        use ExpiryQueue::{Exchange, HalfOpen, Idle, Over, Silent};
        if entries.stale.is_used() {
            return None;
        }
        let max = counts.max;
        for class in [HalfOpen, Exchange] {
            if self.wheel.len(class) >= (max / PART).max(1) {
                return self.oldest(class);
            }
        }
        if self.wheel.len(Over) > max / PART_OVER
            && let Some(over) = self.evictable(entries, Over, now)
        {
            return Some(over);
        }
        let is_full_for = |own| counts.is_full_for(own) || planted::is(Bug::EvictionBeforeFull);
        // The reserve is kept free for as long as there are entries that nobody needs.
        if !is_full_for(max) {
            return None;
        }
        for class in [HalfOpen, Over, Exchange, Idle] {
            if let Some(id) = self.evictable(entries, class, now) {
                return Some(id);
            }
        }
        if !is_full_for(counts.by_service.get(service)) {
            return None;
        }
        // A flood that finds the table nearly full replaces its own entries, however young.
        for class in [HalfOpen, Over, Exchange] {
            if self.wheel.len(class) > (max / RESERVE).max(RESERVE) {
                return self.oldest(class);
            }
        }
        // No service loses an open connection to a larger one.
        let other = self.wheel.longest(Silent);
        let is_larger = counts.by_service.get(other) > counts.by_service.get(service);
        self.wheel
            .first((if is_larger { other } else { service }, Silent))
    }

    fn oldest(&mut self, class: ExpiryQueue) -> Option<u32> {
        let service = self.wheel.longest(class);
        self.wheel.first((service, class))
    }

    fn evictable(&mut self, entries: &Entries, class: ExpiryQueue, now: Instant) -> Option<u32> {
        self.oldest(class)
            .filter(|id| entries.evictable_idle(*id, now).is_some())
    }
}

impl Connections {
    /// Returns the connection to evict for a new one of `service`, or `None` if none is needed or
    /// available. Within a class, the service with the most entries loses its oldest.
    pub(crate) fn next_victim(&mut self, service: VirtualServiceId, now: Instant) -> Option<u32> {
        self.timers
            .next_victim((&self.entries, &self.counts), service, now)
    }

    /// Returns the earliest time at which a table scan or an expiry check may be due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        if self.scan.is_running() || self.counts.clients.is_scanning() || self.sticky.is_scanning()
        {
            return Some(self.latest);
        }
        let sticky = self.sticky.poll_timeout();
        if !self.timers.are_running() {
            return sticky;
        }
        let (timers, mut classes) = (&self.timers, ExpiryQueue::ALL.into_iter());
        let has_queued = classes.any(|it| timers.wheel.len(it) > 0);
        let first = timers.by_deadline.first().filter(|_| has_queued);
        let sweep = first.map(|(end, _)| match self.counts.is_too_full() {
            true => timers.next_sweep,
            false => timers.next_sweep.max(*end),
        });
        let writes = self.writer.poll_timeout(self.latest);
        let all = [timers.wheel.next(), sticky, sweep, writes];
        all.into_iter().flatten().min()
    }

    /// Returns the next expired connection. Each entry examined decrements `budget`.
    ///
    /// The caller must remove it, or call [`leave`](Self::leave) or
    /// [`postpone_sweep`](Timers::postpone_sweep). Otherwise it is returned again.
    pub(crate) fn next_due(
        &mut self,
        now: Instant,
        budget: &mut usize,
        last_use: impl Fn(&FiveTuple) -> Option<Instant>,
    ) -> Option<(u32, Expiry)> {
        self.latest = now;
        if !self.timers.are_running() || self.entries.stale.is_used() {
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
            let stays = entry.may_be_alive()
                || entry.state == FlowState::Unconfirmed
                || self.timers.offers.contains(&entry.offer());
            let limit = match waits {
                true if self.timers.owners.slot(entry.flow.service()).is_some() => ECMP_HOLD_MAX,
                true => HOLD_MAX,
                false => self.timers.protection(entry),
            };
            let end = seen + limit;
            if end > now {
                self.timers.wheel.schedule(id, end);
            } else if waits {
                return Some((id, Expiry::HoldExpired));
            } else if !self.timers.active {
                return Some((id, Expiry::Idle));
            } else if entry.protocol == Protocol::Tcp
                && entry.is_live()
                && !matches!(entry.state, FlowState::HalfOpen | FlowState::Unconfirmed)
                && !planted::is(Bug::SilenceEndsConnection)
            {
                self.set_state(id, FlowState::Silent, seen);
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
        let mut surplus = ExpiryQueue::ALL.into_iter();
        let due = self.timers.next_expired(&self.entries, now).or_else(|| {
            self.counts.is_too_full().then_some(())?;
            surplus.find_map(|class| self.timers.evictable(&self.entries, class, now))
        });
        let Some(id) = due else {
            self.timers.next_sweep = now + SWEEP;
            return None;
        };
        *budget -= 1;
        let due = match self[id].queue() {
            Some(ExpiryQueue::Over) => Expiry::Over,
            Some(ExpiryQueue::Leaving) => Expiry::Leaving,
            Some(_) | None => Expiry::Idle,
        };
        Some((id, due))
    }
}
