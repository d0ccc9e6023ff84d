//! Decides from the durations of its syncs whether the disk is slow.

use std::time::Duration;

/// A sync that takes this long is slow. An election needs several in a row, and each new connection
/// that must be recorded waits for up to two.
pub(crate) const SLOW: Duration = Duration::from_millis(250);

/// The disk is slow once its backlog reaches this value, and until the backlog is gone.
const BACKLOG_MIN: Duration = Duration::from_secs(2);

/// The limit of the backlog. It takes six quick syncs to clear.
const BACKLOG_MAX: Duration = Duration::from_secs(3);

/// The most that one slow sync adds to the backlog, so that a single stall or pause is forgiven.
const PENALTY_MAX: Duration = Duration::from_secs(1);

/// The amount that one quick sync takes from the backlog.
const CREDIT: Duration = Duration::from_millis(500);

/// A leaky bucket of the time that was spent in slow syncs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncLatency {
    backlog: Duration,
    is_slow: bool,
    /// True if the log has been synced since the last probe.
    is_in_use: bool,
}

impl SyncLatency {
    /// Records the duration of a probe. A quick one counts only while the log is idle, because an
    /// empty file may sync quickly on a disk that is slow to write data.
    pub(crate) fn record_probe(&mut self, took: Duration, is_log_busy: bool) {
        if took >= SLOW || !(self.is_in_use || is_log_busy) {
            self.record(took);
        }
        self.is_in_use = false;
    }

    /// Records the duration of one sync of the log.
    pub(crate) fn record(&mut self, took: Duration) {
        self.is_in_use = true;
        self.backlog = match took < SLOW {
            true => self.backlog.saturating_sub(CREDIT),
            false => BACKLOG_MAX.min(self.backlog + took.min(PENALTY_MAX)),
        };
        self.is_slow = self.backlog >= BACKLOG_MIN || (self.is_slow && self.has_backlog());
    }

    /// Returns true if the disk is slow, counting a sync that has been `pending` for this long.
    pub(crate) fn is_slow(mut self, pending: Duration) -> bool {
        if pending >= SLOW {
            self.record(pending);
        }
        self.is_slow
    }

    /// Returns true if a recent sync was slow.
    pub(crate) const fn has_backlog(self) -> bool {
        !self.backlog.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_probes_do_not_outweigh_a_slow_log() {
        let mut latency = SyncLatency::default();
        for is_log_busy in [true, false] {
            (0..3).for_each(|_| latency.record(PENALTY_MAX));
            (0..9).for_each(|_| latency.record_probe(Duration::ZERO, is_log_busy));
            assert_eq!(latency.is_slow(Duration::ZERO), is_log_busy);
        }
    }

    #[test]
    fn a_disk_is_slow_after_several_slow_syncs_and_until_several_quick_ones() {
        for (syncs_ms, pending_ms, is_slow) in [
            (&[200; 50][..], 0, false),
            (&[9000], 0, false),
            (&[], 9000, false),
            (&[1500, 1500], 0, true),
            (&[1500], 1000, true),
            (&[300; 7], 0, true),
            (
                &[300, 1, 300, 1, 300, 1, 300, 1, 300, 1, 300, 1, 300],
                0,
                false,
            ),
            (&[1500, 1500, 1, 1, 1], 0, true),
            (&[1500, 1500, 1500, 1500, 1, 1, 1, 1, 1, 1], 0, false),
        ] {
            let mut latency = SyncLatency::default();
            for ms in syncs_ms {
                latency.record(Duration::from_millis(*ms));
            }
            let pending = Duration::from_millis(pending_ms);
            assert_eq!(latency.is_slow(pending), is_slow, "{syncs_ms:?}");
        }
    }
}
