//! The machine's clocks, in nanoseconds. All hosts of a lab share them.

use rustix::time::{ClockId, clock_gettime};

/// CLOCK_MONOTONIC: the time axis of histories.
pub fn monotonic_ns() -> u64 {
    read(ClockId::Monotonic)
}

/// CLOCK_BOOTTIME, which daemons use in their logs.
pub fn boottime_ns() -> u64 {
    read(ClockId::Boottime)
}

/// CLOCK_REALTIME, which stamps captured frames.
pub fn realtime_ns() -> u64 {
    read(ClockId::Realtime)
}

fn read(clock: ClockId) -> u64 {
    let now = clock_gettime(clock);
    let nanos = i128::from(now.tv_sec) * 1_000_000_000 + i128::from(now.tv_nsec);
    u64::try_from(nanos).unwrap_or(0)
}
