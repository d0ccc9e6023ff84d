//! Probes the disk and samples the applied index (ADR-0027). An idle backup does not use its disk,
//! but needs it for an election.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::peer_table::read_fitness;
use crate::host::Host;
use crate::timing::next_poll;

/// The pause between two samples of the applied index.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two probes of the disk. Each costs one sync.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces [`DISK_INTERVAL`] while the disk of any ATM may be slow. The ATMs then learn at about
/// the same time that a shared storage system is slow.
const SLOW_DISK_INTERVAL: Duration = Duration::from_millis(500);

/// The disk is considered hung if a write takes longer than this. The other ATMs can keep
/// committing in the meantime.
pub(crate) const WRITE_MAX: Duration = Duration::from_secs(3);

/// The fault message for a disk write that takes longer than [`WRITE_MAX`].
pub(crate) const DISK_HANGS: &str = "the disk of its data_dir hangs";

/// The latest disk probe result and samples of the applied index.
#[derive(Debug, Default)]
pub(crate) struct Survey(Mutex<Results>);

#[derive(Debug, Default)]
struct Results {
    /// The last two samples of the applied index, the older one first.
    applied: [u64; 2],
    disk_fault: Option<String>,
}

impl Survey {
    /// Returns an index that this ATM had applied at least a second ago. An ATM that has not
    /// reached this index is lagging. Later entries may simply still be in flight.
    pub(crate) fn settled_index(&self) -> u64 {
        self.0.lock().applied[0]
    }

    /// Returns why the last probe of the disk failed, if it did.
    pub(crate) fn disk_fault(&self) -> Option<String> {
        self.0.lock().disk_fault.clone()
    }
}

/// Keeps this ATM's [`Survey`] up to date. Never returns.
pub(crate) async fn run(node: Arc<Node>, host: Arc<dyn Host>, data_dir: PathBuf) {
    tokio::join!(sample_index(&node), probe_disk(&node, &*host, &data_dir));
}

async fn sample_index(node: &Node) {
    let mut applied = [0; 2];
    loop {
        applied = [applied[1], node.state_machine.read_at(|_, index| index)];
        node.local.survey.0.lock().applied = applied;
        next_poll(&*node.clock, SAMPLE_INTERVAL).await;
    }
}

fn may_any_disk_be_slow(node: &Node) -> bool {
    let peers = node.local.peer_table.statuses();
    let mut peers = peers.iter().map(|it| read_fitness(it));
    peers.any(|it| !it.is_free_of(Kind::DiskSlow)) || node.store.latency().has_backlog()
}

async fn probe_disk(node: &Node, host: &dyn Host, data_dir: &Path) {
    let report = |fault| node.local.survey.0.lock().disk_fault = fault;
    loop {
        let due = Instant::now() + DISK_INTERVAL;
        sleep(SLOW_DISK_INTERVAL).await;
        while Instant::now() < due && !may_any_disk_be_slow(node) {
            next_poll(&*node.clock, SLOW_DISK_INTERVAL).await;
        }
        let begun = Instant::now();
        let mut probe = host.probe_disk(data_dir);
        let outcome = match timeout(WRITE_MAX, &mut probe).await {
            Ok(outcome) => outcome,
            Err(_) => {
                report(Some(DISK_HANGS.to_owned()));
                // Wait for this probe to finish, because each new probe would block another thread.
                probe.await
            }
        };
        let is_log_busy = !node.store.busy_for().is_zero();
        node.store
            .latency()
            .record_probe(begun.elapsed(), is_log_busy);
        let error = outcome.err();
        report(error.map(|error| format!("it cannot write to its data_dir: {error}")));
    }
}
