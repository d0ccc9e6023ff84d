//! Warns while this ATM has no route to the clients of NAT servers.
//!
//! No ATM knows its clients in advance. But every ATM checks the client of each sync record, so a
//! backup warns before a failover turns the missing route into an outage.

use std::time::Duration;

use dataplane_core::{Counters, DropReason, Event, Verdict};
use tokio::time::Instant;

use super::dataplane::Dataplane;

/// The warning is kept for this long after the last unroutable client.
const REMEMBERED: Duration = Duration::from_secs(60);

/// Tracks the counters that indicate a missing route.
#[derive(Debug, Default)]
pub(crate) struct UnroutableClients {
    count: u64,
    last_seen: Option<Instant>,
}

impl UnroutableClients {
    /// Reads the counters, and returns a notice for the ATM `atm` if a route is missing.
    pub(crate) async fn notice(&mut self, atm: &str, dataplane: &Dataplane) -> Option<String> {
        let engine = dataplane.engine();
        let count = engine
            .read(|forwarder, _| count(forwarder.counters()))
            .await;
        self.update(count.ok()?, Instant::now()).then(|| {
            format!(
                "{atm} has no route to some clients of NAT servers: add one through its \
                 interfaces, usually a default route"
            )
        })
    }

    fn update(&mut self, count: u64, now: Instant) -> bool {
        if std::mem::replace(&mut self.count, count) < count {
            self.last_seen = Some(now);
        }
        self.last_seen.is_some_and(|seen| now < seen + REMEMBERED)
    }
}

fn count(counters: &Counters) -> u64 {
    counters.event(Event::ClientUnroutable) + counters.verdict(Verdict::Drop(DropReason::NoRoute))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_ends_a_minute_after_the_last_client() {
        let (mut clients, start) = (UnroutableClients::default(), Instant::now());
        let warns = [(0, 0), (2, 1), (30, 2), (89, 2), (90, 2)]
            .map(|(seconds, count)| clients.update(count, start + Duration::from_secs(seconds)));
        assert_eq!(warns, [false, true, true, true, false]);
    }
}
