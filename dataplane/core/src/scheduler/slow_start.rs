//! Slow start: raises the weight of a server that has rejoined a service, from 1 % to 100 %
//! (ADR-0014).
//!
//! The replicated state has the time at which a server returned, so an ATM that has restarted since
//! continues the ramp. Only the ramp after an ejection is this ATM's own.

use std::collections::BTreeMap;
use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

/// The percentage that represents a server's full weight.
pub(crate) const FULL: u8 = 100;

/// The increment between draws. It is coprime to [`FULL`], so 100 draws yield each value once. It
/// is also close to 100 divided by the golden ratio, so consecutive draws are far apart.
const STEP: u8 = 61;

/// The servers of one virtual service that are in slow start.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowStart {
    /// The value of `slow-start=`, or zero.
    duration: Duration,
    /// The end of each ramp. Its beginning may be before this host has booted.
    ends: BTreeMap<ServerId, Instant>,
    draw: u8,
}

impl SlowStart {
    /// Applies a new table's settings, and ends the ramp of servers for which `takes` is false.
    pub(crate) fn configure(
        &mut self,
        duration: Option<Duration>,
        takes: impl Fn(ServerId) -> bool,
        now: Instant,
    ) {
        // A longer duration must not revive a ramp that has ended.
        self.expire(now);
        let before = std::mem::replace(&mut self.duration, duration.unwrap_or_default());
        self.ends.retain(|server, end| {
            *end = (*end + self.duration).saturating_sub(before);
            takes(*server) && now < *end
        });
    }

    /// Starts a server's ramp `age` ago, unless a later one is running.
    pub(crate) fn begin(&mut self, server: ServerId, age: Duration, now: Instant) {
        if age < self.duration {
            let end = self.ends.entry(server).or_insert(now);
            *end = (*end).max(now + self.duration.saturating_sub(age));
        }
    }

    /// Removes the servers that have reached their full weight.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.ends.retain(|_, end| now < *end);
    }

    /// Returns the servers that have not reached their full weight.
    pub(crate) fn servers(&self, now: Instant) -> impl Iterator<Item = ServerId> {
        let servers = self.ends.keys().copied();
        servers.filter(move |server| self.percent(*server, now) < FULL)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns a server's current weight as a percentage of its full weight, in `1..=FULL`.
    pub(crate) fn percent(&self, server: ServerId, now: Instant) -> u8 {
        let percent = self.ends.get(&server).and_then(|end| {
            let left = end.saturating_since(now);
            let elapsed = self.duration.saturating_sub(left).as_millis();
            let percent = (elapsed * u128::from(FULL)).checked_div(self.duration.as_millis())?;
            u8::try_from(percent).ok()
        });
        percent.map_or(FULL, |percent| percent.clamp(1, FULL))
    }

    /// Returns the next of a sequence of evenly spread numbers below [`FULL`].
    pub(crate) const fn draw(&mut self) -> u8 {
        self.draw = (self.draw + STEP) % FULL;
        self.draw
    }
}
