//! Notices a packet port that receives nothing while the kernel drops its frames.
//!
//! Before Linux 6.1.189, a frame that no virtio-net header can describe keeps its ring slot for
//! ever, and the kernel drops all later frames. Only a new socket helps.

use std::time::Duration;

use model::Instant;

/// A port is deaf from this many stalls on. Reopening it has then failed twice.
const STALLS_MAX: u32 = 3;
/// The stalls are forgotten after this time without one. It also keeps the role from returning at
/// once to an ATM whose stalls ended only because the clients left.
const CALM: Duration = Duration::from_secs(30);

/// The kernel's drops at a port between two checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drops {
    None,
    /// Other frames have arrived, so the engine was only too slow.
    Some,
    /// The port has stalled.
    All,
}

/// The stalls of one interface's ports.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The kernel's count of drops at the last check.
    dropped: u64,
    /// Set if a frame has arrived since the last check.
    pub(super) has_received: bool,
    count: u32,
    last: Instant,
}

impl Stalls {
    /// Takes the total of dropped frames. Call this about once a second.
    pub(super) fn check(&mut self, dropped: u64, now: Instant) -> Drops {
        if now >= self.last + CALM {
            self.count = 0;
        }
        let has_received = std::mem::take(&mut self.has_received);
        if std::mem::replace(&mut self.dropped, dropped) == dropped {
            Drops::None
        } else if has_received {
            Drops::Some
        } else {
            (self.count, self.last) = (self.count.saturating_add(1), now);
            Drops::All
        }
    }

    /// Returns whether the port keeps stalling, so that another ATM should serve.
    pub(super) const fn is_deaf(&self) -> bool {
        self.count >= STALLS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_drops_without_any_frame_make_a_port_deaf() {
        let mut stalls = Stalls::default();
        for (second, dropped, has_received, drops, is_deaf) in [
            (1, 0, false, Drops::None, false),
            (2, 900, true, Drops::Some, false),
            (3, 901, false, Drops::All, false),
            (40, 902, false, Drops::All, false),
            (41, 903, false, Drops::All, false),
            // A new port may work for a moment.
            (42, 904, true, Drops::Some, false),
            (43, 905, false, Drops::All, true),
            (72, 905, true, Drops::None, true),
            (73, 905, true, Drops::None, false),
        ] {
            stalls.has_received = has_received;
            let found = stalls.check(dropped, Instant::BOOT + Duration::from_secs(second));
            assert_eq!((found, stalls.is_deaf()), (drops, is_deaf), "{second}");
        }
    }
}
