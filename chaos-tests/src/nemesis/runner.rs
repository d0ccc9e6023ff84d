//! Runs a schedule in real time.
//!
//! Each fault has its own thread, so a slow injection delays no other. Every injected fault is
//! healed: at its scheduled end, when the run is stopped, or after a panic.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::fault::TargetedFault;
use super::heal::{Healed, heal_all};
use super::inject::{Injection, Undo};
use super::schedule::{FaultId, Schedule};
use super::state::Nemesis;
use super::target::Resolved;
use crate::clock::monotonic_ns;
use crate::cluster::ClusterError;
use crate::worker::lock;

/// Maximum attempts to heal a fault. An overlapping fault can make an attempt fail.
const UNDO_TRIES: usize = 5;

const UNDO_PAUSE: Duration = Duration::from_millis(500);

/// The result of injecting or healing one fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub id: FaultId,
    pub edge: Edge,
    pub fault: TargetedFault,
    /// Scheduled time, from the start of the schedule.
    pub planned_ms: u64,
    /// CLOCK_MONOTONIC when the work started.
    pub t_ns: u64,
    /// CLOCK_MONOTONIC when the work finished.
    pub done_ns: u64,
    /// The affected hosts. Empty if the targets could not be resolved.
    pub resolved: Vec<Resolved>,
    pub error: Option<String>,
}

/// Whether a fault was injected or healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Edge {
    Begin,
    End,
}

/// The result of running a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub injected: usize,
    /// Faults that could not be injected, with the reasons.
    pub missed: Vec<(FaultId, String)>,
    /// Faults that could not be healed. The final [`heal_all`] removed them, except as listed in
    /// `healed.failed`.
    pub unhealed: Vec<(FaultId, String)>,
    /// Result of the final [`heal_all`].
    pub healed: Healed,
}

/// A flag that ends a run early. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Stop(Arc<(Mutex<bool>, Condvar)>);

impl Stop {
    pub fn new() -> Self {
        Self::default()
    }

    /// Heals the faults in effect and prevents further ones.
    pub fn stop(&self) {
        *lock(&self.0.0) = true;
        self.0.1.notify_all();
    }

    /// Sleeps until `until`. Returns `true` early if the run is stopped.
    pub fn sleep_until(&self, until: Instant) -> bool {
        let mut stopped = lock(&self.0.0);
        while !*stopped {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            let woken = self.0.1.wait_timeout(stopped, left);
            stopped = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }
}

/// Runs `schedule` until it ends or `stop` is set, then heals everything. Blocks meanwhile.
///
/// The faults' threads call `on_report` after each injection and each healing, in order of
/// completion.
///
/// # Panics
///
/// Resumes a panic of `on_report` after everything is healed.
pub fn run(
    schedule: &Schedule,
    nemesis: &Nemesis<'_>,
    stop: &Stop,
    on_report: &(dyn Fn(Report) + Sync),
) -> Outcome {
    let started = Instant::now();
    let outcome = Mutex::new(Outcome::default());
    let run = Run {
        seed: schedule.seed,
        started,
        nemesis,
        stop,
        on_report,
        outcome: &outcome,
        reporting: Mutex::new(()),
    };
    let ran = catch_unwind(AssertUnwindSafe(|| {
        thread::scope(|threads| {
            for (id, fault, from_ms, until_ms) in schedule.faults() {
                if stop.sleep_until(started + Duration::from_millis(from_ms)) {
                    break;
                }
                let run = &run;
                threads.spawn(move || run.one(id, fault, from_ms, until_ms));
            }
            stop.sleep_until(started + Duration::from_millis(schedule.length_ms));
        });
    }));
    let mut outcome = std::mem::take(&mut *lock(&outcome));
    outcome.healed = heal_all(nemesis);
    if let Err(panic) = ran {
        std::panic::resume_unwind(panic);
    }
    outcome
}

/// State shared by the threads of one run.
struct Run<'a> {
    seed: u64,
    started: Instant,
    nemesis: &'a Nemesis<'a>,
    stop: &'a Stop,
    on_report: &'a (dyn Fn(Report) + Sync),
    outcome: &'a Mutex<Outcome>,
    /// Serializes the calls of `on_report`.
    reporting: Mutex<()>,
}

impl Run<'_> {
    fn one(&self, id: FaultId, fault: &TargetedFault, from_ms: u64, until_ms: u64) {
        let mut under_way = UnderWay {
            run: self,
            undo: Undo::default(),
        };
        let t_ns = monotonic_ns();
        let (resolved, begun) = self.begin(id, fault, &mut under_way.undo);
        let error = begun.err();
        match &error {
            None => lock(self.outcome).injected += 1,
            Some(why) => lock(self.outcome).missed.push((id, why.clone())),
        }
        let report = |edge, planned_ms, t_ns, error| Report {
            id,
            edge,
            fault: fault.clone(),
            planned_ms,
            t_ns,
            done_ns: monotonic_ns(),
            resolved: resolved.clone(),
            error,
        };
        let missed = error.is_some();
        self.report(report(Edge::Begin, from_ms, t_ns, error));

        // A partly injected fault is undone at once.
        if !missed {
            self.stop
                .sleep_until(self.started + Duration::from_millis(until_ms));
        }
        let t_ns = monotonic_ns();
        let error = self.end(&mut under_way.undo);
        if let Some(why) = &error {
            lock(self.outcome).unhealed.push((id, why.clone()));
        }
        self.report(report(Edge::End, until_ms, t_ns, error));
    }

    /// Resolves the targets and injects the fault. A panic becomes an error.
    fn begin(
        &self,
        id: FaultId,
        fault: &TargetedFault,
        undo: &mut Undo,
    ) -> (Vec<Resolved>, Result<(), String>) {
        let resolved = match self.nemesis.resolve(&fault.targets()) {
            Ok(resolved) => resolved,
            Err(error) => return (Vec::new(), Err(error.to_string())),
        };
        let injection = Injection {
            nemesis: self.nemesis,
            id,
            name: &id.to_string(),
            seed: self.seed ^ u64::from(id.0).wrapping_mul(0x9e37_79b9_7f4a_7c15),
            resolved: &resolved,
        };
        let begun = flatten_panic(catch_unwind(AssertUnwindSafe(|| {
            fault.implementation().begin(&injection, undo)
        })));
        (resolved, begun)
    }

    /// Heals the fault, retrying if necessary. Returns the last error.
    fn end(&self, undo: &mut Undo) -> Option<String> {
        let mut last = None;
        for attempt in 0..UNDO_TRIES {
            if attempt > 0 {
                thread::sleep(UNDO_PAUSE);
            }
            last = flatten_panic(catch_unwind(AssertUnwindSafe(|| undo.run(self.nemesis)))).err();
            if last.is_none() {
                break;
            }
        }
        last
    }

    fn report(&self, report: Report) {
        let _order = lock(&self.reporting);
        (self.on_report)(report);
    }
}

/// A guard that heals a fault even if its thread panics.
struct UnderWay<'a> {
    run: &'a Run<'a>,
    undo: Undo,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            // Wake the other threads so that they heal their faults now.
            self.run.stop.stop();
        }
        if !self.undo.is_empty() {
            // `heal_all` cleans up after a failure.
            let _ = self.run.end(&mut self.undo);
        }
    }
}

fn flatten_panic(
    outcome: Result<Result<(), ClusterError>, Box<dyn Any + Send>>,
) -> Result<(), String> {
    match outcome {
        Ok(done) => done.map_err(|error| error.to_string()),
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied());
            Err(format!("panicked: {}", text.unwrap_or("(no text)")))
        }
    }
}
