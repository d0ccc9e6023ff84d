//! Work that many things call for, done once for all of them.

use std::time::Duration;

use tokio::time::Instant;

/// Between two beginnings: of a thousand servers that go down together one report tells of many. Short beside a check.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Work that is due or not, and begins no sooner than [`MIN_INTERVAL`] after it began last.
#[derive(Debug)]
pub(super) struct Throttle {
    is_due: bool,
    not_before: Instant,
}

impl Throttle {
    /// Nothing is due; the first time may be `now`.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            is_due: false,
            not_before: now,
        }
    }

    /// Calls for it.
    pub(super) const fn request(&mut self) {
        self.is_due = true;
    }

    /// Whether it is to be done now. Who is told so does it.
    pub(super) fn try_start(&mut self, now: Instant) -> bool {
        let try_start = self.is_due && now >= self.not_before;
        if try_start {
            (self.is_due, self.not_before) = (false, now + MIN_INTERVAL);
        }
        try_start
    }

    /// Returns when it [begins](Self::try_start).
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

    #[tokio::test]
    async fn many_calls_are_answered_at_once_and_then_once_for_all() {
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
