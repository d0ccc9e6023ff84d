//! The one writer of records: it compares each entry with what the log has, and requests the
//! difference until it is committed (ADR-0016, ADR-0066).
//!
//! Invariant: on the ATM that forwards a connection, a write is scheduled whenever its record may
//! have to change. A key's opens and closes alternate: the next is requested only when the last has
//! been applied, so a lost or repeated request does no harm.

use std::collections::BinaryHeap;
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::ecmp::RefSet;
use model::connections::phase::{Phase, Update};
use model::connections::{ConnectionChange, ConnectionKey};
use model::planted::{self, Bug};

use super::doubt::Doubt;
use super::entries::{SHORT, TICK};
use super::entry::FlowState;
use super::id_set::IdSet;
use super::sequence::Trust;
use super::wheel::Wheel;
use super::{Connection, Connections, Entries, SyncEvent, SyncState, Timers};

/// Updates wait for the next multiple of this interval, so that they share a log entry.
const INTERVAL_NS: u64 = 1_000_000_000;
/// Only this many wait for one interval. A handover then has room for all that are left.
const WAITING_MAX: u32 = 512;
/// Long-lived connections wait for the next multiple of the first interval, so that they share a
/// page on each disk. The second applies after [`WAITING_MAX`] of them in one interval.
const OPEN_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_millis(250)];
/// After this wait, the next full second will do too. Ages are rounded, so a whole first interval
/// could delay a record beyond the documented 3 s.
const OPEN_SLACK: Duration = Duration::from_millis(700);
/// A handshake is reported only if it takes longer than a retransmission (RFC 6298 §2.1).
const HANDSHAKE_DELAY: Duration = Duration::from_secs(2);
/// Silence is reported after 1/`IDLE_PART` of the idle timeout, and no earlier than
/// `IDLE_DELAY_MIN`. Otherwise each ordinary keepalive would cost two records.
const IDLE_PART: u32 = 8;
const IDLE_DELAY_MIN: Duration = Duration::from_mins(2);
/// A request that is not committed by then is repeated. That is enough for several elections.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Writer {
    /// See [`ForwardingTable::replicates_phases`](crate::ForwardingTable::replicates_phases).
    pub(super) has_phases: bool,
    /// Set from format level 3 on, where a SYN flood leaves no records.
    pub(super) has_notes: bool,
    /// Set if this ATM is the only voter, so that a crash ends its notes.
    is_lone: bool,
    due: Wheel,
    /// The entries that need a record however short their connections are.
    owed: IdSet,
    /// Those that have not been tried yet. The wheel would delay them by up to a tick.
    untried: Vec<u32>,
    /// The end of an interval, the open records requested in it, and until when they count as many.
    opens: (Instant, u32, Instant),
    /// The end of the current interval, and the number of updates that wait for it.
    waiting: (Instant, u32),
    /// The inherited entries that are not yet at their place in their queue, by their last packet.
    unsorted: BinaryHeap<(Instant, u32)>,
}

impl Writer {
    pub(super) fn new() -> Self {
        Self {
            has_phases: false,
            has_notes: false,
            is_lone: false,
            due: Wheel::new(),
            owed: IdSet::default(),
            untried: Vec::new(),
            opens: (Instant::BOOT, 0, Instant::BOOT),
            waiting: (Instant::BOOT, 0),
            unsorted: BinaryHeap::new(),
        }
    }

    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        match self.unsorted.is_empty() && self.untried.is_empty() {
            true => self.due.next(),
            false => Some(now),
        }
    }

    pub(super) fn cancel(&mut self, id: u32) {
        self.due.cancel(id);
        self.owed.remove(id);
    }

    fn pop(&mut self, now: Instant) -> Option<u32> {
        let owed = std::iter::from_fn(|| self.untried.pop()).find(|id| self.owed.contains(*id));
        let owed = owed.inspect(|id| self.due.cancel(*id));
        owed.or_else(|| self.due.pop(now))
    }

    fn next_interval(&mut self, now: Instant) -> Instant {
        let end = round_up(now);
        let count = if self.waiting.0 == end {
            self.waiting.1
        } else {
            0
        };
        self.waiting = (end, count.saturating_add(1));
        if count < WAITING_MAX { end } else { now }
    }

    fn count_open(&mut self, now: Instant) {
        let (end, count, busy_until) = &mut self.opens;
        if *end <= now {
            (*end, *count) = (now + OPEN_INTERVALS[0], 0);
        }
        *count += 1;
        if *count >= WAITING_MAX {
            *busy_until = now + OPEN_INTERVALS[0];
        }
    }

    fn schedule_update(&mut self, id: u32, entry: &Connection, timers: &Timers, now: Instant) {
        if entry.is_leaving() {
            return;
        }
        let is_active = entry.phase() == Phase::Active;
        if !self.is_reported(entry, timers)
            || (is_active && (entry.has_current_record() || planted::is(Bug::RevivalNotReplicated)))
        {
            return self.cancel(id);
        }
        let due = match entry.earliest_update(timers) {
            _ if is_active && entry.protocol == Protocol::Tcp => now,
            later if later > now => round_up(later),
            _ => self.next_interval(now),
        };
        self.due.schedule(id, due);
    }

    /// Returns whether a connection has changed while phases were not replicated.
    pub(super) fn has_missed(&self, id: u32, entry: &Connection) -> bool {
        !entry.has_current_record() && !self.due.is_scheduled(id)
    }

    /// Moves up to `count` inherited entries to their places in their queues, the youngest first.
    pub(super) fn sort_inherited(&mut self, count: u32, entries: &Entries, timers: &mut Timers) {
        for _ in 0..count {
            let Some((seen, id)) = self.unsorted.pop() else {
                return self.unsorted.shrink_to_fit();
            };
            if entries[id].seen == seen {
                timers.prepend(id, &entries[id]);
            }
        }
    }

    /// Returns whether this ATM sees all packets of a recorded connection.
    fn is_reported(&self, entry: &Connection, timers: &Timers) -> bool {
        let is_only_user = |slot| entry.users == RefSet::only(slot);
        self.has_phases
            && entry.record.is_recorded()
            && entry.state != FlowState::Remote
            && timers
                .owners
                .slot(entry.flow.service())
                .is_none_or(is_only_user)
    }
}

impl Connection {
    /// Returns whether a successor may take this connection for closed.
    pub(crate) fn is_recorded_as_closed(&self) -> bool {
        self.recorded_phase == Phase::Closed || self.requested_phase == Phase::Closed
    }

    pub(super) fn phase(&self) -> Phase {
        use FlowState::*;
        match self.state {
            // Only its own packets may change what a successor does with a connection.
            _ if self.may_be_alive() || self.doubt == Doubt::ClosedByServer => Phase::Unconfirmed,
            Gone | Pending | Established | Inherited | Remote => Phase::Active,
            HalfOpen | Exchange => Phase::Starting,
            Unconfirmed => Phase::Unconfirmed,
            Idle if self.protocol == Protocol::Tcp => Phase::Unconfirmed,
            Silent | Idle => Phase::Idle,
            Leaving if self.protocol == Protocol::Udp => Phase::Starting,
            Closing | Finishing | HalfClosed | Reset | Leaving => Phase::Closed,
        }
    }

    fn has_current_record(&self) -> bool {
        self.recorded_phase == self.phase() && self.requested_phase == self.recorded_phase
    }

    pub(super) fn update(&self, now: Instant) -> (ConnectionKey, Update) {
        let idle = now.saturating_since(self.seen).as_secs();
        let (phase, idle_seconds) = (self.phase(), idle.try_into().unwrap_or(u16::MAX));
        (
            self.flow.key(),
            Update {
                phase,
                idle_seconds,
            },
        )
    }

    fn earliest_update(&self, timers: &Timers) -> Instant {
        if self.is_half_open() && !self.is_recorded_as_closed() {
            self.seen + HANDSHAKE_DELAY
        } else if self.phase() == Phase::Idle && self.recorded_phase == Phase::Active {
            self.seen + (timers.idle_timeout(self) / IDLE_PART).max(IDLE_DELAY_MIN)
        } else {
            self.seen
        }
    }
}

impl Connections {
    /// Schedules a write after a connection's state, record or time of last use has changed.
    #[inline]
    pub(super) fn schedule_write(&mut self, id: u32) {
        let (entry, now) = (&self.entries[id], self.latest);
        if !self.timers.active {
            return;
        }
        let is_urgent =
            self.writer.is_lone && entry.record == SyncState::Noted && now >= self.writer.opens.2;
        let is_unrecorded = matches!(entry.record, SyncState::Hashed | SyncState::Noted);
        let due = match is_unrecorded {
            true if is_urgent && entry.is_established() && !self.writer.owed.contains(id) => {
                return self.record_soon(id);
            }
            true if self.needs_record(id) => self.open_due(id, now),
            true => return self.writer.due.cancel(id),
            false if self.request_in_flight(id).is_some() => now + RETRY,
            false => return self.writer.schedule_update(id, entry, &self.timers, now),
        };
        if !self.writer.due.is_scheduled(id) {
            self.writer.due.schedule(id, due);
        }
    }

    /// Has each noted connection recorded as soon as it is established, unless there are many.
    pub(crate) const fn set_lone(&mut self, is_lone: bool) {
        self.writer.is_lone = is_lone;
    }

    /// Has an unrecorded connection recorded at once, even if it is young or closed.
    pub(crate) fn record_soon(&mut self, id: u32) {
        if matches!(self[id].record, SyncState::Hashed | SyncState::Noted) {
            self.writer.owed.insert(id);
            self.writer.untried.push(id);
        }
    }

    /// Returns whether an unrecorded connection is neither closed nor a single UDP exchange.
    pub(crate) fn is_unfinished(&self, id: u32) -> bool {
        self[id].is_half_open() || self[id].record.is_requested() || self.may_last(id)
    }

    fn may_last(&self, id: u32) -> bool {
        let entry = &self[id];
        entry.state.is_connected()
            || entry.state == FlowState::Idle
            || entry.may_be_alive()
            || (entry.state.is_closing() && self.is_old(id, entry.seen))
    }

    fn needs_record(&self, id: u32) -> bool {
        let is_owed = || self.writer.owed.contains(id) && !self[id].is_leaving();
        (self.may_last(id) || is_owed()) && !planted::is(Bug::LongLivedNotRecorded)
    }

    fn is_ripe(&self, id: u32, now: Instant) -> bool {
        self.writer.owed.contains(id) || self.is_old(id, now) || planted::is(Bug::ShortRecorded)
    }

    fn open_due(&self, id: u32, now: Instant) -> Instant {
        if self.writer.owed.contains(id) || planted::is(Bug::ShortRecorded) {
            return now;
        }
        let old_at = now + (SHORT + TICK).saturating_sub(self.age(id, now));
        let interval = OPEN_INTERVALS[usize::from(now < self.writer.opens.2)];
        let interval = u64::try_from(interval.as_nanos()).unwrap_or(INTERVAL_NS);
        let shared = Instant::from_nanos((old_at.as_nanos() + 1).next_multiple_of(interval));
        shared.min(round_up(old_at + OPEN_SLACK))
    }

    /// Returns the open or close that awaits its commit. ECMP has its own requests, and expiry
    /// repeats the close of a tombstone.
    fn request_in_flight(&self, id: u32) -> Option<ConnectionChange> {
        let entry = &self[id];
        let is_ecmp = || self.timers.owners.slot(entry.flow.service()).is_some();
        if entry.record == SyncState::CloseRequested {
            return (!entry.is_leaving() && !is_ecmp())
                .then(|| ConnectionChange::Close(entry.flow.key()));
        }
        let is_open = entry.record.is_requested() && !(entry.waits() && is_ecmp());
        is_open.then(|| ConnectionChange::Open(entry.flow.key(), entry.binding))
    }

    /// Passes the changes that are due to `send`, which returns false if the queue is full. Each
    /// entry examined decrements `budget`.
    pub(crate) fn write_due(
        &mut self,
        now: Instant,
        budget: &mut usize,
        mut send: impl FnMut(ConnectionChange) -> bool,
    ) {
        while self.timers.active
            && !self.entries.stale.is_used()
            && *budget > 0
            && let Some(id) = self.writer.pop(now)
        {
            *budget -= 1;
            if matches!(self[id].record, SyncState::Hashed | SyncState::Noted) {
                self.write_open(id, now, &mut send);
            } else if let Some(request) = self.request_in_flight(id) {
                let _repeated_anyway = send(request);
                self.writer.due.schedule(id, round_up(now + RETRY));
            } else {
                self.write_update(id, now, &mut send);
            }
        }
    }

    fn write_open(&mut self, id: u32, now: Instant, send: impl FnOnce(ConnectionChange) -> bool) {
        let ((flow, binding), record) = (self[id].owner(), self[id].record);
        if !self.needs_record(id) || !self.is_ripe(id, now) {
            self.schedule_write(id);
        } else if record == SyncState::Hashed && self.owners().slot(flow.service()).is_some() {
            self.sync(id, SyncEvent::KeptAsHashed);
        } else if send(ConnectionChange::Open(flow.key(), binding)) {
            self.sync(id, SyncEvent::OpenRequested);
            self.writer.count_open(now);
        } else {
            self.writer.due.schedule(id, now + OPEN_INTERVALS[1]);
        }
    }

    fn write_update(&mut self, id: u32, now: Instant, send: impl FnOnce(ConnectionChange) -> bool) {
        let entry = &self.entries[id];
        if !self.writer.is_reported(entry, &self.timers) {
            return;
        }
        let (earliest, (key, update)) = (entry.earliest_update(&self.timers), entry.update(now));
        if earliest > now {
            return self.writer.due.schedule(id, round_up(earliest));
        }
        // A record that opens or closes the connection is under way, and says more.
        if !entry.is_leaving() && !entry.waits() && send(ConnectionChange::Update(key, update)) {
            self.entries.get_mut(id).requested_phase = update.phase;
        }
        self.writer.due.schedule(id, round_up(now + RETRY));
    }

    /// Lists the updates that are not committed yet, for a handover.
    pub(crate) fn pending_updates(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (ConnectionKey, Update)> {
        let is_wanted = !planted::is(Bug::UpdatesNotHandedOver);
        let ids = self.writer.due.scheduled();
        ids.filter(move |id| is_wanted && !self.entries.stale.contains(*id))
            .filter(|id| self.writer.is_reported(&self[*id], &self.timers))
            .map(move |id| self[id].update(now))
    }

    /// Returns the update that a record needs which is made in a handover.
    pub(crate) fn first_update(&self, id: u32, now: Instant) -> Option<(ConnectionKey, Update)> {
        Some(self[id].update(now))
            .filter(|(_, it)| self.writer.has_phases && it.phase != Phase::Active)
    }

    /// Applies a committed update. Any other record of the connection counts as the default one.
    pub(crate) fn apply_update(&mut self, id: u32, update: Update, now: Instant) {
        self.latest = now;
        let is_inherited = self[id].state == FlowState::Inherited;
        let is_ours = self.timers.active && !is_inherited && self[id].state != FlowState::Remote;
        let entry = self.entries.get_mut(id);
        if entry.requested_phase == entry.recorded_phase {
            entry.requested_phase = update.phase;
        }
        entry.recorded_phase = update.phase;
        if !is_ours && update.phase != Phase::Active {
            let idle_ns = u64::from(update.idle_seconds) * 1_000_000_000;
            entry.seen = Instant::from_nanos(now.as_nanos().saturating_sub(idle_ns));
        }
        self.entries.noted.touch(id);
        if self.request_in_flight(id).is_some() {
            self.schedule_write(id);
        } else if self[id].has_current_record() {
            self.writer.cancel(id);
        } else if is_inherited && self.timers.active && !self.writer.due.is_scheduled(id) {
            self.restore_phase(id, now);
        } else {
            self.schedule_write(id);
        }
    }

    /// Takes over a connection in the phase of its record.
    pub(super) fn restore_phase(&mut self, id: u32, now: Instant) {
        let entry = self.entries.get_mut(id);
        entry.requested_phase = entry.recorded_phase;
        let phase = match entry.recorded_phase {
            // If this ATM succeeds itself, it may have seen a packet that the record does not show.
            _ if entry.is_established()
                && entry.record.is_recorded()
                && self.writer.due.is_scheduled(id) =>
            {
                Some(Phase::Active)
            }
            _ if planted::is(Bug::PhaseNotInherited) => Some(Phase::Active),
            Phase::Active
                if entry.protocol == Protocol::Tcp
                    && !self.writer.has_phases
                    && !planted::is(Bug::OldRecordsCounted) =>
            {
                None
            }
            // A stalled log may lack the end of the handshake.
            Phase::Starting if entry.protocol == Protocol::Tcp && self.writer.has_notes => None,
            Phase::Active | Phase::Starting | Phase::Closed | Phase::Unconfirmed | Phase::Idle => {
                Some(entry.recorded_phase)
            }
        };
        self.restore(id, phase, now);
        if self[id].record.is_recorded()
            && self[id].has_current_record()
            && self.request_in_flight(id).is_none()
        {
            self.writer.cancel(id);
        }
    }

    /// Takes over a connection in this phase, or in an unknown one.
    pub(super) fn restore(&mut self, id: u32, phase: Option<Phase>, now: Instant) {
        self.set_doubt(id, Doubt::None);
        let entry = &self.entries[id];
        // Behind ECMP, a connection reuses a closed record without waiting for its update.
        let is_ecmp = self.timers.owners.slot(entry.flow.service()).is_some();
        let is_protected = now < entry.seen + self.timers.protection(entry);
        let (state, trust) = match (phase, entry.protocol) {
            (None, Protocol::Tcp) => (FlowState::Unconfirmed, Trust::None),
            (Some(Phase::Active), _) => (FlowState::Inherited, Trust::None),
            (None | Some(Phase::Starting), Protocol::Udp) => (FlowState::Exchange, Trust::None),
            (_, Protocol::Udp) => (FlowState::Idle, Trust::None),
            (Some(Phase::Idle), _) => (FlowState::Silent, Trust::None),
            (Some(Phase::Starting), _) if !is_ecmp => (FlowState::HalfOpen, Trust::None),
            (Some(Phase::Closed), _) if !is_ecmp => (FlowState::Closing, Trust::Full),
            _ if is_protected => (FlowState::Closing, Trust::None),
            _ => (FlowState::Idle, Trust::None),
        };
        // A handshake could not complete during the outage, so it gets its time again.
        let starts_again = state.is_inherited() || state == FlowState::HalfOpen;
        let seen = if starts_again { now } else { entry.seen };
        let entry = &mut self.entries.slots[id as usize];
        entry.trust = trust;
        if trust == Trust::Full {
            // The number of its FIN is unknown. A secret one leaves a forger nothing to aim at.
            entry.sequence = self.entries.seed.sign(&entry.flow);
        }
        let since = self.known_since(id);
        self.set_state(id, state, seen);
        self.entries.inherit_story(id, since);
        if !starts_again && self.timers.active {
            self.writer.unsorted.push((seen, id));
        }
    }
}

const fn round_up(at: Instant) -> Instant {
    Instant::from_nanos(at.as_nanos().next_multiple_of(INTERVAL_NS))
}
