//! A simulated disk for the Raft log. It delays writes, can fail them, and loses unsynced writes in
//! a crash.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use node::{Change, LogContents, LogDisk};
use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

/// The longest time that a healthy disk takes for a write.
const SYNC_MAX: Duration = Duration::from_millis(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fault {
    #[default]
    None,
    /// Each write takes up to this many milliseconds.
    Slow(u64),
    /// No write completes until the fault ends.
    Hung,
    /// Writes fail for lack of space.
    Full,
    /// Writes fail with an I/O error.
    Error,
}

/// A handle to a disk. Clones share the disk, which survives crashes of the ATM.
#[derive(Clone, Debug)]
pub(crate) struct Disk(Arc<Mutex<DiskState>>);

#[derive(Debug)]
struct DiskState {
    /// The contents as of the last sync.
    durable: LogContents,
    unsynced: Vec<Change>,
    fault: Fault,
    rng: Pcg64,
}

impl Disk {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            rng: Pcg64::seed_from_u64(seed),
            durable: LogContents::default(),
            unsynced: Vec::new(),
            fault: Fault::None,
        })))
    }

    pub(crate) fn set_fault(&self, fault: Fault) {
        self.state().fault = fault;
    }

    /// Simulates a power cut. Only a random prefix of the unsynced changes survives.
    pub(crate) fn crashed(&self) {
        let mut state = self.state();
        let unsynced = std::mem::take(&mut state.unsynced);
        let spared = state.rng.random_range(0..=unsynced.len());
        for change in unsynced.into_iter().take(spared) {
            state.durable.apply(change);
        }
    }

    /// Returns the log as an ATM reads it at startup.
    pub(crate) fn contents(&self) -> LogContents {
        let mut state = self.state();
        state.sync();
        state.durable.clone()
    }

    /// Erases the disk.
    pub(crate) fn wiped(&self) {
        let mut state = self.state();
        state.durable = LogContents::default();
        state.unsynced.clear();
    }

    async fn wait_while_hung(&self) {
        while self.state().fault == Fault::Hung {
            tokio::time::sleep(SYNC_MAX).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogDisk for Disk {
    fn commit<'a>(
        &'a mut self,
        changes: &'a [Change],
        sync: bool,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            // A crash can happen before the write, or between the write and its acknowledgement.
            let (before, after) = self.state().delays();
            tokio::time::sleep(before).await;
            self.wait_while_hung().await;
            let written = self.state().write(changes.to_vec(), sync);
            tokio::time::sleep(after).await;
            self.wait_while_hung().await;
            written
        })
    }
}

impl DiskState {
    /// Returns the delays before and after the next write.
    fn delays(&mut self) -> (Duration, Duration) {
        let most = match self.fault {
            Fault::Slow(most) => Duration::from_millis(most),
            Fault::Full | Fault::Error => 30 * SYNC_MAX,
            Fault::None | Fault::Hung => SYNC_MAX,
        };
        let total = most.mul_f64(self.rng.random());
        if self.rng.random_ratio(1, 2) {
            (total, Duration::ZERO)
        } else {
            (Duration::ZERO, total)
        }
    }

    fn write(&mut self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        match self.fault {
            Fault::None | Fault::Hung | Fault::Slow(_) => {}
            Fault::Full => return Err(io::ErrorKind::StorageFull.into()),
            Fault::Error => return Err(io::Error::other("input/output error")),
        }
        self.unsynced.extend(changes);
        if sync {
            self.sync();
        }
        Ok(())
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            self.durable.apply(change);
        }
    }
}
