//! Writes opened and closed connections to the Raft log, one entry at a time.
//!
//! Changes that arrive while an entry is in flight go into the next one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dataplane::{Handle, SyncEvent, SyncEvents};
use model::command::{BATCH_CHANGES_MAX, Command, Response};
use model::connections::ConnectionChange;
use tracing::debug;

use crate::cluster::Node;

/// The timeout for committing an entry. Waiting longer is pointless, because the engine has dropped
/// the buffered packet by then.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Replication counters since the process started.
#[derive(Debug, Default)]
pub(crate) struct ReplicatorCounters {
    /// Log entries proposed.
    pub(crate) entries: AtomicU64,
    /// Connection changes committed.
    pub(crate) committed: AtomicU64,
    /// Connections whose client could not be made sticky, because the sticky table was full.
    pub(crate) not_stuck: AtomicU64,
    /// Connection changes refused because the lease or quorum was lost, the epoch was stale, or the
    /// table was full.
    pub(crate) refused: AtomicU64,
}

struct Replicator {
    node: Arc<Node>,
    engine: Handle,
    counters: Arc<ReplicatorCounters>,
}

/// Replicates the engine's connection events until shutdown.
pub(crate) async fn run(
    node: Arc<Node>,
    engine: Handle,
    events: SyncEvents,
    counters: Arc<ReplicatorCounters>,
) {
    Replicator {
        node,
        engine,
        counters,
    }
    .run(events)
    .await;
}

impl Replicator {
    async fn run(self, mut events: SyncEvents) {
        let replicate = async {
            let mut batch = Vec::new();
            while events.recv_many(&mut batch, BATCH_CHANGES_MAX).await > 0 {
                self.propose(batch.drain(..).map(change).collect()).await;
            }
        };
        self.node.stop.run_until_cancelled(replicate).await;
    }

    async fn propose(&self, changes: Vec<ConnectionChange>) {
        let Some(lease) = self.node.lease.current() else {
            return self.refuse(&changes).await;
        };
        let command = Command::Connections {
            epoch: lease.epoch,
            changes: changes.clone(),
        };
        self.counters.entries.fetch_add(1, Ordering::Relaxed);
        let outcome = self.node.propose(&command, COMMIT_TIMEOUT).await;
        match outcome.map(|(response, _)| response) {
            Ok(Response::Connections {
                accepted,
                refused,
                not_stuck,
            }) => {
                // Subtract the `not_stuck` changes that the state machine itself added to
                // `accepted`.
                let not_stuck = u64::from(not_stuck);
                let committed = (accepted.len() as u64).saturating_sub(not_stuck);
                self.counters
                    .committed
                    .fetch_add(committed, Ordering::Relaxed);
                self.counters
                    .not_stuck
                    .fetch_add(not_stuck, Ordering::Relaxed);
                self.counters
                    .refused
                    .fetch_add(refused.len() as u64, Ordering::Relaxed);
                for (key, refusal) in refused {
                    debug!(?key, %refusal, "connection refused");
                    if self.engine.refuse(key).await.is_err() {
                        return;
                    }
                }
            }
            Ok(other) => {
                debug!(?other, "connection changes refused");
                self.refuse(&changes).await;
            }
            Err(error) => {
                debug!(%error, "connection changes not committed");
                self.refuse(&changes).await;
            }
        }
    }

    async fn refuse(&self, changes: &[ConnectionChange]) {
        self.counters
            .refused
            .fetch_add(changes.len() as u64, Ordering::Relaxed);
        for change in changes {
            if let ConnectionChange::Open(key, _) = change
                && self.engine.refuse(*key).await.is_err()
            {
                return;
            }
        }
    }
}

fn change(event: SyncEvent) -> ConnectionChange {
    match event {
        SyncEvent::Open(key, binding) => ConnectionChange::Open(key, binding),
        SyncEvent::Close(key) => ConnectionChange::Close(key),
        SyncEvent::Unstick(key) => ConnectionChange::Unstick(key),
    }
}
