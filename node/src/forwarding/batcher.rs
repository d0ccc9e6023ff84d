//! Group commit: decides how many sync records a log entry waits for (ADR-0025).
//!
//! The overhead of a log entry equals the cost of a hundred records. Under load, one probe entry
//! per second waits a full [`WINDOW`] to measure the arrival rate. The other entries wait for half
//! as many records as the probe collected, so clients that open connections sequentially are never
//! all blocked at once.

use std::time::Duration;

use tokio::time::Instant;

/// The maximum time that an entry waits for more records.
pub(super) const WINDOW: Duration = Duration::from_millis(10);

/// The target batch size of a probe entry, which measures the arrival rate. Even at half this size,
/// the per-entry overhead is small.
const PROBE_RECORDS: u16 = 96;

/// Batching starts at this many new connections per [`PERIOD`].
const BUSY: usize = 400;
const PERIOD: Duration = Duration::from_secs(1);

pub(super) struct Batcher {
    wanted: u16,
    period_began: Instant,
    /// The number of connections opened in the current period.
    opened: usize,
}

impl Batcher {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            wanted: 1,
            period_began: now,
            opened: 0,
        }
    }

    /// Returns how many records the next entry waits for.
    pub(super) const fn wanted(&self) -> u16 {
        self.wanted
    }

    /// Adjusts the batch size after a log entry is written. `records` is the entry's record count,
    /// and `opened` is how many of those are new connections.
    pub(super) fn note(&mut self, records: usize, opened: usize, now: Instant) {
        let came = u16::try_from(records).map_or(self.wanted, |came| came.min(self.wanted));
        let was_probe = self.wanted == PROBE_RECORDS;
        self.wanted = if was_probe { came.div_ceil(2) } else { came }.max(1);
        if now >= self.period_began + PERIOD {
            if self.opened < BUSY {
                self.wanted = 1;
            }
            (self.period_began, self.opened) = (now, 0);
        }
        if self.opened < BUSY && self.opened + opened >= BUSY {
            self.wanted = PROBE_RECORDS;
        }
        self.opened += opened;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: Duration = Duration::from_micros(500);
    const SECONDS: u32 = 10;

    /// Returns the connections and entries per second. Given the wanted batch size, `batcher`
    /// returns how many records arrive and how long that takes.
    fn run(batcher: impl Fn(u16) -> (u16, Duration)) -> (u32, u32) {
        let begun = Instant::now();
        let (mut rule, mut now, mut counts) = (Batcher::new(begun), begun, (0, 0));
        while now < begun + PERIOD * SECONDS {
            let (records, waited) = batcher(rule.wanted());
            now += waited;
            rule.note(records.into(), records.into(), now);
            counts = (counts.0 + u32::from(records), counts.1 + 1);
        }
        (counts.0 / SECONDS, counts.1 / SECONDS)
    }

    fn steady(rate: u16) -> (u32, u32) {
        run(|wanted| {
            let records = wanted.min(rate / 100).max(1);
            (records, PERIOD * u32::from(records) / u32::from(rate))
        })
    }

    #[test]
    fn a_quiet_cluster_commits_each_connection_at_once() {
        assert_eq!(steady(250), (250, 250));
    }

    #[test]
    fn a_busy_cluster_needs_few_entries() {
        for rate in [1000, 5000, 9000] {
            assert!(steady(rate).1 < 250, "{rate}: {:?}", steady(rate));
        }
    }

    #[test]
    fn clients_that_wait_for_their_connections_lose_one_window_a_second() {
        for clients in [1, 2, 7, 32] {
            let (_, entries) = run(|wanted| match wanted > clients {
                true => (clients, WINDOW + COMMIT),
                false => (wanted, COMMIT),
            });
            assert!((1975..2000).contains(&entries), "{clients}: {entries}");
        }
    }

    #[test]
    fn when_the_load_ends_no_entry_waits_any_more() {
        let now = Instant::now();
        let mut rule = Batcher::new(now);
        rule.note(BUSY, BUSY, now);
        rule.note(2000, 2000, now);
        assert_eq!(rule.wanted(), 48);
        rule.note(0, 0, now + WINDOW);
        assert_eq!(rule.wanted(), 1);
    }
}
