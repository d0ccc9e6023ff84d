//! Distinguishes a client's own FIN, RST or SYN from one that was forged without knowledge of the
//! connection's sequence numbers (ADR-0016, "Blind packets").
//!
//! The ATM sees neither the server's window nor the packets that take the fast path. It has only
//! the sequence number of the SYN, so it trusts a FIN or an RST within [`WINDOW`] of that number.
//! The number is discarded after the first miss, so an attacker has a single guess.

use model::Instant;

use super::Connections;
use super::entries::TICK;
use super::entry::{FlowState, SegmentKind};

/// The size of the sequence window. A blind guess hits it with a probability of 1 in 4,096. If a
/// client sends more bytes than this, its FIN is not trusted, so its entry remains for
/// `ConnectionTimeout` after closing.
pub(super) const WINDOW: u32 = 1 << 20;

/// The level of trust in an entry's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// No sequence number is known: this ATM did not see the SYN, or a segment missed the window.
    None,
    /// The number comes from a SYN that matched an entry which may still be in use. Every segment
    /// must be checked, so the connection stays off the fast path. If all segments fall within the
    /// window for `ConnectionTimeout`, the earlier connection has timed out.
    Tentative,
    /// The number is from the SYN that opened the connection.
    Full,
}

impl Connections {
    /// Records the sequence number of the segment that opened a connection.
    pub(crate) fn set_initial_sequence(&mut self, id: u32, sequence: u32) {
        let entry = &mut self.entries[id];
        (entry.sequence, entry.trust) = (sequence, Trust::Full);
    }

    /// Checks a sequence number sent by the connection's initiator. Call this before
    /// [`touch`](Self::touch), which uses the result.
    // Inlined, because most packets need no check.
    #[inline]
    pub(crate) fn check_sequence(
        &mut self,
        id: u32,
        kind: SegmentKind,
        sequence: u32,
        now: Instant,
    ) {
        let is_plain = matches!(kind, SegmentKind::Ack | SegmentKind::Data(_));
        if !is_plain || !self[id].may_offload() {
            self.update_trust(id, kind, sequence, now);
        }
    }

    fn update_trust(&mut self, id: u32, kind: SegmentKind, sequence: u32, now: Instant) {
        let is_tentative = self[id].trust == Trust::Tentative;
        let is_proven = is_tentative && self.entries.age(id, now) > self.timers.timeout + TICK;
        let entry = &mut self.entries[id];
        if is_tentative {
            if kind != SegmentKind::Syn && sequence.wrapping_sub(entry.sequence) >= WINDOW {
                entry.trust = Trust::None;
            } else if is_proven {
                entry.trust = Trust::Full;
            }
        }
        match kind {
            // The previous connection on these ports closed with a valid sequence number.
            SegmentKind::Syn if entry.is_over() && entry.trust != Trust::None => {
                entry.sequence = sequence;
            }
            SegmentKind::Syn if entry.trust == Trust::None || sequence != entry.sequence => {
                (entry.sequence, entry.trust) = (sequence, Trust::Tentative);
                if entry.state == FlowState::Established {
                    self.fast_path.withdraw(id, entry.owner());
                }
                self.entries.restart_age(id, now);
            }
            SegmentKind::Fin(_) | SegmentKind::Reset
                if !entry.is_over() && sequence.wrapping_sub(entry.sequence) >= WINDOW =>
            {
                entry.trust = Trust::None;
            }
            SegmentKind::Syn
            | SegmentKind::Fin(_)
            | SegmentKind::Reset
            | SegmentKind::Ack
            | SegmentKind::Data(_) => {}
        }
    }
}
