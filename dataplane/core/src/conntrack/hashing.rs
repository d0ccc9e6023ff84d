//! Tracks connections that were sent to their hashed server and have no committed record
//! (ADR-0032).
//!
//! Invariant: the counts match the entries for which [`SyncState::relies_on_hashing`] is true.

use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::ids::{ServerId, VirtualServiceId};

use super::entry::{FlowState, LINGER};
use super::sequence::{Trust, WINDOW};
use super::{Connection, Connections, SyncState};
use crate::flow::Flow;
use crate::hashing::ConfigMap;
use crate::transport::SegmentKind;

/// The connections on their hashed servers that have no committed record.
#[derive(Debug, Default)]
pub(crate) struct Unrecorded {
    len: usize,
    /// The number of unrecorded connections per service. Zero counts are not stored.
    by_service: ConfigMap<VirtualServiceId, u32>,
}

impl Unrecorded {
    /// Counts a new entry.
    pub(super) fn add(&mut self, entry: &Connection) {
        if entry.record.relies_on_hashing() {
            self.len += 1;
            *self.by_service.entry(entry.flow.service()).or_default() += 1;
        }
    }

    /// Stops counting an entry. Call this before removing the entry or changing its [`SyncState`].
    pub(super) fn remove(&mut self, entry: &Connection) {
        if !entry.record.relies_on_hashing() {
            return;
        }
        self.len -= 1;
        let service = entry.flow.service();
        let count = self.by_service.entry(service).or_default();
        *count -= 1;
        if *count == 0 {
            self.by_service.remove(&service);
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of unrecorded connections of a service.
    pub(crate) fn count(&self, service: VirtualServiceId) -> u32 {
        self.by_service.get(&service).copied().unwrap_or(0)
    }
}

impl Connection {
    /// Returns whether this is a connection on its hashed server that has no committed record.
    pub(crate) fn is_hashed(&self) -> bool {
        self.state != FlowState::Gone && self.record.relies_on_hashing()
    }

    /// Returns true if a segment has the wrong sequence number to complete the handshake of an
    /// unrecorded connection. The entry then stays half-open and unrecorded.
    #[inline]
    pub(crate) fn misses_handshake(&self, kind: SegmentKind, sequence: u32) -> bool {
        self.state == FlowState::HalfOpen
            && matches!(self.record, SyncState::Hashed | SyncState::Noted)
            && self.trust == Trust::Full
            && matches!(kind, SegmentKind::Ack | SegmentKind::Data(_))
            && !follows(self.sequence, sequence)
    }

    /// Returns whether an unrecorded connection was reset within the last `waited`, the
    /// time that a segment spent in the socket. The fast path's report of the RST may have
    /// overtaken that segment (ADR-0065).
    #[inline]
    pub(crate) fn was_reset_since(&self, waited: Duration, now: Instant) -> bool {
        self.state == FlowState::Reset
            && matches!(self.record, SyncState::Hashed | SyncState::Noted)
            && now < self.seen + waited
    }

    /// Returns whether a SYN starts a new connection that reuses a closed, unrecorded entry. A SYN
    /// whose sequence number precedes the FIN's is only a delayed duplicate, and the server may
    /// still be sending on the old connection.
    pub(crate) fn is_reused_hashed(&self, syn: u32) -> bool {
        self.record == SyncState::Hashed && self.is_reused(syn)
    }

    /// Like [`Self::is_reused_hashed`] for any entry, but false while the client has just
    /// acknowledged data on a half-closed connection.
    pub(crate) fn is_reused_after_pause(&self, syn: u32, now: Instant) -> bool {
        self.is_reused(syn) && (!self.state.is_closing() || now >= self.seen + LINGER)
    }

    fn is_reused(&self, syn: u32) -> bool {
        self.is_over()
            && !self.may_be_alive()
            && !(self.state.is_closing() && follows(syn, self.sequence))
    }
}

impl Connections {
    /// Adds a TCP connection whose SYN this ATM has not tracked. It is half-open if `syn` gives the
    /// SYN's sequence number, and otherwise established.
    pub(crate) fn adopt_hashed(
        &mut self,
        flow: Flow,
        server: ServerId,
        syn: Option<u32>,
        now: Instant,
    ) -> u32 {
        let state = syn.map_or(FlowState::Established, |_| FlowState::HalfOpen);
        let owner = (flow, server.into());
        let id = self.insert(owner, Protocol::Tcp, state, SyncState::Hashed, now);
        if let Some(syn) = syn {
            self.set_initial_sequence(id, syn);
        }
        id
    }
}

/// Returns whether `sequence` is plausible for a connection whose SYN had the number `syn`.
const fn follows(syn: u32, sequence: u32) -> bool {
    sequence.wrapping_sub(syn).wrapping_sub(1) < WINDOW
}
