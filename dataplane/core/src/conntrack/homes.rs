//! Keeps track of the connections that went to their home server and have no committed record
//! (ADR-0032), and of how long held packets wait for the log.
//!
//! Invariant: the counts match the entries whose state [`SyncState::relies_on_home`].

use std::collections::BTreeSet;
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use super::entry::{Flow, FlowState, SegmentKind, SyncState};
use super::sequence::{Trust, WINDOW};
use super::{Connection, Connections, TICK, ticks};
use crate::hashing::ConfigMap;

/// A connection that ends within this time never reaches the log.
const SHORT: Duration = Duration::from_secs(1);
/// The log is slow once a packet has waited this long and nothing was committed. This is half of
/// the time for which a packet is held.
const SLOW_LOG: Duration = Duration::from_millis(500);

/// The connections at their homes that have no committed record.
#[derive(Debug, Default)]
pub(super) struct Unrecorded {
    len: usize,
    /// Counts of zero are not stored.
    by_service: ConfigMap<VirtualServiceId, u32>,
    /// The IDs of those whose record must be requested when they are old enough.
    lasting: BTreeSet<u32>,
}

impl Unrecorded {
    /// Counts a new entry.
    pub(super) fn add(&mut self, entry: &Connection) {
        if entry.record.relies_on_home() {
            self.len += 1;
            *self.by_service.entry(entry.flow.service()).or_default() += 1;
        }
    }

    /// Stops counting an entry. Call this before it is removed or gets another [`SyncState`].
    pub(super) fn remove(&mut self, id: u32, entry: &Connection) {
        if !entry.record.relies_on_home() {
            return;
        }
        self.len -= 1;
        self.lasting.remove(&id);
        let service = entry.flow.service();
        let count = self.by_service.entry(service).or_default();
        *count -= 1;
        if *count == 0 {
            self.by_service.remove(&service);
        }
    }
}

impl Connections {
    /// Returns the number of connections at their homes that have no committed record.
    pub(crate) const fn unrecorded(&self) -> usize {
        self.unrecorded.len
    }

    /// Returns the number of such connections of a service.
    pub(crate) fn unrecorded_of(&self, service: VirtualServiceId) -> u32 {
        let count = self.unrecorded.by_service.get(&service);
        count.copied().unwrap_or(0)
    }

    /// Returns whether a service has such a connection.
    pub(crate) fn has_unrecorded(&self, service: VirtualServiceId) -> bool {
        self.unrecorded.by_service.contains_key(&service)
    }

    /// Returns the entry with this ID if it is such a connection.
    pub(crate) fn get_unrecorded(&self, id: u32) -> Option<&Connection> {
        self.get(id)
            .filter(|entry| entry.state != FlowState::Gone && entry.record.relies_on_home())
    }

    /// Returns the first connection, at or after ID `from`, that needs a record once it
    /// [`is_old`](Self::is_old).
    pub(crate) fn lasting_from(&self, from: u32) -> Option<u32> {
        self.unrecorded.lasting.range(from..).next().copied()
    }

    /// Returns whether a connection had outlived the short ones at time `at`.
    pub(crate) fn is_old(&self, id: u32, at: Instant) -> bool {
        let (Some(entry), Some(begun)) = (self.get(id), self.begun.get(id as usize)) else {
            return false;
        };
        // A SYN with another number restarts the age, and forged ones must not delay the record.
        entry.trust == Trust::Tentative || TICK * ticks(at).wrapping_sub(*begun) > SHORT
    }

    /// Notes whether the record of a connection at its home is in flight.
    pub(crate) fn set_recording(&mut self, id: u32, is_in_flight: bool) {
        if self.get_unrecorded(id).is_some() {
            self.entries[id as usize].record = if is_in_flight {
                SyncState::Recording
            } else {
                SyncState::Home
            };
            self.update_lasting(id);
        }
    }

    /// Decides whether a connection at its home needs a record, after its state has changed.
    pub(super) fn update_lasting(&mut self, id: u32) {
        let entry = &self.entries[id as usize];
        let lasts = matches!(entry.state, FlowState::Established | FlowState::Idle)
            || entry.may_be_alive()
            || (entry.state.is_closing() && self.is_old(id, entry.seen));
        if lasts && entry.record == SyncState::Home {
            self.unrecorded.lasting.insert(id);
        } else {
            self.unrecorded.lasting.remove(&id);
        }
    }

    /// Returns whether a segment fails to complete the handshake of a connection at its home,
    /// because it does not follow the SYN. It then leaves the entry half-open, and costs no record.
    #[inline]
    pub(crate) fn misses_handshake(&self, id: u32, kind: SegmentKind, sequence: u32) -> bool {
        self.get(id).is_some_and(|entry| {
            entry.state == FlowState::HalfOpen
                && entry.record == SyncState::Home
                && entry.trust == Trust::Full
                && matches!(kind, SegmentKind::Ack | SegmentKind::Data(_))
                && !follows(entry.sequence, sequence)
        })
    }

    /// Returns whether a connection at its home was reset within the time for which a segment has
    /// `waited`. The report of that RST may have overtaken the segment (ADR-0034).
    #[inline]
    pub(crate) fn was_reset_since(&self, id: u32, waited: Duration, now: Instant) -> bool {
        self.get(id).is_some_and(|entry| {
            entry.state == FlowState::Reset
                && entry.record == SyncState::Home
                && now < entry.seen + waited
        })
    }

    /// Returns whether a SYN begins a new connection on the entry of a closed one that was never
    /// recorded. A SYN that precedes the FIN is a delayed duplicate, and the server may still send.
    pub(crate) fn is_reused_home(&self, id: u32, syn: u32) -> bool {
        self.get(id).is_some_and(|entry| {
            entry.record == SyncState::Home
                && entry.is_over()
                && !entry.may_be_alive()
                && !(entry.state.is_closing() && follows(syn, entry.sequence))
        })
    }

    /// Returns whether a connection can be adopted. Forged segments must neither evict other
    /// connections nor take the quarter of the table that is kept free (ADR-0016).
    pub(crate) const fn has_room_to_spare(&self) -> bool {
        self.len() * 4 < self.max * 3
    }

    /// Adds a TCP connection whose SYN this ATM has not tracked. It is half-open if the number of
    /// that `syn` is given, and otherwise established.
    pub(crate) fn adopt_at_home(
        &mut self,
        flow: Flow,
        server: ServerId,
        syn: Option<u32>,
        now: Instant,
    ) -> u32 {
        let state = syn.map_or(FlowState::Established, |_| FlowState::HalfOpen);
        let id = self.insert(
            flow,
            Protocol::Tcp,
            server.into(),
            state,
            SyncState::Home,
            now,
        );
        if let Some(syn) = syn {
            self.set_initial_sequence(id, syn);
        }
        id
    }

    /// Removes the connections at their homes that have no committed record.
    pub(super) fn forget_homes(&mut self) {
        for id in self.slice(0, self.entries.len()) {
            if self.unrecorded.len == 0 {
                return;
            }
            if self.get_unrecorded(id).is_some() {
                self.remove(id);
            }
        }
    }

    /// Applies to a pending connection an open record that a close record follows in the log. The
    /// connection goes on waiting, because its own record comes after both.
    pub(crate) fn confirm_closing(&mut self, id: u32, binding: Binding) {
        self.entries[id as usize].record = SyncState::Reopening;
        self.set_binding(id, binding);
    }

    /// Returns whether a packet has been held for long, and nothing has been committed since.
    pub(crate) fn is_log_slow(&self, now: Instant) -> bool {
        self.waiting_since
            .is_some_and(|since| now.saturating_since(since) > SLOW_LOG)
    }

    /// Notes that the log has committed sync records.
    pub(crate) fn note_commit(&mut self, now: Instant) {
        self.waiting_since = (self.pending > 0).then_some(now);
    }

    /// Notes that a record was refused. A prompt refusal shows that the log works, but a late one
    /// may be a timeout.
    pub(crate) fn note_refusal(&mut self, now: Instant) {
        if !self.is_log_slow(now) && self.pending == 0 {
            self.waiting_since = None;
        }
    }

    /// Returns the most recent time that a caller has passed in.
    pub(crate) const fn latest(&self) -> Instant {
        self.latest
    }
}

/// Returns whether `sequence` is plausible for a connection whose SYN had the number `syn`.
const fn follows(syn: u32, sequence: u32) -> bool {
    sequence.wrapping_sub(syn).wrapping_sub(1) < WINDOW
}
