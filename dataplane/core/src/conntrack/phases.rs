//! Replicates which connections have closed or gone idle, and since when (ADR-0016).
//!
//! Invariant: on the ATM that forwards a connection, an update is scheduled whenever the phase in
//! its record may differ from its real one.

use std::collections::BinaryHeap;
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::ConnectionKey;
use model::connections::ecmp::RefSet;
use model::connections::phase::{Phase, Update};
use model::planted::{self, Bug};

use super::doubt::Doubt;
use super::entry::FlowState;
use super::sequence::Trust;
use super::wheel::Wheel;
use super::{Connection, Connections, Entries, Timers};

/// Updates wait for the next multiple of this interval, so that they share a log entry.
const INTERVAL_NS: u64 = 1_000_000_000;
/// Only this many wait for one interval. A handover then has room for all that are left.
const WAITING_MAX: u32 = 512;
/// A handshake is reported only if it takes longer than a retransmission (RFC 6298 §2.1).
const HANDSHAKE_DELAY: Duration = Duration::from_secs(2);
/// Silence is reported after 1/`IDLE_PART` of the idle timeout, and no earlier than
/// `IDLE_DELAY_MIN`. Otherwise each ordinary keepalive would cost two records.
const IDLE_PART: u32 = 8;
const IDLE_DELAY_MIN: Duration = Duration::from_mins(2);
/// An update that is not committed by then is repeated. That is enough for several elections.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Phases {
    /// See [`ForwardingTable::replicates_phases`](crate::ForwardingTable::replicates_phases).
    pub(super) is_enabled: bool,
    updates: Wheel,
    /// The end of the current interval, and the number of updates that wait for it.
    waiting: (Instant, u32),
    /// The inherited entries that are not yet at their place in their queue, by their last packet.
    unsorted: BinaryHeap<(Instant, u32)>,
}

impl Phases {
    pub(super) fn new() -> Self {
        Self {
            is_enabled: false,
            updates: Wheel::new(),
            waiting: (Instant::BOOT, 0),
            unsorted: BinaryHeap::new(),
        }
    }

    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        match self.unsorted.is_empty() {
            true => self.updates.next(),
            false => Some(now),
        }
    }

    pub(super) fn cancel(&mut self, id: u32) {
        self.updates.cancel(id);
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

    /// Schedules an update after a connection's state or its time of last use has changed.
    pub(super) fn schedule(&mut self, id: u32, entry: &Connection, timers: &Timers, now: Instant) {
        if !timers.active || entry.is_leaving() {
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
        self.updates.schedule(id, due);
    }

    /// Returns whether a connection has changed while phases were not replicated.
    pub(super) fn has_missed(&self, id: u32, entry: &Connection) -> bool {
        !entry.has_current_record() && !self.updates.is_scheduled(id)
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
        self.is_enabled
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

    fn phase(&self) -> Phase {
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

    fn update(&self, now: Instant) -> (ConnectionKey, Update) {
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
    /// Passes the updates that are due to `send`, which returns false if the queue is full. Each
    /// entry examined decrements `budget`.
    pub(crate) fn send_updates(
        &mut self,
        now: Instant,
        budget: &mut usize,
        mut send: impl FnMut(ConnectionKey, Update) -> bool,
    ) {
        while self.timers.active
            && !self.entries.stale.has_any()
            && *budget > 0
            && let Some(id) = self.phases.updates.pop(now)
        {
            *budget -= 1;
            let entry = &self.entries[id];
            if !self.phases.is_reported(entry, &self.timers) {
                continue;
            }
            let (earliest, (key, update)) =
                (entry.earliest_update(&self.timers), entry.update(now));
            if earliest > now {
                self.phases.updates.schedule(id, round_up(earliest));
                continue;
            }
            // A record that opens or closes the connection is under way, and says more.
            if !entry.is_leaving() && !entry.waits() && send(key, update) {
                self.entries.get_mut(id).requested_phase = update.phase;
            }
            self.phases.updates.schedule(id, round_up(now + RETRY));
        }
    }

    /// Lists the updates that are not committed yet, for a handover.
    pub(crate) fn pending_updates(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (ConnectionKey, Update)> {
        let is_wanted = !planted::is(Bug::UpdatesNotHandedOver);
        let ids = self.phases.updates.scheduled();
        ids.filter(move |id| is_wanted && !self.entries.stale.contains(*id))
            .map(move |id| self[id].update(now))
    }

    /// Returns the update that a record needs which is made in a handover.
    pub(crate) fn first_update(&self, id: u32, now: Instant) -> Option<(ConnectionKey, Update)> {
        Some(self[id].update(now))
            .filter(|(_, it)| self.phases.is_enabled && it.phase != Phase::Active)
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
        if entry.has_current_record() {
            self.phases.cancel(id);
        } else if is_inherited && self.timers.active && !self.phases.updates.is_scheduled(id) {
            self.restore_phase(id, now);
        } else {
            self.phases
                .schedule(id, &self.entries[id], &self.timers, self.latest);
        }
    }

    /// Takes over a connection in the phase of its record.
    pub(super) fn restore_phase(&mut self, id: u32, now: Instant) {
        self.set_doubt(id, Doubt::None);
        let entry = &self.entries[id];
        // If this ATM succeeds itself, it may have seen a packet that the record does not show.
        let is_revived = self.phases.updates.is_scheduled(id) && entry.is_established();
        // Behind ECMP, a connection reuses a closed record without waiting for its update.
        let is_ecmp = self.timers.owners.slot(entry.flow.service()).is_some();
        let is_protected = now < entry.seen + self.timers.protection(entry);
        let (state, trust) = match (entry.recorded_phase, entry.protocol) {
            _ if is_revived || planted::is(Bug::PhaseNotInherited) => {
                (FlowState::Inherited, Trust::None)
            }
            (Phase::Active, Protocol::Tcp)
                if !self.phases.is_enabled && !planted::is(Bug::OldRecordsCounted) =>
            {
                (FlowState::Unconfirmed, Trust::None)
            }
            (Phase::Active, _) => (FlowState::Inherited, Trust::None),
            (Phase::Starting, Protocol::Udp) => (FlowState::Exchange, Trust::None),
            (_, Protocol::Udp) => (FlowState::Idle, Trust::None),
            (Phase::Idle, _) => (FlowState::Silent, Trust::None),
            (Phase::Starting, _) if !is_ecmp => (FlowState::HalfOpen, Trust::None),
            (Phase::Closed, _) if !is_ecmp => (FlowState::Closing, Trust::Full),
            _ if is_protected => (FlowState::Closing, Trust::None),
            _ => (FlowState::Idle, Trust::None),
        };
        // A handshake could not complete during the outage, so it gets its time again.
        let starts_again = state.is_inherited() || state == FlowState::HalfOpen;
        let seen = if starts_again { now } else { entry.seen };
        let entry = &mut self.entries.slots[id as usize];
        (entry.trust, entry.requested_phase) = (trust, entry.recorded_phase);
        if trust == Trust::Full {
            // The number of its FIN is unknown. A secret one leaves a forger nothing to aim at.
            entry.sequence = self.entries.seed.sign(&entry.flow);
        }
        self.set_state(id, state, seen);
        if self[id].has_current_record() {
            self.phases.cancel(id);
        }
        if !starts_again && self.timers.active {
            self.phases.unsorted.push((seen, id));
        }
    }
}

const fn round_up(at: Instant) -> Instant {
    Instant::from_nanos(at.as_nanos().next_multiple_of(INTERVAL_NS))
}
