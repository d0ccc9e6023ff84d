//! Schedules the rehearsals in which a backup asks the tie-breaker at the rate of a takeover
//! (ADR-0046). A switch that limits ARP may pass the idle requests, and yet stop a takeover.
//!
//! Invariant: a rehearsal changes only the times of the requests. Their role stays `Standby`, so no
//! reply begins a lease.

use std::time::Duration;

use super::PROBES;
use crate::Instant;

/// The length of a rehearsal. It must outlast the burst that a rate limit allows.
const LENGTH: Duration = Duration::from_secs(3);

/// The pause before the next rehearsal.
const PAUSE: Duration = Duration::from_secs(10);

/// Replaces [`PAUSE`] after a failure that is not yet reported.
const RETRY: Duration = Duration::from_secs(1);

/// The number of failures in a row that are reported. One may come from a busy host.
const FAILURES_MIN: u8 = 2;

#[derive(Clone, Debug)]
pub(super) struct Rehearsal {
    /// The end of the running rehearsal, or else the beginning of the next.
    due: Instant,
    /// The number of requests in the running rehearsal, or `None` between two.
    sent: Option<u8>,
    failures: u8,
}

impl Rehearsal {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now + PAUSE,
            sent: None,
            failures: 0,
        }
    }

    /// Begins or ends a rehearsal. It fails as a real lease wait would, if the tie-breaker no
    /// longer `answers`.
    pub(super) fn step(&mut self, is_backup: bool, answers: bool, now: Instant) {
        if !is_backup || (self.sent.is_some() && answers && now >= self.due) {
            *self = Self::new(now);
        } else if self.sent.is_some() && !answers {
            self.failures = self.failures.saturating_add(1);
            self.due = now + if self.has_failed() { PAUSE } else { RETRY };
            self.sent = None;
        } else if answers && now >= self.due {
            (self.due, self.sent) = (now + LENGTH, Some(0));
        }
    }

    pub(super) fn record_request(&mut self) {
        self.sent = self.sent.map(|it| it.saturating_add(1));
    }

    pub(super) const fn is_running(&self) -> bool {
        self.sent.is_some()
    }

    /// Returns true while the requests follow each other as fast as the probes for the VIPs.
    pub(super) fn is_probing(&self) -> bool {
        self.sent.is_some_and(|it| it < PROBES)
    }

    pub(super) const fn has_failed(&self) -> bool {
        self.failures >= FAILURES_MIN
    }
}
