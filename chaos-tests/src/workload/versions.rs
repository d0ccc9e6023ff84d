//! Uses the configuration as a register. Clients on every ATM read it and then change it with
//! compare-and-set.
//!
//! The value is stored in a comment and the rest of the text stays as read, so no change undoes
//! another and a late change is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::client::{Atm, NoAnswer, Task, Version};
use super::pace::Pace;
use crate::cluster::Edits;
use crate::history::{Op, Recorder};
use crate::lab::{note, with_note};

/// The comment that carries the value.
const NOTE: &str = "chaos";

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) recorder: Recorder,
    pub(crate) stop: Arc<AtomicBool>,
    edits: Edits,
    /// The latest value; each is written once.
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

/// A client that reads, and changes every other version that it reads, until it is stopped. It only
/// reads while a fault edits the configuration.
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
                // The change may still be in flight, so continue as a new process.
                process = shared.recorder.process();
            }
        }
    })
}

/// Reads the cluster's current version or, with `local`, the one that this ATM has applied.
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
                expected,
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
