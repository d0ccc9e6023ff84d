//! Monotonic and wall clocks. The engine reads them once per batch or send, never per frame.

use std::fmt;
use std::time::Duration;

use model::Instant;
use rustix::time::{ClockId, Timespec, clock_gettime};

/// The clocks of one host.
pub trait Clock: fmt::Debug + Send + Sync {
    /// Returns the monotonic time that all timeouts use. This clock advances during suspend and
    /// never jumps.
    fn now(&self) -> Instant;

    /// Returns the wall-clock time since the Unix epoch. This clock can jump, so use it only for
    /// display.
    fn since_1970(&self) -> Duration;
}

/// The clocks of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Instant {
        boottime()
    }

    fn since_1970(&self) -> Duration {
        Duration::from_nanos(realtime_nanos())
    }
}

/// Reads this machine's `CLOCK_BOOTTIME`.
pub fn boottime() -> Instant {
    Instant::from_nanos(nanos(clock_gettime(ClockId::Boottime)))
}

/// Reads `CLOCK_REALTIME` in nanoseconds. The kernel's packet timestamps use this clock. It can
/// jump, so use it only to measure how long a frame was queued.
pub(crate) fn realtime_nanos() -> u64 {
    nanos(clock_gettime(ClockId::Realtime))
}

/// Converts a time to nanoseconds. Negative seconds become zero.
fn nanos(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boottime_does_not_run_backwards() {
        let first = boottime();
        assert!(first > Instant::BOOT);
        assert!(boottime() >= first);
    }

    #[test]
    fn a_wall_clock_before_1970_is_zero() {
        assert_eq!(
            nanos(Timespec {
                tv_sec: -5,
                tv_nsec: 0
            }),
            0
        );
        assert_eq!(
            nanos(Timespec {
                tv_sec: 2,
                tv_nsec: 7
            }),
            2_000_000_007
        );
    }
}
