//! Publishes and withdraws the kernel's hashing maps, and passes the kernel's reports to the core
//! (ADR-0034).

use std::time::Duration;

use dataplane_core::Forwarder;
use model::Instant;

use super::Engine;
use crate::offload::KernelOffload;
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
        let Some(kernel) = offload.fast_path() else {
            return;
        };
        forwarder.note_unreported(kernel.take_unreported(), now);
        if kernel.read_reports(|report| forwarder.replay(report, now, out)) > 0 {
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

    /// Withdraws the hashing maps, then passes the kernel's remaining reports to the core.
    pub(super) fn withdraw_hashing_maps(&mut self, now: Instant) {
        if let Some(kernel) = self.offload.fast_path() {
            kernel.withdraw_hashing_maps();
        }
        self.replay_reports(now);
        self.forwarder.forget_hashing_maps();
    }

    /// Returns when the hashing maps are next due for review. They stay withdrawn while a trace is
    /// running or a snapshot is loading.
    pub(super) fn next_review(&self) -> Option<Instant> {
        let may_publish = self.traces.is_empty() && self.replacement.is_none();
        self.forwarder.next_review().filter(|_| may_publish)
    }

    /// Writes this batch's changed punt bits to the kernel, and publishes new hashing maps if an
    /// update is due.
    pub(super) fn update_hashing(&mut self, now: Instant) {
        let is_due = self.next_review().is_some_and(|due| due <= now);
        let is_stale = is_due && self.forwarder.review_hashing_maps(now);
        let Some(kernel) = self.offload.fast_path() else {
            return;
        };
        if is_stale {
            kernel.withdraw_hashing_maps();
        }
        if kernel.set_clients(&self.forwarder.take_clients()) || is_stale {
            self.replay_reports(now);
        }
        self.offload.write_punts(&mut self.forwarder);
        if is_stale && let Some(maps) = self.forwarder.build_hashing_maps(now) {
            self.offload.publish_hashing_maps(&maps);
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
