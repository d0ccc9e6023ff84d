//! A simulated disk for the Raft log. It delays writes, can fail them, and loses unsynced writes in
//! a crash.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use node::{Change, LogDisk, Records, Space};
use rand::prelude::*;
use rand_pcg::Pcg64;

/// The longest time that a healthy disk takes for a write.
const SYNC_MAX: Duration = Duration::from_millis(3);

/// A disk fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fault {
    #[default]
    None,
    /// Each write takes up to this long.
    Slow(Duration),
    /// No write completes until the fault ends.
    Hung,
    /// Writes fail for lack of space.
    Full,
    /// Writes fail with an I/O error.
    Error,
}

type Stored = BTreeMap<(Space, Vec<u8>), Vec<u8>>;

/// A handle to a disk. Clones share the disk, which survives crashes of the ATM.
#[derive(Clone, Debug)]
pub(crate) struct Disk(Arc<Mutex<DiskState>>);

#[derive(Debug)]
struct DiskState {
    /// The contents that reads return.
    records: Stored,
    /// The contents as of the last sync.
    durable: Stored,
    unsynced: Vec<Vec<Change>>,
    fault: Fault,
    rng: Pcg64,
}

impl Disk {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            rng: Pcg64::seed_from_u64(seed),
            records: Stored::new(),
            durable: Stored::new(),
            unsynced: Vec::new(),
            fault: Fault::None,
        })))
    }

    pub(crate) fn set_fault(&self, fault: Fault) {
        self.state().fault = fault;
    }

    /// Simulates a power cut. Only a random prefix of the unsynced batches survives.
    pub(crate) fn crashed(&self) {
        let mut state = self.state();
        let unsynced = std::mem::take(&mut state.unsynced);
        let spared = state.rng.random_range(0..=unsynced.len());
        for change in unsynced.into_iter().take(spared) {
            store(&mut state.durable, change);
        }
        state.records = state.durable.clone();
    }

    /// Erases the disk.
    pub(crate) fn wiped(&self) {
        let mut state = self.state();
        state.records.clear();
        state.durable.clear();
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

fn store(records: &mut Stored, changes: Vec<Change>) {
    for change in changes {
        match change {
            Change::Put(space, key, value) => records.insert((space, key), value),
            Change::Remove(space, key) => records.remove(&(space, key)),
        };
    }
}

impl LogDisk for Disk {
    fn meta(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let state = self.state();
        Ok(state.records.get(&(Space::Meta, key.into())).cloned())
    }

    fn log_from(&self, key: [u8; 8]) -> Records<'_> {
        let state = self.state();
        let range = (Space::Log, key.to_vec())..(Space::Meta, Vec::new());
        let violations: Vec<_> = state
            .records
            .range(range)
            .map(|((_, key), value)| Ok((key.clone(), value.clone())))
            .collect();
        Box::new(violations.into_iter())
    }

    fn commit(&self, changes: Vec<Change>, sync: bool) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            // A crash can happen before the write, or between the write and its acknowledgement.
            let (before, after) = self.state().delays();
            tokio::time::sleep(before).await;
            self.wait_while_hung().await;
            let written = self.state().write(changes, sync);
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
            Fault::Slow(most) => most,
            Fault::None | Fault::Hung | Fault::Full | Fault::Error => SYNC_MAX,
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
        store(&mut self.records, changes.clone());
        self.unsynced.push(changes);
        if sync {
            self.durable = self.records.clone();
            self.unsynced.clear();
        }
        Ok(())
    }
}
