//! Uses the configuration as a register. Clients on every ATM read it and then change it with
//! compare-and-set.
//!
//! The value is stored in a comment, and the rest of the text is written back unchanged. No change
//! can therefore undo another, and a change based on an outdated version is rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::client::{Atm, NoAnswer, Task, Version};
use super::pace::Pace;
use crate::cluster::Edits;
use crate::history::{Op, Recorder};
use crate::lab::{note, with_note};

/// The name of the configuration comment that stores the register's value.
const NOTE: &str = "chaos";

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) recorder: Recorder,
    pub(crate) stop: Arc<AtomicBool>,
    edits: Edits,
    /// The most recently used register value. Each value is written only once.
    value: Arc<AtomicU64>,
    /// Number of operations invoked, for the progress line.
    pub(crate) operations: Arc<AtomicU64>,
}

impl Shared {
    pub(crate) fn new(recorder: Recorder, edits: Edits) -> Self {
        Self {
            recorder,
            stop: Arc::default(),
            edits,
            value: Arc::default(),
            operations: Arc::default(),
        }
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

/// Returns a client that reads the configuration until stopped, and changes it after half of its
/// reads. It makes no changes while a fault is editing the configuration.
pub(crate) fn client(shared: Shared, atm: Atm, mut pace: Pace) -> Task {
    Box::pin(async move {
        let mut process = shared.recorder.process();
        while !shared.stopped() {
            pace.wait().await;
            let found = read(&shared, &atm, process, false).await;
            let Some(found) = found.filter(|_| pace.one_in(2) && !shared.edits.is_under_way())
            else {
                continue;
            };
            if !change(&shared, &atm, process, &found).await {
                // The change may still be in flight, so record further operations under a new
                // process number.
                process = shared.recorder.process();
            }
        }
    })
}

/// Reads the cluster's current configuration version. If `local` is set, reads the version that
/// this ATM has applied instead.
pub(crate) async fn read(shared: &Shared, atm: &Atm, process: u64, local: bool) -> Option<Version> {
    shared.operations.fetch_add(1, Ordering::Relaxed);
    shared.recorder.invoke(process, Op::read());
    let Ok(found) = atm.show(local).await else {
        // An unanswered read has no effect, so it is a definite failure.
        shared.recorder.fail(process, Op::read());
        return None;
    };
    // Map a corrupt value to one that was never written.
    let value = note(&found.source, NOTE).map_or(0, |text| text.parse().unwrap_or(u64::MAX));
    let version = found.number;
    shared
        .recorder
        .ok(process, Op::VersionRead { version, value });
    Some(found)
}

/// Changes the value of `found`. Returns whether the outcome is known.
async fn change(shared: &Shared, atm: &Atm, process: u64, found: &Version) -> bool {
    let (expected, value) = (
        found.number,
        shared.value.fetch_add(1, Ordering::SeqCst) + 1,
    );
    let recorder = &shared.recorder;
    shared.operations.fetch_add(1, Ordering::Relaxed);
    recorder.invoke(process, Op::change(expected, value));
    let text = with_note(&found.source, NOTE, &value.to_string());
    match atm.apply(text, expected).await {
        Ok(version) => {
            let done = Op::VersionChange {
                expected: Some(expected),
                value,
                version,
            };
            recorder.ok(process, done);
            true
        }
        Err(NoAnswer::OtherVersion | NoAnswer::Refused(_)) => {
            recorder.fail(process, Op::change(expected, value));
            true
        }
        Err(NoAnswer::Unknown(_)) => {
            recorder.info(process, Op::change(expected, value));
            false
        }
    }
}
