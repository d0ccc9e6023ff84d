//! Distinguishes a client's own FIN, RST or SYN from one that was forged without knowledge of the
//! connection's sequence numbers (ADR-0016, "Blind packets").
//!
//! The ATM sees neither the server's window nor the packets that take the fast path. It has only
//! the sequence number of the SYN, so it trusts a FIN or an RST within [`WINDOW`] of that number.
//! The number is discarded after the first miss, so an attacker has a single guess.
//!
//! Without a number, only the client can say whether a SYN replaces an earlier connection. The ATM
//! then challenges it, as a server would (RFC 9293 §3.5.1).

use std::time::Duration;

use model::Instant;

use super::entries::TICK;
use super::entry::FlowState;
use super::{Connection, Connections, Entries};
use crate::flow::REPEAT_WINDOW;
use crate::transport::SegmentKind;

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
    /// The client has answered a challenge, and so has no connection on these ports. Its next SYN
    /// opens one. In place of a number, the entry has the time of the answer in milliseconds.
    Refuted,
}

/// Linux repeats a SYN at once after a challenge, but only if it has not retransmitted it before. A
/// retransmission by timer comes a second or more after its predecessor (RFC 6298 §2.1).
const PROMPT_MS: u32 = 300;

/// The time after which a server has given up a handshake. Linux does so after 63 s.
const HANDSHAKE_MAX: Duration = Duration::from_secs(64);

#[expect(clippy::cast_possible_truncation, reason = "only differences are used")]
fn milliseconds(now: Instant) -> u32 {
    now.saturating_since(Instant::BOOT).as_millis() as u32
}

impl Connection {
    /// Returns whether this connection is closed, and a SYN-ACK answers a SYN that was not its own.
    pub(crate) fn is_replaced_by(&self, acknowledgement: u32) -> bool {
        let distance = acknowledgement.wrapping_sub(self.sequence).cast_signed();
        self.is_over() && !self.may_be_alive() && distance.unsigned_abs() > WINDOW
    }

    /// Returns whether a SYN after a challenge may go to another server. It may not if the old
    /// server could still have its handshake, because the two SYN-ACKs would race (P2).
    pub(crate) fn may_move_after_challenge(&self, now: Instant) -> bool {
        self.is_refuted()
            && (milliseconds(now).wrapping_sub(self.sequence) < PROMPT_MS
                || now >= self.seen + HANDSHAKE_MAX)
    }

    /// Returns whether another ATM may have forwarded a SYN whose copy or SYN-ACK can still arrive.
    pub(crate) fn may_have_foreign_syn(&self, now: Instant) -> bool {
        let is_foreign = self.state.is_inherited() || self.state == FlowState::Remote;
        is_foreign && now < self.seen + REPEAT_WINDOW
    }

    /// Returns whether a SYN with this number leaves it open if the entry's connection has ended.
    /// A retransmitted SYN does not, so that a client whose challenge is lost is still served.
    pub(crate) fn is_doubtful(&self, syn: u32, now: Instant) -> bool {
        let is_repeated =
            (self.trust != Trust::None && self.sequence == syn) || self.may_have_foreign_syn(now);
        let may_live = self.may_be_alive() || (self.is_open() && !self.is_half_open());
        may_live && !is_repeated && !self.is_refuted() && !self.is_busy(now)
    }
}

impl Entries {
    /// Records the sequence number of the segment that opened a connection.
    pub(crate) fn set_initial_sequence(&mut self, id: u32, sequence: u32) {
        let entry = self.get_mut(id);
        (entry.sequence, entry.trust) = (sequence, Trust::Full);
    }

    fn refute(&mut self, id: u32, sequence: u32, now: Instant) -> bool {
        let entry = &mut self.slots[id as usize];
        let is_answer = entry.trust == Trust::Tentative
            && sequence == self.seed.sign(&(entry.flow, entry.sequence));
        if is_answer {
            (entry.trust, entry.sequence) = (Trust::Refuted, milliseconds(now));
        }
        is_answer
    }
}

impl Connections {
    /// Returns true if a client's RST with this sequence number answers a challenge or a question
    /// of the ATM. It must then not count as a close.
    pub(crate) fn accept_answer(&mut self, id: u32, sequence: u32, now: Instant) -> bool {
        self.entries.refute(id, sequence, now) || self.accept_denial(id, sequence)
    }

    /// Notes a doubtful SYN, and returns the acknowledgement number for its challenge. A client
    /// that is connecting replies to such a wrong number with an RST that has it as its sequence
    /// number. A connected one does not, and a blind forger never learns it.
    pub(crate) fn challenge(&mut self, id: u32, syn: u32, now: Instant) -> u32 {
        self.update_trust(id, SegmentKind::Syn, syn, now);
        self.entries.seed.sign(&(self[id].flow, syn))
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
        let entry = self.entries.get_mut(id);
        if is_tentative {
            if kind != SegmentKind::Syn && sequence.wrapping_sub(entry.sequence) >= WINDOW {
                entry.trust = Trust::None;
            } else if is_proven {
                entry.trust = Trust::Full;
            }
        }
        match kind {
            SegmentKind::Syn if entry.is_refuted() => {
                (entry.sequence, entry.trust) = (sequence, Trust::Full);
            }
            _ if entry.is_refuted() => entry.trust = Trust::None,
            // The previous connection on these ports closed with a valid sequence number.
            SegmentKind::Syn if entry.is_over() && entry.trust != Trust::None => {
                entry.sequence = sequence;
            }
            SegmentKind::Syn if entry.trust == Trust::None || sequence != entry.sequence => {
                (entry.sequence, entry.trust) = (sequence, Trust::Tentative);
                self.withdraw(id);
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
