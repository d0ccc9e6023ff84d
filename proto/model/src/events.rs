//! The replicated event log: a bounded history of changes to servers, services and clients.

use std::collections::{BTreeSet, VecDeque};

pub use conf::EventKind;

/// The number of events kept. This covers a day at one event per 90 s, and adds 100 kB to a
/// snapshot.
pub const EVENTS_MAX: usize = 1_000;

/// The maximum length of an event's text or a verdict's reason, in bytes.
pub const TEXT_BYTES_MAX: usize = 240;

/// An entry in the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The sequence number, starting at 1. Gaps occur only if a fork discarded events before its
    /// merge.
    pub number: u64,
    /// The time of the event in Unix milliseconds on the proposing ATM's wall clock, or 0 if
    /// unknown.
    pub at_ms: u64,
    pub kind: EventKind,
    /// The server's name, or empty if the event is not about a server.
    pub server: String,
    /// The service's name, or empty if the event is not about a single service.
    pub service: String,
    /// Details for operators, at most [`TEXT_BYTES_MAX`] bytes. The text is part of the replicated
    /// state, which must be identical on all ATMs (P4). Changing the wording of a released version
    /// therefore requires a new format level.
    pub text: String,
}

impl ClusterEvent {
    /// Decodes the text of the kinds that are stored as `SUBJECT` or `SUBJECT: DETAIL`. The subject
    /// of `active` is an ATM, and that of `status` a level.
    #[must_use]
    pub fn subject_and_detail(&self) -> (&str, &str) {
        self.text.split_once(": ").unwrap_or((&self.text, ""))
    }

    /// Returns all fields of the event except its sequence number.
    fn content(&self) -> (u64, [&str; 4]) {
        let texts = [self.kind.as_str(), &self.server, &self.service, &self.text];
        (self.at_ms, texts)
    }
}

/// The last [`EVENTS_MAX`] events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    last: u64,
    kept: VecDeque<ClusterEvent>,
}

impl Events {
    /// Returns the number of the latest event, or 0 if there has been none.
    #[must_use]
    pub const fn last(&self) -> u64 {
        self.last
    }

    /// Returns the time of the latest event in Unix milliseconds, or 0 if it is unknown.
    pub(crate) fn last_at_ms(&self) -> u64 {
        self.kept.back().map_or(0, |event| event.at_ms)
    }

    /// Returns the retained events whose number is greater than `after`, oldest first.
    pub fn since(&self, after: u64) -> impl Iterator<Item = &ClusterEvent> {
        self.kept.iter().filter(move |event| event.number > after)
    }

    /// Returns the number of the last event that an operator caused. If no such event is retained,
    /// returns the number of the last discarded event.
    #[must_use]
    pub fn last_admin_change(&self) -> u64 {
        use EventKind as Kind;
        const ADMIN_CHANGES: [Kind; 8] = [
            Kind::AdminStateSet,
            Kind::ClientsBlocked,
            Kind::ClientsUnblocked,
            Kind::ClientsForgotten,
            Kind::ConfigApplied,
            Kind::AtmForgotten,
            Kind::AtmStateSet,
            Kind::KeyRevoked,
        ];
        let last = self
            .kept
            .iter()
            .rfind(|event| ADMIN_CHANGES.contains(&event.kind));
        last.map_or(self.last.saturating_sub(self.kept.len() as u64), |event| {
            event.number
        })
    }

    /// Rebuilds the log from a snapshot.
    pub(crate) fn restored(last: u64, kept: Vec<ClusterEvent>) -> Self {
        let kept = kept.into();
        Self { last, kept }
    }

    /// Appends the `events` that are not in the log yet. Advances the sequence number to at least
    /// `last`, so that readers of the source log miss no later event.
    pub(crate) fn merge(&mut self, mut events: Vec<ClusterEvent>, last: u64) {
        let known: BTreeSet<_> = self.kept.iter().map(ClusterEvent::content).collect();
        events.retain(|event| !known.contains(&event.content()));
        self.last = self.last.max(last.saturating_sub(events.len() as u64));
        for event in events {
            let target = (event.server.as_str(), event.service.as_str());
            self.add(event.at_ms, event.kind, target, event.text);
        }
    }

    pub(crate) fn add(
        &mut self,
        at_ms: u64,
        kind: EventKind,
        (server, service): (&str, &str),
        text: impl Into<String>,
    ) {
        self.last += 1;
        self.kept.push_back(ClusterEvent {
            number: self.last,
            at_ms,
            kind,
            server: server.to_owned(),
            service: service.to_owned(),
            text: bounded(text.into()),
        });
        while self.kept.len() > EVENTS_MAX {
            self.kept.pop_front();
        }
    }
}

/// Truncates `text` to [`TEXT_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn bounded(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        let cut = (0..=TEXT_BYTES_MAX)
            .rev()
            .find(|at| text.is_char_boundary(*at));
        text.truncate(cut.unwrap_or(0));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_ones_are_kept_and_numbered() {
        let mut events = Events::default();
        for at in 1..=1_005 {
            events.add(at, EventKind::ServiceDown, ("s", "web"), "é".repeat(500));
        }
        assert_eq!(events.last(), 1_005);
        let numbers: Vec<u64> = events.since(0).map(|event| event.number).collect();
        assert_eq!((numbers[0], numbers.len()), (6, EVENTS_MAX));
        assert_eq!(events.since(1_004).count(), 1);
        assert!(
            events
                .since(0)
                .all(|event| event.text.len() <= TEXT_BYTES_MAX)
        );
    }

    #[test]
    fn kinds_have_names_of_their_own() {
        let names: BTreeSet<_> = EventKind::ALL.iter().map(|kind| kind.as_str()).collect();
        assert_eq!(names.len(), EventKind::ALL.len());
    }
}
