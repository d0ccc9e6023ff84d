//! Detects that the routing daemon has lost its sessions with the routers (ADR-0035).
//!
//! The daemon passes the routers' default routes on to `atmd`. Not every router sends one, so a
//! missing default route is a fault only while another ATM has it.

use std::time::Duration;

use model::Instant;

/// The time for which another ATM must have had a default route that this one lacks. The sessions
/// of a router that restarts come back at different times.
const PATIENCE: Duration = Duration::from_secs(2);

/// The default route of one IP version.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Uplink {
    /// True once this ATM or another has had the route.
    is_expected: bool,
    /// The time since which only other ATMs have had the route.
    behind_since: Option<Instant>,
}

/// The conclusion that [`Uplink::observe`] draws.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UplinkState {
    /// The route is present, has only just gone, or was never sent.
    Usable,
    /// Another ATM has the route, and this one does not.
    Lost,
    /// No ATM has the route any more. That would also follow if the routers stopped sending it.
    LostByAll,
}

impl Uplink {
    /// Records whether this ATM has the route, and whether any other ATM has it.
    pub(super) fn observe(&mut self, has_own: bool, has_other: bool, now: Instant) -> UplinkState {
        self.is_expected |= has_own || has_other;
        self.behind_since = (has_other && !has_own).then(|| self.behind_since.unwrap_or(now));
        match self.behind_since {
            Some(since) if now >= since + PATIENCE => UplinkState::Lost,
            None if self.is_expected && !has_own => UplinkState::LostByAll,
            Some(_) | None => UplinkState::Usable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::UplinkState::{Lost, LostByAll, Usable};
    use super::*;

    #[test]
    fn a_missing_default_route_is_a_fault_only_while_another_atm_has_it() {
        let mut uplink = Uplink::default();
        for (second, has_own, has_other, expected) in [
            (0, false, false, Usable),
            (10, true, true, Usable),
            (11, false, true, Usable),
            (12, false, false, LostByAll),
            (20, false, true, Usable),
            (22, false, true, Lost),
            (23, true, false, Usable),
        ] {
            let now = Instant::BOOT + Duration::from_secs(second);
            assert_eq!(
                uplink.observe(has_own, has_other, now),
                expected,
                "{second}"
            );
        }
    }
}
