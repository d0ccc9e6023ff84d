//! Schedules the takeover checks in which a backup asks the tie-breaker at the rate of a takeover
//! (ADR-0046). A switch that limits ARP may pass the idle requests, and yet stop a takeover.
//!
//! Invariant: a takeover check changes only the times of the requests. Their role stays `Standby`,
//! so no reply begins a lease.

use std::time::Duration;

use model::Instant;

/// The length of a takeover check. It must outlast the burst that a rate limit allows.
const LENGTH: Duration = Duration::from_secs(3);

/// The interval between requests. A takeover sends about as many frames in its busiest second, and
/// a higher rate would exceed the ARP budget of docs/design/packets.md.
pub(super) const INTERVAL: Duration = Duration::from_millis(125);

/// A takeover check fails once it has lost this many requests, and at least one in [`LOSS_ONE_IN`].
/// A token bucket seldom drops three in a row, but each loss restarts a lease wait.
const LOST_MAX: u32 = 4;
const LOSS_ONE_IN: u32 = 6;

/// The pause before the next takeover check.
const PAUSE: Duration = Duration::from_secs(10);

/// Replaces [`PAUSE`] after a failure that is not yet reported.
const RETRY: Duration = Duration::from_secs(1);

/// The number of failures in a row that are reported. One may come from a busy host.
const FAILURES_MIN: u8 = 2;

#[derive(Clone, Debug)]
pub(super) struct TakeoverCheck {
    /// The end of the running takeover check, or else the beginning of the next.
    due: Instant,
    /// The requests of the running takeover check, or `None` between two.
    running: Option<Counts>,
    failures: u8,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    sent: u32,
    lost: u32,
}

impl TakeoverCheck {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now + PAUSE,
            running: None,
            failures: 0,
        }
    }

    /// Begins or ends a takeover check. It fails if the tie-breaker no longer `answers`, or if too
    /// many requests are lost.
    pub(super) fn step(&mut self, is_backup: bool, answers: bool, now: Instant) {
        let is_lossy = |it: Counts| it.lost >= LOST_MAX.max(it.sent / LOSS_ONE_IN);
        match self.running {
            _ if !is_backup => *self = Self::new(now),
            Some(counts) if !answers || is_lossy(counts) => {
                self.failures = self.failures.saturating_add(1);
                self.due = now + if self.has_failed() { PAUSE } else { RETRY };
                self.running = None;
            }
            Some(_) if now >= self.due => *self = Self::new(now),
            None if answers && now >= self.due => {
                (self.due, self.running) = (now + LENGTH, Some(Counts::default()));
            }
            Some(_) | None => {}
        }
    }

    /// Gives way to what may be a takeover. The failures stay, because the limit that causes them
    /// also drops the beacons whose absence begins one.
    pub(super) fn interrupt(&mut self, now: Instant) {
        let earliest = now + RETRY;
        self.due = match self.running.take() {
            Some(_) => earliest,
            None => self.due.max(earliest),
        };
    }

    /// Counts a request, and whether the previous one has had no reply.
    pub(super) fn record_request(&mut self, follows_loss: bool) {
        if let Some(counts) = &mut self.running {
            counts.sent += 1;
            counts.lost += u32::from(follows_loss);
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) const fn has_failed(&self) -> bool {
        self.failures >= FAILURES_MIN
    }
}
