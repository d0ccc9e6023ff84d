//! Verifies a client's count before the client is refused for `max-per-client=` (ADR-0016).
//!
//! The ATM sends the client a bare ACK outside the window of each connection. A host answers with
//! an ACK if it has the connection, and otherwise with an RST (RFC 9293 §3.10.7.1, §3.10.7.4).

use std::time::Duration;

use model::Instant;

use super::clients::Clients;
use super::doubt::Doubt;
use super::{Connection, Connections};
use crate::flow::Flow;

/// The time that a client has to answer. It ends before the client retransmits the SYN that was
/// dropped meanwhile (RFC 6298 §2.1).
const ANSWER_TIME: Duration = Duration::from_millis(900);
/// How long the answers hold. That covers three retransmissions of a SYN, and limits the questions
/// that forged SYNs can cause.
const VALIDITY: Duration = Duration::from_secs(5);
/// The most questions for one SYN, which take about 100 µs.
const QUESTIONS_MAX: usize = 256;

/// The latest pass over a client's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inquiry {
    /// The time of the latest questions.
    asked: Instant,
    /// The entry ID at which the pass continues, or `None` if it is complete.
    next: Option<u32>,
}

impl Inquiry {
    fn is_valid(&self, now: Instant) -> bool {
        now < self.asked + VALIDITY
    }
}

/// The verdict of `max-per-client=` on a client's new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Admit,
    /// The client is at its limit, by a count that is not verified yet.
    Verify,
    Refuse,
}

impl Clients {
    pub(crate) fn admission(&self, flow: Flow, limit: u32, now: Instant) -> Admission {
        let count = self.count(flow);
        let inquiry = count.inquiry.filter(|it| it.is_valid(now));
        let is_waiting = inquiry.is_some_and(|it| now < it.asked + ANSWER_TIME);
        let awaited = if is_waiting { count.unanswered } else { 0 };
        let is_verified = || {
            inquiry.is_some_and(|it| it.next.is_none()) || self.verifiable(flow, 0).next().is_none()
        };
        if count.total() + awaited < limit {
            Admission::Admit
        } else if is_waiting || !is_verified() {
            Admission::Verify
        } else {
            Admission::Refuse
        }
    }
}

impl Connections {
    /// Returns the next connections to ask the client of `flow` about, each with the
    /// acknowledgement number of its question. A silent one stops counting until the client
    /// answers, unless it `is_listed` by its server.
    pub(crate) fn next_questions(
        &mut self,
        flow: Flow,
        is_listed: impl Fn(&Connection) -> bool,
        now: Instant,
    ) -> Vec<(Flow, u32)> {
        let inquiry = self.counts.clients.count(flow).inquiry;
        let inquiry = inquiry.filter(|it| it.is_valid(now));
        let Some(from) = inquiry.map_or(Some(0), |it| it.next) else {
            return Vec::new();
        };
        let mut ids = Vec::from_iter(
            self.counts
                .clients
                .verifiable(flow, from)
                .take(QUESTIONS_MAX + 1),
        );
        let next = ids.get(QUESTIONS_MAX).copied();
        ids.truncate(QUESTIONS_MAX);
        self.counts
            .clients
            .set_inquiry(flow, Inquiry { asked: now, next });
        let mut questions = Vec::with_capacity(ids.len());
        for id in ids {
            self.inherit(id);
            if self[id].is_silent() && !is_listed(&self[id]) {
                self.set_doubt(id, Doubt::Unanswered);
            }
            if self[id].state.is_connected() {
                questions.push((self[id].flow, self.question(id)));
            }
        }
        questions
    }

    /// Returns true if an RST with this sequence number answers a question. The connection then
    /// stops counting, and the RST must not count as its close.
    pub(super) fn accept_denial(&mut self, id: u32, sequence: u32) -> bool {
        let is_answer = sequence == self.question(id);
        if is_answer && self[id].doubt != Doubt::ClosedByServer {
            self.set_doubt(id, Doubt::Denied);
        }
        is_answer
    }

    fn question(&self, id: u32) -> u32 {
        self.entries.seed.sign(&("question", self[id].flow))
    }
}
