//! Turns the counters of clients that this ATM has failed into notices.

use std::collections::BTreeSet;
use std::time::Duration;

use dataplane_core::{Counters, DropReason, Event, Verdict};
use tokio::time::Instant;

use super::dataplane::Dataplane;

/// A notice stays for this long after the last such client.
const REMEMBERED: Duration = Duration::from_mins(1);

/// The text of each notice, in the order of [`count`].
const NOTICES: [&str; 5] = [
    "has no route to some clients of NAT servers: add one through its interfaces, usually a \
     default route",
    "refuses new connections, because its table is full: raise `NumConnections`",
    "refuses new connections, because it has no NAT port left: add a `source=` address",
    "has evicted open connections that were idle: raise `NumConnections`, or with full NAT add a \
     `source=` address",
    "refuses new connections, because they arrive faster than it can record them: look for a \
     flood or a slow disk",
];

/// Each counter's last value, and the time at which it last rose.
#[derive(Debug, Default)]
pub(crate) struct Losses([(u64, Option<Instant>); NOTICES.len()]);

impl Losses {
    /// Reads the counters, and returns the notices for the ATM `atm`.
    pub(crate) async fn notices(&mut self, atm: &str, dataplane: &Dataplane) -> BTreeSet<String> {
        let engine = dataplane.engine();
        let counts = engine
            .read(|forwarder, _| count(forwarder.counters()))
            .await;
        counts.map_or(BTreeSet::new(), |counts| {
            self.update(atm, counts, Instant::now())
        })
    }

    fn update(
        &mut self,
        atm: &str,
        counts: [u64; NOTICES.len()],
        now: Instant,
    ) -> BTreeSet<String> {
        let mut notices = BTreeSet::new();
        for (((last, rose_at), count), text) in self.0.iter_mut().zip(counts).zip(NOTICES) {
            if std::mem::replace(last, count) < count {
                *rose_at = Some(now);
            }
            if rose_at.is_some_and(|at| now < at + REMEMBERED) {
                notices.insert(format!("{atm} {text}"));
            }
        }
        notices
    }
}

fn count(counters: &Counters) -> [u64; NOTICES.len()] {
    let dropped = |reason| counters.verdict(Verdict::Drop(reason));
    [
        counters.event(Event::ClientUnroutable) + dropped(DropReason::NoRoute),
        dropped(DropReason::TableFull),
        dropped(DropReason::NatPortsExhausted),
        counters.event(Event::ConnectionEvicted),
        dropped(DropReason::PendingFull),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_ends_a_minute_after_the_last_client() {
        let (mut losses, start) = (Losses::default(), Instant::now());
        let warnings = [(0, 0), (2, 1), (30, 2), (89, 2), (90, 2)].map(|(seconds, count)| {
            let now = start + Duration::from_secs(seconds);
            losses.update("atm1", [0, count, 0, 0, 0], now).len()
        });
        assert_eq!(warnings, [0, 1, 1, 1, 0]);
    }
}
