//! Rate limits for the Peer port, per client address. Raft runs on the same threads, so a flood
//! must not be able to delay it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Each connection and each byte is charged against a time budget. These charges limit each client
/// address to 100 connections or 250 kB per second.
pub(super) const CONNECTION: Duration = Duration::from_millis(10);
pub(super) const BYTE: Duration = Duration::from_micros(4);

/// The burst allowance, enough to upload a one-megabyte configuration.
const BURST: Duration = Duration::from_secs(5);

/// A token bucket, stored as the time at which it will be full again.
pub(super) struct RateLimiter(Mutex<Instant>);

impl Default for RateLimiter {
    fn default() -> Self {
        Self(Mutex::new(Instant::now()))
    }
}

impl RateLimiter {
    pub(super) fn spend(&self, cost: Duration) {
        let mut full = self.0.lock();
        *full = Instant::now().max(*full) + cost;
    }

    /// Returns how long the client must wait, or `None` if the bucket still has tokens.
    pub(super) fn debt(&self) -> Option<Duration> {
        let full = *self.0.lock();
        full.saturating_duration_since(Instant::now())
            .checked_sub(BURST)
    }
}
