//! The replicated state machine for openraft. It applies entries to the model's state and passes
//! the changes to the data plane.
//!
//! Invariant: each entry's changes are passed to [`Applied`], in log order, before openraft sees
//! the entry as applied. A data plane barrier after an applied entry therefore proves that the
//! forwarding table contains everything up to that entry (P3).
//!
//! The entries that are in the log at startup are the exception. They are replayed in memory, and
//! the resulting state is published once, before any later entry counts as applied (ADR-0044).
//!
//! While this ATM serves alone, readers and the data plane see a fork instead (`machine/fork.rs`).
//! openraft and the snapshots never do (P4).

mod fork;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use failover::lease::Voters;
use futures_util::future::BoxFuture;
use futures_util::{Stream, TryStreamExt};
use model::command::{Command, Control, Response};
use model::connections::ConnectionChange;
use model::ids::{ConfigNumber, Epoch, NodeId};
use model::lease::LeaderEpoch;
use model::state::State;
use model::state::fork::Fork;
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::{Mutex, MutexGuard};
use prost::bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tracing::{trace, warn};

use crate::cluster::peer::local_node::LocalNode;
use crate::cluster::raft::plausible::{self, Implausible};
use crate::cluster::raft::snapshot_file::{self, SnapshotError};
use crate::cluster::raft::{
    Atm, LogId, LogStore, Membership, Snapshot, SnapshotMeta, StoredCommand, StoredMembership,
    TypeConfig, batch_epoch, voters,
};
use crate::host::workers::{block_in_place, lock_in_place, may_block};
use crate::host::{self, Host};

/// The delay before a failed snapshot read or write is retried.
const RETRY: Duration = Duration::from_secs(1);

/// Receives state changes before their entry is reported as applied. The data plane implements
/// this.
pub(crate) trait Applied: Send + Sync + 'static {
    /// Receives committed changes to the connection table, in log order.
    fn connections(&self, changes: Vec<ConnectionChange>) -> BoxFuture<'_, ()>;
    /// Called when an input of the forwarding table has changed.
    fn table(&self, state: &State, index: u64) -> BoxFuture<'_, ()>;
    /// Called at the end of the replay, and when a snapshot replaces the whole state.
    fn replaced(&self, state: &State, index: u64) -> BoxFuture<'_, ()>;
}

/// An [`Applied`] implementation that ignores all changes.
pub(crate) struct NoopApplied;

impl Applied for NoopApplied {
    fn connections(&self, _: Vec<ConnectionChange>) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn table(&self, _: &State, _: u64) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn replaced(&self, _: &State, _: u64) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// A summary of the state that tasks can watch for changes. Sync records do not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateWatch {
    /// The number of the current configuration version.
    pub(crate) config: ConfigNumber,
    /// See [`State::generation`].
    pub(crate) generation: u64,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    /// The sequence number of the latest event.
    pub(crate) events: u64,
    /// The number of virtual services whose hash tables are waiting to move to a new set of
    /// servers.
    pub(crate) rehashing: usize,
    /// The state's last epoch. `node_leases` lists each open node lease and whether it is revoked.
    /// Whenever an ATM's role for an address changes, one of these two fields changes too.
    pub(crate) last_epoch: Epoch,
    pub(crate) node_leases: Vec<(Epoch, bool)>,
    /// The start count of each member. These two decide [`StateMachine::has_caught_up`].
    starts: Vec<u64>,
    is_forked: bool,
}

/// The replicated state machine, shared by all clones.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<MachineShared>,
}

/// The serialized state in a snapshot that is sent or received.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotImage {
    /// The canonical encoding of the state.
    pub(crate) bytes: Bytes,
    /// The decoded state, present only if the snapshot came from another ATM.
    state: Option<State>,
}

impl SnapshotImage {
    const fn own(bytes: Bytes) -> Self {
        Self { bytes, state: None }
    }
}

struct MachineShared {
    core: Mutex<Core>,
    packets: Arc<dyn Applied>,
    host: Arc<dyn Host>,
    snapshot_path: PathBuf,
    /// Serializes snapshot writes. openraft may install a snapshot while it builds one, and the
    /// older one must not be written last.
    writing: tokio::sync::Mutex<()>,
    state_watch: watch::Sender<StateWatch>,
    /// Held while a change to Raft's state or the fork is applied and delivered, so that the data
    /// plane receives changes in order and from one state at a time.
    delivering: tokio::sync::Mutex<()>,
    forking: fork::Forking,
    /// The commands that this ATM has sent to the leader, each with the channel for its result.
    proposed: Mutex<Vec<Proposed>>,
}

type Proposed = (StoredCommand, oneshot::Sender<(Response, u64)>);

#[derive(Default)]
struct Core {
    state: State,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The leader epoch that preceded the current one. It is not included in snapshots.
    predecessor: Option<LeaderEpoch>,
    /// The state that this ATM uses while it serves alone.
    fork: Option<Fork>,
    /// The ID of the last log entry at startup, or `None` once the replay has reached it. The
    /// replay also ends if a leader replaces that entry, because the leader's entries have a higher
    /// term and therefore greater IDs.
    replay_end: Option<LogId>,
}

impl StateMachine {
    /// Loads the snapshot in `directory`, or starts with an empty state if there is none. Nothing
    /// is published before the log has been applied up to its last entry, `log_end`.
    pub(crate) async fn open(
        directory: &Path,
        log_end: Option<LogId>,
        packets: Arc<dyn Applied>,
        host: Arc<dyn Host>,
    ) -> Result<Self, SnapshotError> {
        let snapshot_path = directory.join(snapshot_file::NAME);
        let mut core = match snapshot_file::read(&snapshot_path)? {
            None => Core::default(),
            Some((meta, bytes)) => {
                Core::from_snapshot(meta, &bytes).map_err(|what| SnapshotError::Unreadable {
                    path: snapshot_path.clone(),
                    what: what.to_string(),
                })?
            }
        };
        core.replay_end = log_end.filter(|_| log_end > core.applied);
        let state_machine = Self {
            shared: Arc::new(MachineShared {
                core: Mutex::new(core),
                packets,
                host,
                snapshot_path,
                writing: Default::default(),
                state_watch: watch::Sender::default(),
                delivering: Default::default(),
                forking: fork::Forking::open(directory),
                proposed: Mutex::default(),
            }),
        };
        if !state_machine.is_replaying() {
            state_machine.publish_state().await;
        }
        Ok(state_machine)
    }

    /// Returns true while Raft's own state may be older than it was before this process started.
    pub(crate) fn is_replaying(&self) -> bool {
        self.core().replay_end.is_some()
    }

    /// Returns true while the state in use comes from the replay of an old part of the log.
    pub(crate) fn is_history(&self) -> bool {
        self.is_replaying() && !self.is_forked()
    }

    /// Returns true once the state contains the registration of this run of `local`. Until then, it
    /// may be arbitrarily stale. An ATM that serves alone has nobody to catch up with.
    pub(crate) fn has_caught_up(&self, local: &LocalNode) -> bool {
        self.is_forked() || local.is_registered()
    }

    /// Like [`Self::read_at`], but returns `None` unless the state in use is the replicated one.
    pub(crate) fn read_replicated<T>(&self, read: impl FnOnce(&State, u64) -> T) -> Option<T> {
        self.read_with_fork(|state, applied, fork| fork.is_none().then(|| read(state, applied)))
    }

    /// Runs `read` on the fork if there is one, and otherwise on Raft's own state. `read` must be
    /// quick, because no entry can be applied while it runs.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(self.core().in_use())
    }

    /// Runs `read` on Raft's own state, whether or not there is a fork. `read` must be quick.
    pub(crate) fn read_group<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.core().state)
    }

    /// Runs `read` on Raft's own state and its last applied index. `read` must be quick, because no
    /// entry can be applied while it runs.
    pub(crate) fn read_at<T>(&self, read: impl FnOnce(&State, u64) -> T) -> T {
        let core = self.core();
        read(&core.state, index(core.applied))
    }

    /// Like [`Self::read_at`], and also passes the fork, if there is one.
    pub(crate) fn read_with_fork<T>(
        &self,
        read: impl FnOnce(&State, u64, Option<&State>) -> T,
    ) -> T {
        let core = self.core();
        read(
            &core.state,
            index(core.applied),
            core.fork.as_ref().map(Fork::state),
        )
    }

    /// Like [`Self::read_at`], and also passes the applied voters, unless there is a fork.
    pub(crate) fn read_with_voters<T>(
        &self,
        read: impl FnOnce(&State, u64, Option<Voters>) -> T,
    ) -> T {
        let core = self.core();
        let voters = core.fork.is_none().then(|| voters(&core.membership));
        read(&core.state, index(core.applied), voters)
    }

    /// Returns a receiver for the response and log index of the next entry that contains `command`.
    /// Both are sent once the data plane has the changes. Nothing is sent if the entry arrives in a
    /// snapshot or while a fork exists.
    pub(crate) fn outcome_of(&self, command: StoredCommand) -> oneshot::Receiver<(Response, u64)> {
        let (sender, outcome) = oneshot::channel();
        let mut proposed = self.shared.proposed.lock();
        proposed.retain(|(_, sender)| !sender.is_closed());
        proposed.push((command, sender));
        outcome
    }

    /// Returns all members of the cluster, both voters and learners.
    pub(crate) fn members(&self) -> BTreeMap<u64, Atm> {
        let core = self.core();
        let members = core.membership.nodes();
        members.map(|(id, atm)| (*id, atm.clone())).collect()
    }

    /// Returns true if `node` is a former member. An ATM that lags may not know of the removal yet.
    pub(crate) fn has_left(&self, node: u64) -> bool {
        let core = self.core();
        core.state.roster().was_member(NodeId(node)) && core.membership.get_node(&node).is_none()
    }

    /// Returns a copy of the state in use, and Raft's applied index. The connection table is
    /// copy-on-write.
    pub(crate) fn state(&self) -> (State, u64) {
        let core = self.core();
        (core.in_use().clone(), index(core.applied))
    }

    /// Encodes a command at the cluster's format level, so that every member can decode it.
    pub(crate) fn stored(&self, command: &Command) -> StoredCommand {
        let level = self.read_group(State::level);
        StoredCommand(command.encode(level).into())
    }

    /// Returns the leader epoch that preceded the current one, if this process has applied both.
    pub(crate) fn predecessor(&self) -> Option<LeaderEpoch> {
        self.core().predecessor.clone()
    }

    /// Returns true while a snapshot is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.shared.writing.try_lock().is_err()
    }

    /// Subscribes to changes of the configuration, the ownership, the event log and the hash
    /// tables.
    pub(crate) fn watch(&self) -> watch::Receiver<StateWatch> {
        self.shared.state_watch.subscribe()
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        lock_in_place(&self.shared.core)
    }

    /// Turns this ATM's state into a new single-member cluster, for `atmd --recover`.
    ///
    /// Applies every log entry, committed or not, and adds `event` to the event log. Calls `note`
    /// with the new node ID before writing anything, so that the data left by an interrupted
    /// recovery does not belong to any other ATM's cluster. An interrupted recovery can safely be
    /// repeated.
    pub(crate) async fn recover_as_new_group(
        &self,
        store: &LogStore,
        incarnation: &str,
        event: Control,
        note: impl FnOnce(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let applied = self.core().applied;
        for entry in store.entries_after(applied) {
            self.apply_one(entry.log_id(), entry.payload).await?;
        }
        let mut members = self.members().into_values();
        let me = members.find(|atm| atm.incarnation == incarnation);
        let me = me.ok_or_else(|| io::Error::other("this ATM was not a member of its group"))?;
        let (node, last) = {
            let mut core = self.core();
            let node = core.state.roster().next_node();
            let members = Membership::new(
                vec![BTreeSet::from([node.0])],
                BTreeMap::from([(node.0, me)]),
            );
            core.state.set_members(&BTreeSet::from([node]));
            core.state.apply(Command::Control(event));
            core.membership =
                StoredMembership::new(core.applied, members.map_err(io::Error::other)?);
            (node.0, core.applied)
        };
        note(node)?;
        self.clone().build_snapshot().await?;
        store.begin_after(last, node).await
    }

    /// Decodes and validates a received snapshot before openraft sees it, because an invalid one
    /// would stop Raft. `turn` is held until decoding ends, even if the caller is cancelled.
    pub(crate) async fn decode_snapshot<T: Send + 'static>(
        &self,
        meta: SnapshotMeta,
        bytes: Bytes,
        turn: T,
    ) -> io::Result<(Result<Snapshot, Implausible>, T)> {
        let read = move || {
            let state = State::decode(&bytes).map_err(Implausible::from);
            let snapshot = state.and_then(|state| {
                plausible::state(&meta, &state)?;
                let snapshot = SnapshotImage {
                    bytes,
                    state: Some(state),
                };
                Ok(Snapshot { meta, snapshot })
            });
            (snapshot, turn)
        };
        host::blocking(&*self.shared.host, read).await
    }

    async fn publish_state(&self) {
        let (state, index) = self.state();
        self.shared.packets.replaced(&state, index).await;
        self.announce();
    }

    fn announce(&self) {
        // Read the state under the channel's lock, because Raft and the fork publish concurrently.
        self.shared.state_watch.send_if_modified(|last| {
            let is_forked = self.is_forked();
            let state_watch = self.read(|state| StateWatch {
                is_forked,
                starts: state.members().values().map(|it| it.starts).collect(),
                config: state.config_number(),
                generation: state.generation(),
                leader_epoch: state.leader_epoch().cloned(),
                events: state.events().last(),
                last_epoch: state.last_epoch(),
                node_leases: (state.node_leases())
                    .map(|lease| (lease.epoch, lease.is_revoked))
                    .collect(),
                rehashing: (state.services().keys())
                    .filter_map(|service| state.hashing(*service))
                    .filter(|hashing| hashing.current != hashing.next)
                    .count(),
            });
            let changed = *last != state_watch;
            *last = state_watch;
            changed
        });
    }

    /// Applies one entry and passes its changes to the data plane.
    async fn apply_one(
        &self,
        id: LogId,
        payload: EntryPayload<StoredCommand, Membership>,
    ) -> io::Result<Response> {
        let _delivering = self.shared.delivering.lock().await;
        let stored = match &payload {
            EntryPayload::Normal(stored) => Some(stored.clone()),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let response = self.change_state(id, payload)?;
        let ends_replay = self.core().replay_end.take_if(|end| id >= *end).is_some();
        if self.is_forked() || self.is_replaying() {
            return Ok(response);
        }
        if ends_replay {
            self.publish_state().await;
        } else {
            let delivery = self.read_group(|state| Delivery::after(&response, state));
            self.deliver(delivery, id.index()).await;
        }
        if !matches!(response, Response::Connections { .. }) {
            self.announce();
        }
        let mut proposed = self.shared.proposed.lock();
        for (_, proposer) in proposed.extract_if(.., |it| Some(&it.0) == stored.as_ref()) {
            let _timed_out = proposer.send((response.clone(), id.index()));
        }
        Ok(response)
    }

    /// Applies one entry to Raft's own state, in memory.
    fn change_state(
        &self,
        id: LogId,
        payload: EntryPayload<StoredCommand, Membership>,
    ) -> io::Result<Response> {
        let stored = match payload {
            EntryPayload::Blank => {
                self.core().applied = Some(id);
                return Ok(Response::None);
            }
            EntryPayload::Membership(membership) => {
                let mut core = self.core();
                core.applied = Some(id);
                let members = membership.nodes().map(|(id, _)| NodeId(*id));
                core.state.set_members(&members.collect());
                core.membership = StoredMembership::new(Some(id), membership);
                return Ok(Response::None);
            }
            EntryPayload::Normal(stored) => stored,
        };
        // An undecodable command must stop this replica. Skipping it would make the replicas
        // diverge.
        let command = Command::decode(&stored.0).map_err(io::Error::other)?;
        let mut core = self.core();
        if let Command::Control(Control::BeginEpoch { term, .. }) = &command {
            let before = core.state.leader_epoch().cloned();
            // Keep the predecessor if a leader only repeats `BeginEpoch` after a timeout.
            if before
                .as_ref()
                .is_none_or(|it| it.term != *term || it.ended)
            {
                core.predecessor = before;
            }
        }
        let response = core.state.apply(command);
        core.applied = Some(id);
        if let Response::EpochBegun { epoch, .. } = &response {
            let now_ns = self.shared.host.clock().now().as_nanos();
            let atm = core
                .state
                .leader_epoch()
                .map(|leader_epoch| leader_epoch.name.as_str());
            trace!(target: "lease", epoch = epoch.0, atm, index = id.index(), now_ns, "begun");
        }
        Ok(response)
    }

    async fn deliver(&self, delivery: Delivery, index: u64) {
        let packets = &self.shared.packets;
        if !delivery.records.is_empty() {
            packets.connections(delivery.records).await;
        }
        if let Some(state) = delivery.table {
            packets.table(&state, index).await;
        }
    }
}

/// The part of a command's effect that the data plane needs.
struct Delivery {
    records: Vec<ConnectionChange>,
    table: Option<Box<State>>,
}

impl Delivery {
    /// Derives the delivery from a command's response and the resulting state.
    fn after(response: &Response, state: &State) -> Self {
        let records = response.records().to_vec();
        let is_early = matches!(response, Response::Registered) && state.current().is_none();
        let has_table = response.changes_forwarding() && !is_early;
        let table = has_table.then(|| Box::new(state.for_forwarding()));
        Self { records, table }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotImage;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let core = self.core();
        Ok((core.applied, core.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut is_backlog = false;
        while let Some((entry, responder)) = entries.try_next().await? {
            if std::mem::replace(&mut is_backlog, true) {
                tokio::task::yield_now().await;
            }
            let has_records = batch_epoch(&entry).is_some();
            let apply = self.apply_one(entry.log_id(), entry.payload);
            // The time of any other entry grows with the size of the configuration.
            let response = match has_records {
                true => apply.await?,
                false => may_block(apply).await?,
            };
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        SnapshotImage { bytes, state }: SnapshotImage,
    ) -> Result<(), io::Error> {
        let core = match state {
            Some(state) => Core::new(state, meta.clone()),
            None => Core::from_snapshot(meta.clone(), &bytes).map_err(io::Error::other)?,
        };
        let _writing = self.shared.writing.lock().await;
        let (path, meta) = (self.shared.snapshot_path.clone(), meta.clone());
        blocking(&*self.shared.host, move || {
            snapshot_file::write(&path, &meta, &bytes)
        })
        .await?;
        let _delivering = self.shared.delivering.lock().await;
        let old = {
            let mut known = self.core();
            let fork = known.fork.take();
            std::mem::replace(&mut *known, Core { fork, ..core })
        };
        // Freeing the old state takes time for each of its connections.
        block_in_place(|| drop(old));
        if !self.is_forked() {
            may_block(self.publish_state()).await;
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let path = self.shared.snapshot_path.clone();
        let found = blocking(&*self.shared.host, move || snapshot_file::read(&path)).await?;
        Ok(found.map(|(meta, bytes)| {
            let snapshot = SnapshotImage::own(bytes);
            Snapshot { meta, snapshot }
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotImage;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let _writing = self.shared.writing.lock().await;
        let (state_machine, path) = (self.clone(), self.shared.snapshot_path.clone());
        blocking(&*self.shared.host, move || {
            // The state is copy-on-write, so every shard modified while this clone exists is
            // copied. Drop the clone before the slow disk sync.
            let (state, meta) = {
                let core = state_machine.core();
                (core.state.clone(), core.meta())
            };
            snapshot_file::write_parts(&path, &meta, move |write| state.encode_to(write))?;
            Ok(Snapshot {
                meta,
                // Leave the image empty, because openraft reads the data through
                // `get_current_snapshot`.
                snapshot: SnapshotImage::own(Bytes::new()),
            })
        })
        .await
    }
}

impl Core {
    fn new(state: State, meta: SnapshotMeta) -> Self {
        Self {
            state,
            applied: meta.last_log_id,
            membership: meta.last_membership,
            predecessor: None,
            fork: None,
            replay_end: None,
        }
    }

    fn in_use(&self) -> &State {
        self.fork.as_ref().map_or(&self.state, Fork::state)
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }

    fn from_snapshot(
        meta: SnapshotMeta,
        bytes: &[u8],
    ) -> Result<Self, model::state::snapshot::BadSnapshot> {
        Ok(Self::new(State::decode(bytes)?, meta))
    }
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index())
}

/// Runs file I/O off the async runtime, and retries while the host or its disk may recover. Any
/// error returned from here stops Raft on this ATM.
async fn blocking<T: Send + 'static>(
    host: &dyn Host,
    work: impl Fn() -> Result<T, SnapshotError> + Clone + Send + 'static,
) -> io::Result<T> {
    let mut is_logged = false;
    loop {
        match host::blocking(host, work.clone()).await? {
            Err(error) if error.is_transient() => {
                if !is_logged {
                    let why = error.source().map(ToString::to_string);
                    warn!(%error, why, "snapshot I/O failed; retrying");
                    is_logged = true;
                }
                tokio::time::sleep(RETRY).await;
            }
            done => return done.map_err(io::Error::other),
        }
    }
}

#[cfg(test)]
mod tests {
    use model::state::MemberEntry;
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::host::Linux;

    /// Records the number of members at each table update.
    #[derive(Default)]
    struct Tables(Mutex<Vec<usize>>);

    impl Applied for Tables {
        fn connections(&self, _: Vec<ConnectionChange>) -> BoxFuture<'_, ()> {
            Box::pin(std::future::ready(()))
        }

        fn table(&self, state: &State, _: u64) -> BoxFuture<'_, ()> {
            self.0.lock().push(state.members().len());
            Box::pin(std::future::ready(()))
        }

        fn replaced(&self, state: &State, index: u64) -> BoxFuture<'_, ()> {
            self.table(state, index)
        }
    }

    fn log_id((term, index): (u64, u64)) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    /// Applies a configuration and then registrations, in entries with the given terms. Returns the
    /// member count of each state that the data plane received.
    async fn publish(log_end: Option<(u64, u64)>, terms: &[u64]) -> Vec<usize> {
        let directory = tempfile::tempdir().unwrap();
        let tables = Arc::new(Tables::default());
        let (log_end, packets) = (log_end.map(log_id), Arc::clone(&tables));
        let machine = StateMachine::open(directory.path(), log_end, packets, Arc::new(Linux));
        let machine = machine.await.unwrap();
        let text = "AtmPool a\nAddAtm 10.0.0.1\nEndAtmPool\n";
        for (index, term) in (0..).zip(terms) {
            let (node, member) = (NodeId(index), MemberEntry::default());
            let control = match index {
                0 => Control::apply_text(text, BTreeMap::new(), None, "10.0.0.1").unwrap(),
                _ => Control::Register { node, member },
            };
            let payload = EntryPayload::Normal(machine.stored(&Command::Control(control)));
            let applied = machine.apply_one(log_id((*term, index)), payload);
            applied.await.unwrap();
            let is_announced = machine.watch().borrow().config.0 > 0;
            assert_eq!(is_announced, !tables.0.lock().is_empty());
        }
        tables.0.lock().clone()
    }

    #[tokio::test]
    async fn a_registration_reaches_the_data_plane() {
        assert_eq!(publish(None, &[1, 1]).await, [0, 0, 1]);
    }

    #[tokio::test]
    async fn the_log_of_the_last_run_is_published_once() {
        assert_eq!(publish(Some((1, 2)), &[1, 1, 1, 1]).await, [2, 3]);
    }

    #[tokio::test]
    async fn the_replay_ends_if_a_leader_has_replaced_the_end_of_the_log() {
        assert_eq!(publish(Some((1, 9)), &[1, 1, 2, 2]).await, [2, 3]);
    }
}
