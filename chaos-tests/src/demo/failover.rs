//! The timeline of a failover, built from the capture and the new active ATM's status. No I/O.

use serde::Serialize;

use crate::cluster::FailoverTimeline;
use crate::observer::{Event, Kind, Mac};

/// A failover and its phases.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Failover {
    /// The fault that hit the old active ATM.
    pub cause: String,
    /// The old active ATM's host.
    pub from: String,
    pub to: String,
    /// The phases, in their logical order.
    pub milestones: Vec<Milestone>,
}

/// A point in time during a failover.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Milestone {
    pub name: &'static str,
    /// The source of the time: `wire` (the observer) or `atm` (the new active ATM).
    pub seen_by: &'static str,
    /// Milliseconds after the fault; negative if before it.
    pub at_ms: f64,
}

/// The captured times of a failover, in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WireTimes {
    /// The new active ATM.
    pub(super) by: Mac,
    /// Last packet forwarded by the old ATM.
    pub(super) last_old: Option<u64>,
    /// First gratuitous ARP of the new ATM.
    pub(super) claim: u64,
    /// First packet forwarded by the new ATM.
    pub(super) first_new: u64,
}

impl WireTimes {
    /// Finds the first failover away from `old` after `since`. Returns `None` until the new ATM has
    /// forwarded a packet.
    pub(super) fn among(events: &[Event], old: Mac, since: u64) -> Option<Self> {
        let forwards = |event: &Event| matches!(event.kind, Kind::Tunnelled | Kind::Direct);
        let claim = events.iter().find(|event| {
            event.at >= since && event.source != old && event.kind == Kind::GratuitousArp
        })?;
        let first_new = events.iter().find(|event| {
            event.at >= claim.at && event.source == claim.source && forwards(event)
        })?;
        let last_old = events
            .iter()
            .rev()
            .find(|event| event.at < claim.at && event.source == old && forwards(event));
        Some(Self {
            by: claim.source,
            last_old: last_old.map(|event| event.at),
            claim: claim.at,
            first_new: first_new.at,
        })
    }

    /// Time without a forwarded packet, in milliseconds.
    pub(super) fn outage_ms(&self, since: u64) -> f64 {
        ms(self.last_old.unwrap_or(since), self.first_new)
    }

    /// Returns the known milestones, relative to `since`. Without `timeline`, returns only those
    /// seen in the capture.
    pub(super) fn milestones(
        &self,
        timeline: Option<&FailoverTimeline>,
        since: u64,
    ) -> Vec<Milestone> {
        let atm = |name, instant: fn(&FailoverTimeline) -> u64| {
            // Zero means that the phase has not happened yet.
            let known = timeline.filter(|timeline| instant(timeline) > 0);
            let at = known.map(|timeline| timeline.unix_ns(instant(timeline)));
            (name, "atm", at)
        };
        let all = [
            ("last packet through the old ATM", "wire", self.last_old),
            atm("last message from the old leader", |t| t.last_contact_at_ns),
            atm("new leader elected", |t| t.elected_at_ns),
            atm("new epoch committed", |t| t.committed_at_ns),
            atm("connection table installed", |t| t.table_at_ns),
            atm("last older lease expired", |t| t.wait_until_ns),
            atm("lease claimed", |t| t.claimed_at_ns),
            ("gratuitous ARP", "wire", Some(self.claim)),
            (
                "first packet through the new ATM",
                "wire",
                Some(self.first_new),
            ),
        ];
        let known = all.into_iter().filter_map(|(name, seen_by, at)| {
            Some(Milestone {
                name,
                seen_by,
                at_ms: ms(since, at?),
            })
        });
        known.collect()
    }
}

/// Returns `to - from` in milliseconds, given both in nanoseconds.
pub(super) fn ms(from: u64, to: u64) -> f64 {
    let distance = std::time::Duration::from_nanos(to.abs_diff(from)).as_secs_f64() * 1e3;
    if to < from { -distance } else { distance }
}
