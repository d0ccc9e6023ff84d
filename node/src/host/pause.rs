//! Stops this process for a time, for `atmctl drill`.

use std::io;
use std::time::Duration;

use nix::sys::signal::{SigEvent, SigevNotify, Signal, raise};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

/// The kernel sends SIGCONT, so the return depends on no other process and on no network.
pub(super) fn pause(time: Duration) -> io::Result<()> {
    let event = SigEvent::new(SigevNotify::SigevSignal {
        signal: Signal::SIGCONT,
        si_value: 0,
    });
    let mut timer = Timer::new(ClockId::CLOCK_MONOTONIC, event)?;
    timer.set(
        Expiration::Interval(time.into()),
        TimerSetTimeFlags::empty(),
    )?;
    Ok(raise(Signal::SIGSTOP)?)
}
