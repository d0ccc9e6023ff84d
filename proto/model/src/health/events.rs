//! What happened to servers, services and clients, in the order of the log, bounded.

use std::collections::VecDeque;

pub use conf::EventKind;

/// Events that are kept: a day of a cluster in which something happens every minute and a half; 100 kB in a snapshot.
pub const EVENTS_MAX: usize = 1_000;

/// Longest text of an event, and longest reason of a verdict: a line on a screen and a half.
pub const TEXT_BYTES_MAX: usize = 240;

/// Something that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its place: 1 is the cluster's first, and each has one more than the one before.
    pub number: u64,
    /// When it was proposed: milliseconds since 1970 by the wall clock of the ATM that did; 0: not known.
    pub at_ms: u64,
    /// What kind of thing.
    pub kind: EventKind,
    /// The server's name; empty: none.
    pub server: String,
    /// The service's name; empty: the whole server, or none.
    pub service: String,
    /// More, for people; at most [`TEXT_BYTES_MAX`] bytes. `apply` words some of them, and they are part of the state: after a
    /// release, other words need a new format level (P4).
    pub text: String,
}

/// The last [`EVENTS_MAX`] events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    last: u64,
    kept: VecDeque<Event>,
}

impl Events {
    /// The number of the youngest event; 0: there was none.
    #[must_use]
    pub const fn last(&self) -> u64 {
        self.last
    }

    /// Those that are kept and have a greater number than `after`, in order.
    pub fn since(&self, after: u64) -> impl Iterator<Item = &Event> {
        self.kept.iter().filter(move |event| event.number > after)
    }

    /// The number of the last event that an operator has caused. If none of those is kept, it is the
    /// number of the last event that is gone.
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

    /// Those of a snapshot.
    pub(crate) fn restored(last: u64, kept: Vec<Event>) -> Self {
        let kept = kept.into();
        Self { last, kept }
    }

    pub(crate) fn add(
        &mut self,
        at_ms: u64,
        kind: EventKind,
        (server, service): (&str, &str),
        text: impl Into<String>,
    ) {
        self.last += 1;
        self.kept.push_back(Event {
            number: self.last,
            at_ms,
            kind,
            server: server.to_owned(),
            service: service.to_owned(),
            text: super::bounded(text.into()),
        });
        while self.kept.len() > EVENTS_MAX {
            self.kept.pop_front();
        }
    }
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
        let names: std::collections::BTreeSet<_> =
            EventKind::ALL.iter().map(|kind| kind.as_str()).collect();
        assert_eq!(names.len(), EventKind::ALL.len());
    }
}
