//! Writes opened and closed connections to the Raft log, one entry at a time.
//!
//! Changes that arrive while an entry is in flight go into the next one. Requests to settle homes
//! (ADR-0032) or to mark a service as hashed use separate entries, so sync records never wait for
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dataplane::{Handle, SyncEvent, SyncEvents};
use dataplane_core::DatagramKey;
use futures_util::future::join4;
use model::command::{BATCH_CHANGES_MAX, Command, Control, Response};
use model::connections::ConnectionChange;
use model::connections::ecmp::EcmpChange;
use model::ha::lease::Lease;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use tokio::sync::mpsc;
use tracing::debug;

use crate::cluster::Node;
use crate::cluster::peer::datagrams;

/// The timeout for committing an entry. Waiting longer is pointless, because the engine has dropped
/// the buffered packet by then.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of settle requests in the queue and in one entry. Excess requests are
/// dropped, because the engine repeats them every second.
const SETTLES_MAX: usize = 2 * conf::VIRTUAL_ADDRESSES_MAX;

/// The fields of [`SyncEvent::Settle`].
type SettleRequest = (Epoch, VirtualServiceId, u32);

/// A request to mark a service as hashed or, with a server, to watch that home of the service.
type MarkRequest = (VirtualServiceId, Option<ServerId>);

/// Replication counters since the process started.
#[derive(Debug, Default)]
pub(crate) struct ReplicatorCounters {
    /// Proposed log entries that carry sync records.
    pub(crate) entries: AtomicU64,
    /// Connection changes committed.
    pub(crate) committed: AtomicU64,
    /// Connections whose client could not be made sticky, because the sticky table was full.
    pub(crate) not_stuck: AtomicU64,
    /// Connection changes refused because the lease or quorum was lost, the epoch was stale, or the
    /// table was full.
    pub(crate) refused: AtomicU64,
    /// Log entries that settled the homes of one or more services.
    pub(crate) settled: AtomicU64,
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
    async fn run(self, events: SyncEvents) {
        let (settles, requests) = mpsc::channel(SETTLES_MAX);
        let (marks, to_mark) = mpsc::channel(SETTLES_MAX);
        let (strays, questions) = mpsc::channel(datagrams::DATAGRAMS_MAX);
        let replicate = self.replicate(events, settles, marks, strays);
        let ask = datagrams::ask(&self.node, &self.engine, questions);
        let all = join4(replicate, self.settle(requests), self.mark(to_mark), ask);
        self.node.stop.run_until_cancelled(all).await;
    }

    /// Commits sync records, and forwards each settle request after the records that precede it.
    async fn replicate(
        &self,
        mut events: SyncEvents,
        settles: mpsc::Sender<SettleRequest>,
        marks: mpsc::Sender<MarkRequest>,
        strays: mpsc::Sender<DatagramKey>,
    ) {
        let (mut batch, mut number) = (Vec::new(), 0);
        while events.recv_many(&mut batch, BATCH_CHANGES_MAX).await > 0 {
            let current = self.node.forwarding_lease().map(|lease| lease.epoch);
            let mut oldest_seen = None;
            let (mut changes, mut requests) = (Vec::with_capacity(batch.len()), Vec::new());
            for event in batch.drain(..) {
                match event {
                    SyncEvent::Open(key, to) => changes.push(ConnectionChange::Open(key, to)),
                    SyncEvent::Close(key) => changes.push(ConnectionChange::Close(key)),
                    SyncEvent::Ecmp {
                        epoch,
                        key,
                        change,
                        seen,
                    } => {
                        // Skip requests from an earlier lease, which the engine has abandoned.
                        if current.is_none_or(|current| current == epoch) {
                            oldest_seen.get_or_insert(seen);
                            changes.push(ConnectionChange::Ecmp(key, change));
                        }
                    }
                    SyncEvent::Unstick(key) => changes.push(ConnectionChange::Unstick(key)),
                    SyncEvent::Settle(epoch, id, version) => requests.push((epoch, id, version)),
                    SyncEvent::FindDatagram(key) => {
                        let _repeated_if_full = strays.try_send(key);
                    }
                    SyncEvent::MarkHashed(id) => {
                        let _repeated_if_full = marks.try_send((id, None));
                    }
                    SyncEvent::Watch(id, server) => {
                        let _repeated_if_full = marks.try_send((id, Some(server)));
                    }
                }
            }
            if !changes.is_empty() {
                number += 1;
                self.propose(current, number, oldest_seen.unwrap_or(0), changes)
                    .await;
            }
            for request in requests {
                let _repeated_if_full = settles.try_send(request);
            }
        }
    }

    /// Commits settle requests. Failed requests are not retried here, because the engine repeats
    /// them.
    async fn settle(&self, mut requests: mpsc::Receiver<SettleRequest>) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, SETTLES_MAX).await > 0 {
            let lease = self.node.forwarding_lease();
            let control = lease.and_then(|lease| settlement(lease.epoch, &batch));
            batch.clear();
            let Some(command) = control.map(Command::Control) else {
                continue;
            };
            match self.node.propose_as_member(&command, COMMIT_TIMEOUT).await {
                Ok((Response::Changed(true), _)) => {
                    self.counters.settled.fetch_add(1, Ordering::Relaxed);
                }
                outcome => debug!(?outcome, "homes not settled"),
            }
        }
    }

    /// Commits requests to mark services as hashed, and to watch homes. The engine repeats any that
    /// fail.
    async fn mark(&self, mut requests: mpsc::Receiver<MarkRequest>) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, SETTLES_MAX).await > 0 {
            let (mut services, mut homes) = (Vec::new(), Vec::new());
            for (service, server) in BTreeSet::from_iter(batch.drain(..)) {
                match server {
                    Some(server) => homes.push((service, server)),
                    None => services.push(service),
                }
            }
            let Some(Lease { epoch, .. }) = self.node.forwarding_lease() else {
                continue;
            };
            let marks = (!services.is_empty()).then_some(Control::MarkHashed { epoch, services });
            let watches = (!homes.is_empty()).then_some(Control::WatchHomes { epoch, homes });
            for command in marks.into_iter().chain(watches).map(Command::Control) {
                if let Err(error) = self.node.propose_as_member(&command, COMMIT_TIMEOUT).await {
                    debug!(%error, "homes not marked");
                }
            }
        }
    }

    async fn propose(
        &self,
        epoch: Option<Epoch>,
        batch: u64,
        seen: u32,
        changes: Vec<ConnectionChange>,
    ) {
        let Some(epoch) = epoch else {
            return self.refuse(&changes).await;
        };
        let command = Command::Connections {
            epoch,
            batch,
            seen,
            changes: changes.clone(),
        };
        self.counters.entries.fetch_add(1, Ordering::Relaxed);
        let outcome = self.node.propose_as_member(&command, COMMIT_TIMEOUT).await;
        match outcome.map(|(response, _)| response) {
            Ok(Response::Connections {
                refused, not_stuck, ..
            }) => {
                let not_stuck = u64::from(not_stuck);
                let committed = changes.len().saturating_sub(refused.len()) as u64;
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
            if let ConnectionChange::Open(key, _)
            | ConnectionChange::Ecmp(key, EcmpChange::Acquire { .. }) = change
                && self.engine.refuse(*key).await.is_err()
            {
                return;
            }
        }
    }
}

/// Builds one command from each service's latest request in `epoch`. Returns `None` if there is no
/// such request.
fn settlement(epoch: Epoch, requests: &[SettleRequest]) -> Option<Control> {
    let mut latest = BTreeMap::new();
    for (_, service, version) in requests.iter().filter(|(found_in, ..)| *found_in == epoch) {
        latest.insert(*service, *version);
    }
    let services: Vec<_> = latest.into_iter().collect();
    (!services.is_empty()).then_some(Control::Settle { epoch, services })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_requests_of_the_present_epoch_are_proposed() {
        let [web, mail, dns] = [1, 2, 3].map(VirtualServiceId);
        let (before, epoch) = (Epoch(4), Epoch(5));
        let requests = [
            (before, dns, 1),
            (epoch, mail, 7),
            (epoch, web, 2),
            (epoch, mail, 8),
        ];
        let services = vec![(web, 2), (mail, 8)];
        let expected = Control::Settle { epoch, services };
        assert_eq!(settlement(epoch, &requests), Some(expected));
        assert_eq!(settlement(Epoch(6), &requests), None);
    }
}
