//! The durable Raft log and vote (ADR-0003). One thread writes and syncs. Appends that arrive
//! during a sync share the next one (group commit).
//!
//! All unpurged entries are also kept in memory, so reads never touch the disk. Snapshots bound
//! their size ([`LogStore::snapshot_due`]).
//!
//! Invariant: a vote, append, truncation or purge is acknowledged only after it is synced, except
//! for a purge on the active ATM. The commit index and the state machine are not synced, because
//! they can be recovered from the log.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dataplane::Clock;
use failover::suspicion::ElectionBackoff;
use model::planted::{self, Bug};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use proto::peer::v1;
use tokio::sync::{mpsc, oneshot};

use super::codec::{self, MalformedMessage};
use super::{Entry, LogId, TypeConfig, Vote, batch_epoch, joint_voters};
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::sync_latency::SyncLatency;
use crate::host::realtime::LOG_WRITER;
use crate::host::{Change, Host, LogContents, LogDisk};

/// The capacity of the writer's queue. openraft has far fewer jobs in flight, so a full queue means
/// that the disk is stuck. Callers then wait.
pub(crate) const QUEUE_MAX: usize = 4096;

/// The maximum number of appends per disk sync. A larger batch would only delay its first append.
const GROUP_MAX: usize = 256;

/// The maximum total size of the commands in one message, unless a single entry is larger. Even a
/// slow link and disk handle this much well within the append timeout.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The memory overhead of an entry in bytes, excluding its command.
const ENTRY_BYTES: u64 = 256;

/// An error from opening the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The files cannot be opened, read or written, or a different version wrote them.
    #[error("the log in {} cannot be opened", path.display())]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A record is missing or invalid.
    #[error("the log in {} is damaged: {what}", path.display())]
    Damaged { path: PathBuf, what: String },
}

/// The Raft log storage for openraft, shared by all clones.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<LogShared>,
    jobs: mpsc::Sender<Job>,
}

struct LogShared {
    memory: Mutex<LogCache>,
    clock: Arc<dyn Clock>,
    /// The start time of the current write in nanoseconds since boot, or 0 if the writer is idle.
    busy_since: AtomicU64,
    latency: Mutex<SyncLatency>,
    /// The error of the latest write, if that failed.
    error: Mutex<Option<String>>,
    /// The number of bytes appended since `snapshot_due` last returned true. The stored log counts
    /// too, or an ATM that restarts often would never take a snapshot.
    appended: AtomicU64,
    /// The lease keeper, which must learn of new voters before any other component.
    lease: OnceLock<LeaseKeeper>,
}

#[derive(Default)]
struct LogCache {
    entries: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    backoff: ElectionBackoff,
}

impl LogCache {
    /// Decodes a stored log. A gap fails with [`io::ErrorKind::InvalidData`]. An undecodable record
    /// fails with another kind: its checksum was valid, so a different version wrote it.
    fn decode(contents: LogContents) -> io::Result<Self> {
        let mut memory = Self::default();
        if let Some(bytes) = contents.vote {
            let vote = v1::RaftVote::decode(&bytes[..]).map_err(io::Error::other)?;
            memory.vote = Some(codec::vote_from(Some(vote)).map_err(io::Error::other)?);
        }
        if let Some((_, bytes)) = contents.purged {
            let purged = v1::LogId::decode(&bytes[..]).map_err(io::Error::other)?;
            memory.purged = Some(codec::log_id_from(purged));
        }
        let first = memory.purged.map_or(0, |purged| purged.index() + 1);
        for (index, bytes) in (first..).zip(contents.entries.into_values()) {
            let entry = decode_entry(&bytes).map_err(io::Error::other)?;
            if entry.log_id().index() != index {
                let what = format!("entry {index} is missing");
                return Err(io::Error::new(io::ErrorKind::InvalidData, what));
            }
            memory.entries.insert(index, entry);
        }
        Ok(memory)
    }

    fn last_index(&self) -> u64 {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        let purged = self.purged.map(|purged| purged.index());
        last.max(purged).unwrap_or(0)
    }
}

struct Append {
    records: Vec<(u64, Vec<u8>)>,
    /// Set unless all entries are sync records.
    needs_mark: bool,
    callback: IOFlushed<TypeConfig>,
}

enum Job {
    Append(Append),
    Mark,
    /// A vote, a truncation or a purge, with the channel for its result.
    Change(Change, oneshot::Sender<io::Result<()>>),
}

/// Owns the disk and runs jobs in order.
struct Writer {
    disk: Box<dyn LogDisk>,
    queue: mpsc::Receiver<Job>,
    /// A job that was dequeued while batching appends, and must run next.
    next: Option<Job>,
    is_marked: bool,
    shared: Arc<LogShared>,
}

impl LogStore {
    /// Opens or creates the log in `path` and starts its writer.
    pub(crate) fn open(host: &dyn Host, path: &Path) -> Result<Self, StoreError> {
        Self::start(host, path, true)
    }

    /// Opens the log like [`Self::open`], but reports a missing log as damaged.
    pub(crate) fn reopen(host: &dyn Host, path: &Path) -> Result<Self, StoreError> {
        Self::start(host, path, false)
    }

    fn start(host: &dyn Host, path: &Path, may_create: bool) -> Result<Self, StoreError> {
        let open = |source: io::Error| {
            let path = path.to_owned();
            if source.kind() == io::ErrorKind::InvalidData {
                let what = source.to_string();
                StoreError::Damaged { path, what }
            } else {
                StoreError::Open { path, source }
            }
        };
        let (disk, contents) = host.open_log(path, may_create).map_err(open)?;
        let memory = LogCache::decode(contents).map_err(open)?;
        let stored = memory.entries.values().map(entry_bytes).sum();
        let shared = Arc::new(LogShared {
            memory: Mutex::new(memory),
            clock: host.clock(),
            busy_since: AtomicU64::new(0),
            latency: Mutex::default(),
            error: Mutex::default(),
            appended: AtomicU64::new(stored),
            lease: OnceLock::new(),
        });
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let writer = Writer {
            disk,
            queue,
            next: None,
            is_marked: true,
            shared: Arc::clone(&shared),
        };
        let writer = Box::pin(writer.run());
        host.spawn_thread(LOG_WRITER, writer).map_err(open)?;
        Ok(Self { shared, jobs })
    }

    /// Returns how long the current write has taken, or zero if the writer is idle.
    pub(crate) fn busy_for(&self) -> Duration {
        match self.shared.busy_since.load(Ordering::Acquire) {
            0 => Duration::ZERO,
            since => self
                .shared
                .clock
                .now()
                .saturating_since(model::Instant::from_nanos(since)),
        }
    }

    /// Returns why the current write has failed. The writer repeats it until it succeeds.
    pub(crate) fn error(&self) -> Option<String> {
        self.shared.error.lock().clone()
    }

    /// Requests a [`LogDisk::mark`] for the sync records so far. Other changes get one at once.
    pub(crate) fn mark(&self) {
        let _stuck_or_stopped = self.jobs.try_send(Job::Mark);
    }

    /// Returns the record of this disk's latest syncs.
    pub(crate) fn latency(&self) -> MutexGuard<'_, SyncLatency> {
        self.shared.latency.lock()
    }

    /// Returns the number of writes that are waiting for the disk.
    pub(crate) fn queued(&self) -> usize {
        QUEUE_MAX - self.jobs.capacity()
    }

    /// Returns the term of the vote on disk. This ATM has not sent a vote for any later term.
    pub(crate) fn stored_term(&self) -> u64 {
        self.memory().vote.map_or(0, |vote| vote.leader_id().term)
    }

    /// Returns the backoff that follows from the votes that this process has stored.
    pub(crate) fn election_backoff(&self) -> ElectionBackoff {
        self.memory().backoff
    }

    /// See [`ElectionBackoff::awaits_syncs`].
    pub(crate) fn awaits_syncs(&self) -> bool {
        self.election_backoff()
            .awaits_syncs(self.shared.clock.now())
    }

    /// Registers the lease keeper, which is then notified of each membership entry when it is
    /// appended, before the entry can be sent (ADR-0001).
    pub(crate) fn set_lease(&self, lease: LeaseKeeper) {
        // `set` cannot fail, because this function is called only once per process.
        let _ = self.shared.lease.set(lease);
    }

    /// Returns the entries after `last`, or all entries if `last` is `None`.
    pub(crate) fn entries_after(&self, last: Option<LogId>) -> Vec<Entry> {
        let from = last.map_or(0, |last| last.index() + 1);
        let memory = self.memory();
        let later = memory.entries.range(from..);
        later.map(|(_, entry)| entry.clone()).collect()
    }

    /// Prepares the log for a recovered cluster: stores a vote for `node` in the current term and
    /// purges all entries up to and including `last`.
    pub(crate) async fn begin_after(&self, last: Option<LogId>, node: u64) -> io::Result<()> {
        let mut log = self.clone();
        let term = self.stored_term();
        log.save_vote(&Vote::new(term, node)).await?;
        match last {
            Some(last) => log.purge(last).await,
            None => Ok(()),
        }
    }

    /// Returns the index of the last entry. Zero means either the first entry or an empty log.
    pub(crate) fn last_index(&self) -> u64 {
        self.memory().last_index()
    }

    /// Returns the ID of the last entry that has not been purged.
    pub(crate) fn last_id(&self) -> Option<LogId> {
        self.memory()
            .entries
            .values()
            .next_back()
            .map(Entry::log_id)
    }

    /// Returns the index of the last purged entry, which the snapshot must include.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.memory().purged.map(|purged| purged.index())
    }

    /// Returns true if nothing has ever been written.
    pub(crate) fn is_empty(&self) -> bool {
        let memory = self.memory();
        memory.entries.is_empty() && memory.purged.is_none() && memory.vote.is_none()
    }

    /// Returns true if no other ATM can depend on this log: it holds at most the cluster's initial
    /// entry, and no vote for any node but `node`.
    pub(crate) fn has_promised_nothing(&self, node: u64) -> bool {
        let memory = self.memory();
        let voted = memory.vote.map(|vote| vote.leader_id().voted_for);
        memory.last_index() == 0 && voted.is_none_or(|whom| whom == node)
    }

    /// Returns true if more than `limit` bytes were appended since it last returned true.
    pub(crate) fn snapshot_due(&self, limit: u64) -> bool {
        let due = self.shared.appended.load(Ordering::Relaxed) > limit;
        if due {
            self.shared.appended.store(0, Ordering::Relaxed);
        }
        due
    }

    /// Returns the index up to which entries must be purged for the log to fit in `limit` bytes of
    /// memory.
    pub(crate) fn last_beyond(&self, limit: u64) -> Option<u64> {
        let (memory, mut bytes) = (self.memory(), 0);
        let beyond = memory.entries.iter().rfind(|(_, entry)| {
            bytes += entry_bytes(entry);
            bytes > limit
        });
        beyond.map(|(index, _)| *index)
    }

    fn memory(&self) -> MutexGuard<'_, LogCache> {
        self.shared.memory.lock()
    }

    async fn submit(&self, job: Job) -> io::Result<()> {
        self.jobs
            .send(job)
            .await
            .map_err(|_| io::Error::other("the log writer has stopped"))
    }

    async fn submit_and_wait(&self, change: Change) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.submit(Job::Change(change, done)).await?;
        wait.await
            .map_err(|_| io::Error::other("the log writer has stopped"))?
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // An empty or reversed range would make BTreeMap panic.
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        if start >= end {
            return Ok(Vec::new());
        }
        Ok(self
            .memory()
            .entries
            .range(start..end)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    /// Returns as many entries as fit in one message. The transport rejects messages larger than
    /// [`MESSAGE_MAX`](crate::cluster::rpc::channels::MESSAGE_MAX).
    ///
    /// Returns none if the entry at `start` has been purged. That can happen while openraft retries
    /// a follower that failed, and it would send the later entries as if they began at `start`.
    ///
    /// The trait forbids an empty result, but an error would stop Raft. openraft 0.10.2 sends a
    /// heartbeat instead (`read_log_entries`), so check that before moving the pin in Cargo.toml.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let memory = self.memory();
        if start >= end || !memory.entries.contains_key(&start) {
            return Ok(Vec::new());
        }
        let mut room = BATCH_BYTES_MAX;
        let entries = memory.entries.range(start..end).map(|(_, entry)| entry);
        let fitting = entries.enumerate().take_while(|(place, entry)| {
            let size = command_len(entry);
            let fits = *place == 0 || size <= room;
            room = room.saturating_sub(size);
            fits
        });
        Ok(fitting.map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let memory = self.memory();
        let last = memory
            .entries
            .last_key_value()
            .map(|(_, entry)| entry.log_id())
            .or(memory.purged);
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let bytes = codec::vote_to(vote).encode_to_vec();
        let begun = self.shared.clock.now();
        self.submit_and_wait(Change::Vote(bytes)).await?;
        let is_slow = self.latency().is_slow(Duration::ZERO);
        let (mut memory, now) = (self.memory(), self.shared.clock.now());
        memory.vote = Some(*vote);
        memory.backoff.record_vote(vote.is_committed(), now);
        if is_slow {
            memory
                .backoff
                .record_slow_sync(now.saturating_since(begun), now);
        }
        Ok(())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut records, mut needs_mark) = (Vec::new(), false);
        {
            let mut memory = self.memory();
            for entry in entries {
                let index = entry.log_id().index();
                if let EntryPayload::Membership(members) = &entry.payload
                    && let Some(lease) = self.shared.lease.get()
                {
                    let term = entry.log_id().committed_leader_id().term;
                    lease.set_voters(term, index, joint_voters(members));
                }
                needs_mark |= batch_epoch(&entry).is_none();
                records.push((index, codec::entry_to(&entry).encode_to_vec()));
                memory.entries.insert(index, entry);
            }
        }
        let bytes = records
            .iter()
            .map(|(_, record)| ENTRY_BYTES + record.len() as u64);
        self.shared
            .appended
            .fetch_add(bytes.sum(), Ordering::Relaxed);
        self.submit(Job::Append(Append {
            records,
            needs_mark,
            callback,
        }))
        .await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |id| id.index() + 1);
        if let Some(lease) = self.shared.lease.get() {
            lease.log_truncated(from);
        }
        self.memory().entries.split_off(&from);
        self.submit_and_wait(Change::Truncate(from)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        {
            let mut memory = self.memory();
            let kept = memory.entries.split_off(&(upto.index() + 1));
            memory.entries = kept;
            memory.purged = memory.purged.max(Some(upto));
        }
        let purge = Change::Purge(upto.index(), codec::log_id_to(&upto).encode_to_vec());
        // A leader does not wait for the purge, because that would block openraft's heartbeats. On
        // a leader, a purge only frees space. On a follower, it may be part of installing a
        // snapshot.
        let lease = self.shared.lease.get();
        if lease.is_some_and(|lease| !lease.left().is_zero()) {
            return self.submit(Job::Change(purge, oneshot::channel().0)).await;
        }
        self.submit_and_wait(purge).await
    }
}

/// Returns the memory that an entry takes.
fn entry_bytes(entry: &Entry) -> u64 {
    ENTRY_BYTES + command_len(entry) as u64
}

fn command_len(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

fn decode_entry(bytes: &[u8]) -> Result<Entry, MalformedMessage> {
    codec::entry_from(v1::Entry::decode(bytes)?)
}

impl Writer {
    /// Runs until every `LogStore` handle has been dropped.
    async fn run(mut self) {
        while let Some(job) = self.next().await {
            let is_sync = !matches!(job, Job::Mark);
            self.begin();
            self.perform(job).await;
            self.end(is_sync);
        }
        let _too_late_to_report = self.mark();
    }

    async fn next(&mut self) -> Option<Job> {
        match self.next.take() {
            Some(job) => Some(job),
            None => self.queue.recv().await,
        }
    }

    fn begin(&self) {
        let now = self.shared.clock.now().as_nanos();
        self.shared.busy_since.store(now, Ordering::Release);
    }

    fn end(&self, is_sync: bool) {
        let since = model::Instant::from_nanos(self.shared.busy_since.swap(0, Ordering::AcqRel));
        let took = self.shared.clock.now().saturating_since(since);
        if is_sync {
            self.shared.latency.lock().record(took);
        }
    }

    /// Runs a job, and delivers its result.
    async fn perform(&mut self, job: Job) {
        match job {
            Job::Append(first) => self.append(first).await,
            // A failed mark leaves the other copy, and the next sync finds a broken disk.
            Job::Mark => drop(self.mark()),
            Job::Change(change, done) => {
                let result = self.commit(vec![change], true).await;
                // The receiver may be gone during shutdown.
                let _ = done.send(result);
            }
        }
    }

    /// Writes `first` and the appends that are queued right behind it, with one sync.
    async fn append(&mut self, first: Append) {
        let mut group = vec![first];
        while group.len() < GROUP_MAX {
            match self.queue.try_recv() {
                Ok(Job::Append(next)) => group.push(next),
                Ok(other) => {
                    self.next = Some(other);
                    break;
                }
                Err(_) => break,
            }
        }
        let needs_mark = group.iter().any(|it| it.needs_mark);
        let (mut changes, mut callbacks) = (Vec::new(), Vec::new());
        for append in group {
            let records = append.records.into_iter();
            changes.extend(records.map(|(index, record)| Change::Entry(index, record)));
            callbacks.push(append.callback);
        }
        let result = self.commit(changes, needs_mark).await;
        let result = result.map_err(|error| error.to_string());
        for callback in callbacks {
            callback.io_completed(result.clone().map_err(io::Error::other));
        }
    }

    fn mark(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.is_marked, true) || self.shared.error.lock().is_some() {
            true => Ok(()),
            false => self.disk.mark(),
        }
    }

    /// Writes the changes and syncs them before returning. openraft stops at the first error, so
    /// once it runs, a disk that fails looks to it like one that hangs.
    async fn commit(&mut self, changes: Vec<Change>, needs_mark: bool) -> io::Result<()> {
        loop {
            let mut result = self
                .disk
                .commit(&changes, !planted::is(Bug::LogNotSynced))
                .await;
            if result.is_ok() && needs_mark {
                result = self.disk.mark();
            }
            self.is_marked = needs_mark;
            *self.shared.error.lock() = result.as_ref().err().map(ToString::to_string);
            let may_pass = result
                .as_ref()
                .is_err_and(|it| it.kind() != io::ErrorKind::InvalidData);
            if !may_pass || self.shared.lease.get().is_none() || self.queue.is_closed() {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::async_runtime::oneshot::Oneshot as _;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::host::Linux;

    fn open(path: &Path) -> Result<LogStore, StoreError> {
        LogStore::open(&Linux, path)
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    fn entry(term: u64, index: u64) -> Entry {
        let command = super::super::StoredCommand(prost::bytes::Bytes::from(vec![1; 100]));
        Entry::new(log_id(term, index), EntryPayload::Normal(command))
    }

    async fn append(store: &mut LogStore, entries: Vec<Entry>) {
        type Oneshot = openraft::type_config::alias::OneshotOf<TypeConfig>;
        let (sender, receiver) = Oneshot::channel();
        store
            .append(entries, IOFlushed::signal(sender))
            .await
            .unwrap();
        receiver.await.unwrap().unwrap();
    }

    async fn indexes(store: &mut LogStore) -> Vec<u64> {
        store
            .try_get_log_entries(..)
            .await
            .unwrap()
            .iter()
            .map(|entry| entry.log_id().index())
            .collect()
    }

    #[tokio::test]
    async fn acknowledged_writes_survive_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        {
            let mut store = open(&path).unwrap();
            assert!(indexes(&mut store).await.is_empty());
            store.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
            append(&mut store, (0..10).map(|index| entry(3, index)).collect()).await;
            store.truncate_after(Some(log_id(3, 7))).await.unwrap();
            store.purge(log_id(3, 2)).await.unwrap();
            append(&mut store, vec![entry(4, 8)]).await;
        }
        let mut store = open(&path).unwrap();
        assert_eq!(indexes(&mut store).await, [3, 4, 5, 6, 7, 8]);
        assert_eq!(
            store.read_vote().await.unwrap(),
            Some(Vote::new_committed(3, 1))
        );
        let state = store.get_log_state().await.unwrap();
        assert_eq!(state.last_purged_log_id.map(|id| id.index()), Some(2));
        assert_eq!(
            state
                .last_log_id
                .map(|id| (id.committed_leader_id().term, id.index())),
            Some((4, 8))
        );
        assert_eq!(store.busy_for(), Duration::ZERO);
    }

    #[tokio::test]
    async fn a_batch_never_skips_purged_entries() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path()).unwrap();
        append(&mut store, (0..4).map(|index| entry(1, index)).collect()).await;
        store.purge(entry(1, 1).log_id()).await.unwrap();
        assert_eq!(store.limited_get_log_entries(1, 4).await.unwrap().len(), 0);
        assert_eq!(store.limited_get_log_entries(2, 4).await.unwrap().len(), 2);
    }

    #[tokio::test]
    async fn a_gap_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path()).unwrap();
        append(&mut store, vec![entry(1, 0), entry(1, 2)]).await;
        let error = open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("damaged: entry 1 is missing"), "{error}");
    }

    #[tokio::test]
    async fn a_log_that_cannot_be_opened_is_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("log"), "not a directory").unwrap();
        let error = open(&dir.path().join("log")).err().unwrap();
        assert!(error.to_string().contains("cannot be opened"), "{error}");
    }

    #[tokio::test]
    async fn reversed_ranges_are_empty() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir.path().join("log")).unwrap();
        append(&mut store, vec![entry(1, 0)]).await;
        let reversed = (Bound::Included(5), Bound::Excluded(2));
        assert!(
            store
                .try_get_log_entries(reversed)
                .await
                .unwrap()
                .is_empty()
        );
    }
}
