//! The engine's part in sending segments to their homes in the kernel (ADR-0034): it publishes and
//! withdraws the maps, and passes the reports to the core.

use std::time::Duration;

use model::Instant;

use super::Engine;

/// While reports come, the engine reads them at least this often, and they do not wake it.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

impl Engine {
    /// Passes all reports so far to the core.
    pub(super) fn replay_reports(&mut self, now: Instant) {
        let Some(kernel) = self.offload.fast_path() else {
            return;
        };
        let replay = |report: &_| self.forwarder.replay(report, now, &mut self.tx_queue);
        if kernel.read_reports(replay) > 0 {
            self.reports_due = Some(now + REPORT_INTERVAL);
        } else {
            self.reports_due.take_if(|due| *due <= now);
        }
    }

    /// Withdraws the maps. The core then knows every segment that the kernel has sent by them.
    pub(super) fn withdraw_homes(&mut self, now: Instant) {
        if let Some(kernel) = self.offload.fast_path() {
            kernel.withdraw_homes();
        }
        self.replay_reports(now);
        self.forwarder.forget_home_maps();
    }

    /// Returns when the maps must be reviewed. A trace and a snapshot keep them withdrawn.
    pub(super) fn next_review(&self) -> Option<Instant> {
        let may_publish = self.traces.is_empty() && self.replacement.is_none();
        self.forwarder.next_review().filter(|_| may_publish)
    }

    /// Writes this batch's vetoes to the kernel, and new maps if they are due.
    pub(super) fn update_homes(&mut self, now: Instant) {
        let is_due = self.next_review().is_some_and(|due| due <= now);
        let is_stale = is_due && self.forwarder.review_home_maps(now);
        let Some(kernel) = self.offload.fast_path() else {
            return;
        };
        if is_stale {
            kernel.withdraw_homes();
            self.replay_reports(now);
        }
        self.offload.write_vetoes(&mut self.forwarder);
        if is_stale && let Some(maps) = self.forwarder.build_home_maps(now) {
            self.offload.publish_homes(&maps);
        }
    }
}
