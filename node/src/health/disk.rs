//! Detects a disk that is slow, hangs or fails, from the syncs of the log and from probes
//! (ADR-0046). An idle backup does not use its disk, but needs it for an election.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer_table::read_fitness;
use crate::cluster::sync_latency::SLOW;
use crate::timing::next_poll;

/// The pause between two probes of the disk. Each costs one sync.
const DISK_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces [`DISK_INTERVAL`] while the disk of any ATM may be slow. The ATMs then learn at about
/// the same time that a shared storage system is slow.
const SLOW_DISK_INTERVAL: Duration = Duration::from_millis(500);

/// The disk is considered hung if a write takes longer than this. The other ATMs can keep
/// committing in the meantime.
const WRITE_MAX: Duration = Duration::from_secs(3);

/// The fault message for a disk write that takes longer than [`WRITE_MAX`].
const DISK_HANGS: &str = "the disk of its data_dir hangs";

#[derive(Debug, Default)]
pub(super) struct DiskCheck {
    /// The reason why the last probe failed, if it did.
    probe_fault: Mutex<Option<String>>,
}

impl DiskCheck {
    /// Publishes the conditions of the disk.
    pub(super) fn run(&self, node: &Node) {
        let (pending, latency) = (node.store.busy_for(), *node.store.latency());
        let monitor = &node.local.monitor;
        let error = node.store.error();
        let error = error.map(|it| format!("it cannot write to its data_dir: {it}"));
        let hang = (pending > WRITE_MAX).then(|| DISK_HANGS.to_owned());
        let probe_fault = self.probe_fault.lock().clone();
        monitor.set(Kind::DiskFailed, error.or(hang).or(probe_fault));
        let slow = match latency.is_slow(pending) {
            true => Some(Finding::new("", SLOW.as_millis())),
            false => (latency.has_backlog() || pending >= SLOW).then(Finding::suspected),
        };
        monitor.observe(Kind::DiskSlow, slow);
    }

    /// Probes the disk at intervals. Never returns.
    pub(super) async fn keep_probing(&self, node: &Node) {
        let report = |fault| *self.probe_fault.lock() = fault;
        loop {
            let due = Instant::now() + DISK_INTERVAL;
            sleep(SLOW_DISK_INTERVAL).await;
            while Instant::now() < due && !may_any_disk_be_slow(node) {
                next_poll(&*node.clock, SLOW_DISK_INTERVAL).await;
            }
            let begun = Instant::now();
            let mut probe = node.host.probe_disk(&node.data_dir);
            let outcome = match timeout(WRITE_MAX, &mut probe).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    report(Some(DISK_HANGS.to_owned()));
                    // Wait for this probe, because each new one would block another thread.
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
}

fn may_any_disk_be_slow(node: &Node) -> bool {
    let peers = node.local.peer_table.statuses();
    let mut peers = peers.iter().map(|it| read_fitness(it));
    peers.any(|it| !it.is_free_of(Kind::DiskSlow)) || node.store.latency().has_backlog()
}
