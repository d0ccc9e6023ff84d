//! A host's clock: true time seen at a rate that is off by up to 5 %.

use rand::prelude::*;
use rand_pcg::Pcg64;

use crate::Instant;
use crate::lease::CLOCK_RATE_ERROR_PERCENT;

/// True time in nanoseconds since the start of the run. No process ever sees it.
pub(crate) type TrueTime = u64;

pub(crate) const MS: TrueTime = 1_000_000;

const MILLION: u64 = 1_000_000;
/// The largest error of a rate, in millionths.
const ERROR: u64 = CLOCK_RATE_ERROR_PERCENT as u64 * MILLION / 100;

pub(crate) struct Clock {
    since: TrueTime,
    read_then: u64,
    /// Local nanoseconds per million true ones.
    rate: u64,
}

impl Clock {
    /// A host that booted at `now`, or long before.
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

    /// From now on the clock runs at another rate; what it has counted stays.
    pub(crate) fn drift(&mut self, rng: &mut Pcg64, now: TrueTime) {
        self.read_then = self.read(now).as_nanos();
        self.since = now;
        self.rate = rate(rng);
    }

    pub(crate) fn read(&self, now: TrueTime) -> Instant {
        Instant::from_nanos(self.read_then + (now - self.since) * self.rate / MILLION)
    }

    /// The first true instant at which the clock reads `at` or more, if its rate stays what it is; not before `now`.
    pub(crate) fn when(&self, at: Instant, now: TrueTime) -> TrueTime {
        let ahead = at.as_nanos().saturating_sub(self.read_then);
        (self.since + (ahead * MILLION).div_ceil(self.rate)).max(now)
    }
}

/// The extremes often: that is where the factor of the lease-wait is tight.
fn rate(rng: &mut Pcg64) -> u64 {
    match rng.random_range(0..3) {
        0 => MILLION - ERROR,
        1 => MILLION + ERROR,
        _ => MILLION - ERROR + rng.random_range(0..2 * ERROR + 1),
    }
}
