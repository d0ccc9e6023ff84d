//! Controls one process's clocks through the `faulty-clock` library.

use std::path::Path;
use std::time::Duration;

use super::clock_control::{Clock, IN_FORCE, MAGIC, PAGE, REPLACED, index, word};
use super::error::InjectorError;
use super::raw_page::RawPage;
use crate::clock::{boottime_ns, monotonic_ns, realtime_ns};

/// Largest rate error, in parts per million: twice what the lease tolerates.
pub const RATE_MAX: i64 = 100_000;

/// The control page for one process's clocks.
#[derive(Debug)]
pub struct ClockPage(RawPage);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Setting {
    since: u64,
    ahead: i64,
    rate: i64,
}

impl Setting {
    /// Returns the offset at the real time `now`.
    fn ahead_at(self, now: u64) -> i64 {
        let run = i128::from(now) - i128::from(self.since);
        let ahead = i128::from(self.ahead) + run * i128::from(self.rate) / 1_000_000;
        i64::try_from(ahead).unwrap_or(0)
    }
}

impl ClockPage {
    /// Creates a page on which all clocks are correct.
    pub fn create(path: &Path) -> Result<Self, InjectorError> {
        RawPage::create(path, MAGIC, PAGE).map(Self)
    }

    /// Opens an existing page.
    pub fn open(path: &Path) -> Result<Self, InjectorError> {
        RawPage::open(path).map(Self)
    }

    /// Makes CLOCK_MONOTONIC and CLOCK_BOOTTIME run `rate` parts per million fast (slow if
    /// negative), without a jump. The limit is ±[`RATE_MAX`].
    pub fn set_rate(&self, rate: i64) -> Result<(), InjectorError> {
        let rate = rate.clamp(-RATE_MAX, RATE_MAX);
        self.change(|clock, now, setting| match clock {
            Clock::Realtime => setting,
            Clock::Monotonic | Clock::Boottime => Setting {
                since: now,
                ahead: setting.ahead_at(now),
                rate,
            },
        })
    }

    /// Moves CLOCK_BOOTTIME and CLOCK_REALTIME forward as a suspend does. This is permanent,
    /// because CLOCK_BOOTTIME never runs backwards.
    pub fn suspend(&self, by: Duration) -> Result<(), InjectorError> {
        let by = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
        self.change(|clock, now, setting| match clock {
            Clock::Monotonic => setting,
            Clock::Boottime | Clock::Realtime => Setting {
                since: now,
                ahead: setting.ahead_at(now).saturating_add(by),
                ..setting
            },
        })
    }

    /// Sets CLOCK_BOOTTIME back, as if it had stood still while a hypervisor paused the machine.
    /// The process must have been stopped for at least that long.
    pub fn lose(&self, time: Duration) -> Result<(), InjectorError> {
        let time = i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        self.change(|clock, now, setting| match clock {
            Clock::Monotonic | Clock::Realtime => setting,
            Clock::Boottime => Setting {
                since: now,
                ahead: setting.ahead_at(now).saturating_sub(time),
                ..setting
            },
        })
    }

    /// Steps CLOCK_REALTIME forward or back by `ms`, as an operator or a time server would.
    pub fn step_wall(&self, ms: i64) -> Result<(), InjectorError> {
        self.change(|clock, now, setting| match clock {
            Clock::Realtime => Setting {
                since: now,
                ahead: setting
                    .ahead_at(now)
                    .saturating_add(ms.saturating_mul(1_000_000)),
                ..setting
            },
            Clock::Monotonic | Clock::Boottime => setting,
        })
    }

    /// Returns whether the library intercepts every read of CLOCK_BOOTTIME, or `None` before the
    /// process has started.
    pub fn replaces_all(&self) -> Result<Option<bool>, InjectorError> {
        Ok(match self.0.read(REPLACED)? {
            0 => None,
            replaced => Some(replaced == 1),
        })
    }

    /// Writes the inactive setting, then switches to it.
    fn change(&self, next: impl Fn(Clock, u64, Setting) -> Setting) -> Result<(), InjectorError> {
        let in_force = self.0.read(IN_FORCE)?;
        let other = 1 - in_force.min(1);
        for clock in Clock::ALL {
            let read = |word| self.0.read(index(in_force, clock, word));
            let setting = Setting {
                since: read(word::SINCE)?,
                ahead: read(word::AHEAD)?.cast_signed(),
                rate: read(word::RATE)?.cast_signed(),
            };
            let setting = next(clock, machine(clock), setting);
            for (word, value) in [
                (word::SINCE, setting.since),
                (word::AHEAD, setting.ahead.cast_unsigned()),
                (word::RATE, setting.rate.cast_unsigned()),
            ] {
                self.0.write(index(other, clock, word), value)?;
            }
        }
        self.0.write(IN_FORCE, other)
    }
}

/// The machine's clock, in ns.
fn machine(clock: Clock) -> u64 {
    match clock {
        Clock::Monotonic => monotonic_ns(),
        Clock::Boottime => boottime_ns(),
        Clock::Realtime => realtime_ns(),
    }
}
