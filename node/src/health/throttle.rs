//! Coalesces many requests for the same work into one run.

use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between runs. It is long enough for one report to cover many simultaneous
/// failures, but short compared with a check interval.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum pause after a slow run. It is well below the time after which an ATM's health vote
/// expires.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Starts requested work at most once per [`MIN_INTERVAL`].
#[derive(Debug)]
pub(super) struct Throttle {
    is_due: bool,
    not_before: Instant,
}

impl Throttle {
    /// Creates a throttle with no request pending. The first run may start at `now`.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            is_due: false,
            not_before: now,
        }
    }

    pub(super) const fn request(&mut self) {
        self.is_due = true;
    }

    /// Returns true if the caller must do the work now, and clears the request.
    pub(super) fn try_start(&mut self, now: Instant) -> bool {
        let try_start = self.is_due && now >= self.not_before;
        if try_start {
            (self.is_due, self.not_before) = (false, now + MIN_INTERVAL);
        }
        try_start
    }

    /// Delays the next run by three times the duration of the run that started at `began`.
    /// Otherwise, work that takes longer than [`MIN_INTERVAL`] would run again after every request.
    pub(super) fn finish(&mut self, began: Instant) {
        let now = Instant::now();
        let pause = PAUSE_MAX.min(3 * now.duration_since(began));
        self.not_before = self.not_before.max(now + pause);
    }

    /// Waits until [`try_start`](Self::try_start) would succeed.
    pub(super) async fn ready(&self) {
        if self.is_due {
            tokio::time::sleep_until(self.not_before).await;
        } else {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_run_is_followed_by_a_longer_pause() {
        for (took_ms, pause_ms) in [(10, 90), (200, 600), (5000, 1000)] {
            let began = Instant::now();
            let mut throttle = Throttle::new(began);
            throttle.request();
            assert!(throttle.try_start(began));
            tokio::time::advance(Duration::from_millis(took_ms)).await;
            throttle.finish(began);
            let pause = throttle.not_before - Instant::now();
            assert_eq!(pause, Duration::from_millis(pause_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_request_runs_at_once_and_later_ones_are_coalesced() {
        let mut throttle = Throttle::new(Instant::now());
        assert!(!throttle.try_start(Instant::now()), "nobody has called");
        throttle.request();
        let began = Instant::now();
        assert!(throttle.try_start(began));
        assert!(
            !throttle.try_start(began + MIN_INTERVAL),
            "nobody has called again"
        );
        let waits = tokio::time::timeout(2 * MIN_INTERVAL, throttle.ready()).await;
        assert!(waits.is_err(), "there is nothing to wait for");
        for _ in 0..3 {
            throttle.request();
        }
        throttle.not_before = Instant::now() + MIN_INTERVAL;
        assert!(!throttle.try_start(Instant::now()));
        throttle.ready().await;
        assert!(throttle.try_start(Instant::now()));
        assert!(
            !throttle.try_start(Instant::now() + MIN_INTERVAL),
            "once for all of them"
        );
    }
}
