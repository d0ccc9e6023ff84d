//! Writes opened and closed connections to the Raft log, one entry at a time.
//!
//! Changes that arrive while an entry is in flight go into the next one. An entry costs as much as
//! a hundred records, so see also [`CLOSE_DELAY`]. Requests to commit hash
//! tables (ADR-0032), to watch servers or to mark a service as hashed use separate entries, so sync
//! records never wait for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dataplane::SyncEvent;
use dataplane_core::DatagramKey;
use futures_util::future::join4;
use model::command::{BATCH_CHANGES_MAX, Command, Control, Response};
use model::connections::ConnectionChange;
use model::connections::ecmp::EcmpChange;
use model::connections::phase::Phase;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::lease::Lease;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::cluster::Node;
use crate::cluster::peer::datagrams;

/// The timeout for committing an entry. The engine repeats its requests.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which close records wait for an entry that is needed anyway. No client waits for
/// them. The engine requests a close record again after 5 s.
const CLOSE_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of requests to commit a hash table in the queue and in one entry. Excess
/// requests are dropped, because the engine repeats them every second.
const HASH_COMMITS_MAX: usize = 2 * conf::VIRTUAL_ADDRESSES_MAX;

type Events = mpsc::Receiver<SyncEvent>;

/// The fields of [`SyncEvent::CommitHashTable`].
type HashCommitRequest = (Epoch, VirtualServiceId, u32);

/// A request to mark a service as hashed or, with a server, to watch that server.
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
    /// Notes written, including those that checkpoints repeat.
    pub(crate) notes: AtomicU64,
    /// Log entries that committed the hash tables of one or more services.
    pub(crate) hash_commits: AtomicU64,
}

struct Replicator {
    node: Arc<Node>,
    counters: Arc<ReplicatorCounters>,
}

/// Replicates the engine's connection events until shutdown.
pub(crate) async fn run(node: Arc<Node>, events: Events, counters: Arc<ReplicatorCounters>) {
    let replicator = Replicator { node, counters };
    let (hash_commits, to_commit) = mpsc::channel(HASH_COMMITS_MAX);
    let (marks, to_mark) = mpsc::channel(HASH_COMMITS_MAX);
    let (strays, questions) = mpsc::channel(datagrams::DATAGRAMS_MAX);
    join4(
        replicator.replicate(events, hash_commits, marks, strays),
        replicator.commit_hash_table(to_commit),
        replicator.mark(to_mark),
        datagrams::ask(&replicator.node, questions),
    )
    .await;
}

impl Replicator {
    /// Commits sync records, and forwards each request to commit a hash table after the records
    /// that precede it.
    async fn replicate(
        &self,
        mut events: Events,
        hash_commits: mpsc::Sender<HashCommitRequest>,
        marks: mpsc::Sender<MarkRequest>,
        strays: mpsc::Sender<DatagramKey>,
    ) {
        let (mut batch, mut number) = (Vec::new(), 0);
        while events.recv_many(&mut batch, BATCH_CHANGES_MAX).await > 0 {
            // Without notes, a client may be waiting for the close of its predecessor.
            if (self.node).read_group(|it| it.has_notes() && it.shared_hosts().next().is_none()) {
                await_urgent(&mut events, &mut batch).await;
            }
            let current = self.node.forwarding_lease().map(|lease| lease.epoch);
            self.refuse(&take_stale(&mut batch, current)).await;
            let mut oldest_seen = None;
            let (mut changes, mut requests) = (Vec::with_capacity(batch.len()), Vec::new());
            for event in batch.drain(..) {
                match event {
                    SyncEvent::Record(_, change) => changes.push(change),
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
                    SyncEvent::CommitHashTable(epoch, id, version) => {
                        requests.push((epoch, id, version))
                    }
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
                let _repeated_if_full = hash_commits.try_send(request);
            }
        }
    }

    /// Proposes `CommitHashTable` for the engine's requests. Failed requests are not retried here,
    /// because the engine repeats them.
    async fn commit_hash_table(&self, mut requests: mpsc::Receiver<HashCommitRequest>) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, HASH_COMMITS_MAX).await > 0 {
            let lease = self.node.forwarding_lease();
            let control = lease.and_then(|lease| hash_commit(lease.epoch, &batch));
            batch.clear();
            let Some(command) = control.map(Command::Control) else {
                continue;
            };
            match self.node.propose_as_member(&command, COMMIT_TIMEOUT).await {
                Ok((Response::Changed(true), _)) => {
                    self.counters.hash_commits.fetch_add(1, Ordering::Relaxed);
                }
                outcome => debug!(?outcome, "hash tables not committed"),
            }
        }
    }

    /// Commits requests to mark services as hashed, and to watch hashed servers. The engine repeats
    /// any that fail.
    async fn mark(&self, mut requests: mpsc::Receiver<MarkRequest>) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, HASH_COMMITS_MAX).await > 0 {
            let (mut services, mut servers) = (Vec::new(), Vec::new());
            for (service, server) in BTreeSet::from_iter(batch.drain(..)) {
                match server {
                    Some(server) => servers.push((service, server)),
                    None => services.push(service),
                }
            }
            let Some(Lease { epoch, .. }) = self.node.forwarding_lease() else {
                continue;
            };
            let marks = (!services.is_empty()).then_some(Control::MarkHashed { epoch, services });
            let watches = (!servers.is_empty()).then_some(Control::WatchServers { epoch, servers });
            for command in marks.into_iter().chain(watches).map(Command::Control) {
                if let Err(error) = self.node.propose_as_member(&command, COMMIT_TIMEOUT).await {
                    debug!(%error, "services not marked as hashed");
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
                    if self.node.engine.refuse(key).await.is_err() {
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

    /// Gives up changes that may yet be committed. The engine repeats all but ECMP requests.
    async fn refuse(&self, changes: &[ConnectionChange]) {
        self.counters
            .refused
            .fetch_add(changes.len() as u64, Ordering::Relaxed);
        for change in changes {
            if let ConnectionChange::Ecmp(key, EcmpChange::Acquire { .. }) = change
                && self.node.engine.refuse(*key).await.is_err()
            {
                return;
            }
        }
    }
}

/// Appends events to `batch` for as long as it only ends connections, but at most for
/// [`CLOSE_DELAY`].
async fn await_urgent(events: &mut Events, batch: &mut Vec<SyncEvent>) {
    let (deadline, mut waited) = (Instant::now() + CLOSE_DELAY, 0);
    let can_wait = |event: &SyncEvent| {
        use ConnectionChange::{Close, Update};
        matches!(event, SyncEvent::Record(_, Close(_)))
            || matches!(event, SyncEvent::Record(_, Update(_, it)) if it.phase != Phase::Active)
    };
    while batch.len() < BATCH_CHANGES_MAX && batch[waited..].iter().all(can_wait) {
        waited = batch.len();
        let more = events.recv_many(batch, BATCH_CHANGES_MAX - waited);
        if !matches!(timeout_at(deadline, more).await, Ok(1..)) {
            break;
        }
    }
}

/// Removes the records that were requested in another epoch than `current`. Another ATM may have
/// given their connections a new server meanwhile, and a late close would take that away (P2).
fn take_stale(batch: &mut Vec<SyncEvent>, current: Option<Epoch>) -> Vec<ConnectionChange> {
    let mut stale = Vec::new();
    batch.retain(|event| {
        if let SyncEvent::Record(epoch, change) = *event
            && Some(epoch) != current
        {
            stale.push(change);
            return false;
        }
        true
    });
    stale
}

/// Builds one command from each service's latest request in `epoch`. Returns `None` if there is no
/// such request.
fn hash_commit(epoch: Epoch, requests: &[HashCommitRequest]) -> Option<Control> {
    let mut latest = BTreeMap::new();
    for (_, service, version) in requests.iter().filter(|(found_in, ..)| *found_in == epoch) {
        latest.insert(*service, *version);
    }
    let services: Vec<_> = latest.into_iter().collect();
    (!services.is_empty()).then_some(Control::CommitHashTable { epoch, services })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(port: u16) -> model::connections::ConnectionKey {
        model::connections::ConnectionKey {
            client: [192, 0, 2, 1].into(),
            port,
            service: VirtualServiceId(1),
            vip_port: 80,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn close_records_wait_for_an_open_record_but_not_for_ever() {
        let (sender, mut events) = mpsc::channel(8);
        let close = SyncEvent::Record(Epoch(1), ConnectionChange::Close(key(1)));
        let (start, mut batch) = (Instant::now(), vec![close]);
        sender.try_send(close).unwrap();
        await_urgent(&mut events, &mut batch).await;
        assert_eq!((batch.len(), start.elapsed()), (2, CLOSE_DELAY));
        let open = ConnectionChange::Open(key(2), ServerId(1).into());
        sender.try_send(SyncEvent::Record(Epoch(1), open)).unwrap();
        await_urgent(&mut events, &mut batch).await;
        assert_eq!((batch.len(), start.elapsed()), (3, CLOSE_DELAY));
    }

    #[test]
    fn records_that_were_queued_under_an_earlier_lease_are_not_proposed() {
        let old = [
            ConnectionChange::Close(key(1)),
            ConnectionChange::Open(key(1), ServerId(7).into()),
        ];
        let new = SyncEvent::Record(Epoch(6), ConnectionChange::Close(key(2)));
        let mut batch = Vec::from(old.map(|it| SyncEvent::Record(Epoch(4), it)));
        batch.push(new);
        assert_eq!(take_stale(&mut batch, Some(Epoch(6))), old);
        assert_eq!(batch, [new]);
    }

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
        let expected = Control::CommitHashTable { epoch, services };
        assert_eq!(hash_commit(epoch, &requests), Some(expected));
        assert_eq!(hash_commit(Epoch(6), &requests), None);
    }
}
