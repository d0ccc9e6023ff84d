//! The clock of a simulated host.

use std::time::Duration;

use model::Instant;

/// A clock of leases: true time at its own rate, from its own zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clock {
    /// How much faster than true time it runs, in millionths.
    pub(crate) ppm: i64,
    /// What it showed at the beginning of the simulation, in nanoseconds.
    pub(crate) offset: u64,
}

impl Clock {
    /// What it shows at a true time.
    pub(crate) fn at(&self, true_time: Duration) -> Instant {
        let nanos = i128::try_from(true_time.as_nanos()).unwrap_or(i128::MAX);
        let own = nanos * (1_000_000 + i128::from(self.ppm)) / 1_000_000;
        Instant::from_nanos(self.offset + u64::try_from(own).unwrap_or(u64::MAX))
    }

    /// The true time at which it shows `instant`, rounded down; zero before the beginning.
    pub(crate) fn true_time(&self, instant: Instant) -> Duration {
        let own = i128::from(instant.as_nanos().saturating_sub(self.offset));
        let nanos = own * 1_000_000 / (1_000_000 + i128::from(self.ppm));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

impl dataplane::Clock for Clock {
    /// Its beginning where time does not matter any more, as when a host is torn down.
    fn now(&self) -> Instant {
        self.at(turmoil::sim_elapsed().unwrap_or_default())
    }

    /// Simulated time began in 1970.
    fn since_1970(&self) -> Duration {
        Duration::from_nanos(self.now().as_nanos())
    }
}
