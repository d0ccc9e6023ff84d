//! Remembers the longest recent pause of a thread, without a timer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use model::Instant;

/// A pause counts for at least this long, which is Prometheus's default scrape interval.
const PERIOD: Duration = Duration::from_secs(60);
/// The bits for a pause in microseconds, which are enough for 12 days.
const PAUSE_BITS: u32 = 40;
const PAUSE_MAX: u64 = (1 << PAUSE_BITS) - 1;

/// The longest pause that has ended in the last one to two minutes.
#[derive(Debug, Default)]
pub struct LongestPause {
    /// For the even and the odd periods. The number of the period is in the bits above the pause,
    /// so a later period replaces an earlier one.
    latest: [AtomicU64; 2],
}

impl LongestPause {
    pub const fn new() -> Self {
        Self {
            latest: [AtomicU64::new(0), AtomicU64::new(0)],
        }
    }

    pub fn record(&self, begun: Instant, ended: Instant) {
        let pause = u64::try_from(ended.saturating_since(begun).as_micros());
        let period = period_of(ended);
        let entry = period << PAUSE_BITS | pause.map_or(PAUSE_MAX, |it| it.min(PAUSE_MAX));
        self.latest[usize::from(period % 2 == 1)].fetch_max(entry, Ordering::Relaxed);
    }

    pub fn get(&self, now: Instant) -> Duration {
        let entries = self.latest.iter().map(|it| it.load(Ordering::Relaxed));
        let recent = entries.filter(|entry| (entry >> PAUSE_BITS) + 1 >= period_of(now));
        Duration::from_micros(recent.map(|entry| entry & PAUSE_MAX).max().unwrap_or(0))
    }
}

fn period_of(time: Instant) -> u64 {
    time.saturating_since(Instant::BOOT).as_secs() / PERIOD.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_until_the_end_of_the_next_minute() {
        let (longest, ms) = (LongestPause::new(), Duration::from_millis);
        let at = |seconds| Instant::BOOT + Duration::from_secs(seconds);
        for (begun, pause) in [(61, 30), (62, 700), (63, 5), (121, 20)] {
            longest.record(at(begun), at(begun) + ms(pause));
        }
        assert_eq!(longest.get(at(179)), ms(700));
        assert_eq!(longest.get(at(180)), ms(20));
        longest.record(at(181), at(181) + ms(25));
        assert_eq!(longest.get(at(182)), ms(25));
        assert_eq!(longest.get(at(300)), ms(0));
    }
}
