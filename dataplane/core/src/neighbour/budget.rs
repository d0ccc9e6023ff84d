//! Limits the rate of ARP and neighbour discovery frames on an interface (docs/design/packets.md).
//!
//! Switches with dynamic ARP inspection shut down a port that sends more than 15 ARP packets in a
//! second. Urgent frames are only counted. The others wait until the count leaves room for them.

use std::cell::Cell;
use std::time::Duration;

use model::Instant;

/// The time in which one frame is paid off. Nine frames a second and a burst of three leave some
/// room for the kernel's own ARP.
const COST: Duration = Duration::from_millis(110);
pub(crate) const BURST: u32 = 3;

/// The longest wait for room. It keeps a steady stream of urgent frames from blocking the others.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// A leaky bucket. It is mutable through a shared reference, because senders only read the
/// interfaces otherwise.
#[derive(Debug, Default)]
pub(crate) struct ArpBudget {
    /// The time at which all frames so far are paid off.
    paid_at: Cell<Instant>,
}

impl ArpBudget {
    /// Counts a frame that is sent `now`.
    pub(crate) fn spend(&self, now: Instant) {
        let paid_at = self.paid_at.get().max(now) + COST;
        self.paid_at.set(paid_at.min(now + PATIENCE));
    }

    /// Returns when to try again if `frames` frames must wait, or `None` if they may be sent `now`.
    /// They do not wait beyond `deadline`.
    pub(crate) fn delay(&self, frames: usize, deadline: Instant, now: Instant) -> Option<Instant> {
        let spare = BURST.saturating_sub(u32::try_from(frames).unwrap_or(u32::MAX));
        let room_at = self.paid_at.get().saturating_sub(COST * spare);
        Some(room_at.min(deadline)).filter(|at| *at > now)
    }
}
