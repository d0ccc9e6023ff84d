//! Passes the kernel's reports to the core, and lets the core write the kernel's maps (ADR-0065).

use std::time::Duration;

use dataplane_core::Forwarder;
use model::Instant;

use super::Engine;
use crate::offload::KernelOffload;
use crate::stats::Count;
use crate::tx_queue::TxQueue;

/// While reports keep arriving, the engine polls them at least this often instead of being woken.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// Tracks when the kernel's reports were last replayed, and when to poll for more.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The time of the next poll, if reports have arrived recently.
    pub(super) due: Option<Instant>,
    /// All reports before this time have been replayed.
    replayed: Option<Instant>,
}

impl Reports {
    /// Returns whether all reports that predate a frame have been replayed. `waited` is the frame's
    /// age. Frames must not wait for newer reports, because during a flood the report ring would be
    /// full in every batch.
    pub(super) fn are_ahead_of(&self, waited: Duration, now: Instant) -> bool {
        self.replayed.is_some_and(|at| now <= at + waited)
    }

    /// Passes all pending reports to the core.
    pub(super) fn replay(
        &mut self,
        offload: &KernelOffload,
        forwarder: &mut Forwarder,
        out: &mut TxQueue,
        now: Instant,
    ) {
        self.replayed = Some(now);
        let Some(maps) = offload.maps() else {
            return;
        };
        if forwarder.replay_reports(maps, now, out) > 0 {
            self.due = Some(now + REPORT_INTERVAL);
        } else {
            self.due.take_if(|due| *due <= now);
        }
    }
}

impl Engine {
    pub(super) fn replay_reports(&mut self, now: Instant) {
        self.reports
            .replay(&self.offload, &mut self.forwarder, &mut self.tx_queue, now);
    }

    /// See [`Forwarder::withdraw`].
    pub(super) fn withdraw(&mut self, now: Instant) {
        if let Some(maps) = self.offload.maps() {
            self.forwarder.withdraw(maps, now, &mut self.tx_queue);
        }
    }

    /// See [`Forwarder::update_kernel`]. A trace is to show all packets of short connections.
    pub(super) fn update_kernel(&mut self, now: Instant) {
        if let Some(maps) = self.offload.maps() {
            let may_report = self.traces.is_empty() && self.replacement.is_none();
            let out = &mut self.tx_queue;
            let failures = self.forwarder.update_kernel(maps, may_report, now, out);
            self.stats.add(Count::OffloadFull, failures);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_frame_that_arrived_after_the_last_replay_needs_another() {
        let ms = Duration::from_millis;
        let now = Instant::BOOT + ms(1000);
        let mut reports = Reports::default();
        assert!(!reports.are_ahead_of(ms(50), now));
        reports.replayed = Some(now);
        assert!(reports.are_ahead_of(ms(0), now));
        assert!(reports.are_ahead_of(ms(11), now + ms(10)));
        assert!(!reports.are_ahead_of(ms(9), now + ms(10)));
    }
}
