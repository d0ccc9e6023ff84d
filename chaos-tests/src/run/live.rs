//! Drives the workloads during a run and shows progress.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::interrupt::Interrupt;
use super::progress::Screen;
use crate::worker::lock;
use crate::workload::Workloads;

/// Interval for processing observations.
const FOLLOW: Duration = Duration::from_millis(500);

/// Interval for polling the interrupt flag.
const NOTICE: Duration = Duration::from_millis(20);

/// The workloads of a run in progress.
pub(super) struct Live {
    pub(super) workloads: Workloads,
    /// Failed expectations.
    pub(super) missing: Vec<String>,
    /// The faults in effect, keyed by id.
    pub(super) faults: UnderWay,
    interrupt: Interrupt,
    screen: Screen,
    followed: Instant,
}

/// The faults in effect, keyed by id.
pub(super) type UnderWay = std::sync::Arc<Mutex<BTreeMap<u64, String>>>;

impl Live {
    pub(super) fn new(workloads: Workloads, screen: Screen, interrupt: Interrupt) -> Self {
        Self {
            workloads,
            missing: Vec::new(),
            faults: UnderWay::default(),
            interrupt,
            screen,
            followed: Instant::now(),
        }
    }

    /// Waits for `time`, or until an interrupt.
    pub(super) fn watch(&mut self, time: Duration) {
        let until = Instant::now() + time;
        self.watch_until(until);
    }

    /// Waits until `until`. Returns `true` early after an interrupt.
    pub(super) fn watch_until(&mut self, until: Instant) -> bool {
        loop {
            self.poll();
            if self.interrupt.is_wanted() {
                return true;
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            std::thread::sleep(left.min(NOTICE));
        }
    }

    fn poll(&mut self) {
        if self.followed.elapsed() < FOLLOW {
            return;
        }
        self.followed = Instant::now();
        if let Err(error) = self.workloads.follow() {
            self.missing.push(format!("a log cannot be read: {error}"));
        }
        let faults = lock(&self.faults);
        let faults: Vec<&str> = faults.values().map(String::as_str).collect();
        self.screen
            .show(&faults.join(", "), &self.workloads.progress());
    }

    /// Stops the workloads and returns the failed expectations.
    pub(super) fn finish(self) -> Vec<String> {
        let Self {
            workloads,
            mut missing,
            screen,
            ..
        } = self;
        if let Err(error) = workloads.finish() {
            missing.push(format!("a log cannot be read: {error}"));
        }
        screen.end();
        missing
    }
}
