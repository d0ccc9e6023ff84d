//! The configuration as one register: clients at every ATM read it and change what they read, on the
//! condition that this version is still in force.
//!
//! The value stands in a comment of the text, and everything else stays as it was read. So no change
//! undoes another one, and one that comes late is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::client::{Atm, NoAnswer, Task, Version};
use super::pace::Pace;
use crate::history::{Op, Recorder};
use crate::lab::{note, with_note};

/// The comment that carries the value.
const NOTE: &str = "chaos";

/// What all clients share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) recorder: Recorder,
    pub(crate) stop: Arc<AtomicBool>,
    /// The latest value; each is written once.
    value: Arc<AtomicU64>,
    /// Operations that were begun, for whoever watches.
    pub(crate) operations: Arc<AtomicU64>,
}

impl Shared {
    pub(crate) fn new(recorder: Recorder) -> Self {
        Self {
            recorder,
            stop: Arc::default(),
            value: Arc::default(),
            operations: Arc::default(),
        }
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

/// A client that reads, and changes every other version that it reads, until it is stopped.
pub(crate) fn client(shared: Shared, atm: Atm, mut pace: Pace) -> Task {
    Box::pin(async move {
        let mut process = shared.recorder.process();
        while !shared.stopped() {
            pace.wait().await;
            let found = read(&shared, &atm, process, false).await;
            let Some(found) = found.filter(|_| pace.one_in(2)) else {
                continue;
            };
            if !change(&shared, &atm, process, &found).await {
                // Its change may still be under way, so somebody else goes on.
                process = shared.recorder.process();
            }
        }
    })
}

/// Reads the version in force: the group's, or with `local` what this ATM has applied.
pub(crate) async fn read(shared: &Shared, atm: &Atm, process: u64, local: bool) -> Option<Version> {
    shared.operations.fetch_add(1, Ordering::Relaxed);
    shared.recorder.invoke(process, Op::read());
    let Ok(found) = atm.show(local).await else {
        // A read that was not answered has no effect, whatever became of it.
        shared.recorder.fail(process, Op::read());
        return None;
    };
    // A damaged value is one that nobody wrote.
    let value = note(&found.source, NOTE).map_or(0, |text| text.parse().unwrap_or(u64::MAX));
    let version = found.number;
    shared
        .recorder
        .ok(process, Op::VersionRead { version, value });
    Some(found)
}

/// Changes the value of `found`; says whether it is known what became of that.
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
