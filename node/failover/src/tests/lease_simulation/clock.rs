//! A host's clock, whose rate differs from true time by up to 5 %.

use model::Instant;
use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::lease::CLOCK_RATE_ERROR_PERCENT;

/// Nanoseconds of true time since the start of the run. Processes see only their own clocks.
pub(crate) type TrueTime = u64;

pub(crate) const MS: TrueTime = 1_000_000;

const MILLION: u64 = 1_000_000;
/// The largest rate error, in parts per million.
const ERROR: u64 = CLOCK_RATE_ERROR_PERCENT as u64 * MILLION / 100;

pub(crate) struct Clock {
    since: TrueTime,
    read_then: u64,
    /// Local nanoseconds per million true nanoseconds.
    rate: u64,
}

impl Clock {
    /// Creates a host's clock. The host booted at about `now` if `just_now` is true, and long ago
    /// otherwise.
    pub(crate) fn boot(rng: &mut Pcg64, now: TrueTime, just_now: bool) -> Self {
        let read_then = if just_now {
            rng.random_range(0..5 * MS)
        } else {
            rng.random_range(0..1_000_000 * MS)
        };
        Self {
            since: now,
            read_then,
            rate: rate(rng),
        }
    }

    /// Changes the clock's rate without making it jump.
    pub(crate) fn drift(&mut self, rng: &mut Pcg64, now: TrueTime) {
        self.read_then = self.read(now).as_nanos();
        self.since = now;
        self.rate = rate(rng);
    }

    pub(crate) fn read(&self, now: TrueTime) -> Instant {
        Instant::from_nanos(self.read_then + (now - self.since) * self.rate / MILLION)
    }

    /// Returns the first true time, `now` or later, at which the clock reaches `at` at its current
    /// rate.
    pub(crate) fn when(&self, at: Instant, now: TrueTime) -> TrueTime {
        let ahead = at.as_nanos().saturating_sub(self.read_then);
        (self.since + (ahead * MILLION).div_ceil(self.rate)).max(now)
    }
}

/// Returns a random rate. It favours the extremes, where the lease wait has the least margin.
fn rate(rng: &mut Pcg64) -> u64 {
    match rng.random_range(0..3) {
        0 => MILLION - ERROR,
        1 => MILLION + ERROR,
        _ => MILLION - ERROR + rng.random_range(0..2 * ERROR + 1),
    }
}
