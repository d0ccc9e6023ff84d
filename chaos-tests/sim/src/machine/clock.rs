//! The clock of a simulated host.

use std::time::Duration;

use model::Instant;

/// A monotonic clock that differs from true time by a fixed rate and offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clock {
    /// The rate error in parts per million. A positive value makes the clock run fast.
    pub(crate) ppm: i64,
    /// The clock's reading at the start of the simulation, in nanoseconds.
    pub(crate) offset: u64,
}

impl Clock {
    /// Converts true time to this clock's reading.
    pub(crate) fn at(&self, true_time: Duration) -> Instant {
        let nanos = i128::try_from(true_time.as_nanos()).unwrap_or(i128::MAX);
        let own = nanos * (1_000_000 + i128::from(self.ppm)) / 1_000_000;
        Instant::from_nanos(self.offset + u64::try_from(own).unwrap_or(u64::MAX))
    }

    /// Converts a reading to true time, rounding down. Readings before the start yield zero.
    pub(crate) fn true_time(&self, instant: Instant) -> Duration {
        let own = i128::from(instant.as_nanos().saturating_sub(self.offset));
        let nanos = own * 1_000_000 / (1_000_000 + i128::from(self.ppm));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

impl dataplane::Clock for Clock {
    /// Outside a simulation step, for example during teardown, this returns the initial reading.
    fn now(&self) -> Instant {
        self.at(turmoil::sim_elapsed().unwrap_or_default())
    }

    /// The simulated wall clock is the monotonic clock, counted from 1970.
    fn since_1970(&self) -> Duration {
        Duration::from_nanos(self.now().as_nanos())
    }
}
