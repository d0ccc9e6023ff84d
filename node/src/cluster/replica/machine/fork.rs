//! Switches the readers and the data plane between Raft's own state and a local fork (ADR-0031).
//!
//! Invariant: the data plane has exactly one of the two states. Each switch runs in its own task,
//! so that a cancelled caller cannot leave it half done.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::command::{Command, Control, Response};
use model::ids::{Epoch, NodeId};
use model::planted::{self, Bug};
use model::state::State;
use model::state::fork::{Fork, epoch_of};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tracing::{info, warn};

use super::{Delivery, StateMachine, index};
use crate::cluster::raft::{Entry, LogStore, snapshot_file};
use crate::host;
use crate::host::workers::may_block;

/// The file in the data directory that stores the admin states and blocks of the most recent fork.
const SAVED: &str = "alone";

/// The lock for changing the fork. The last step of a merge holds it to freeze the fork.
type Turn = OwnedMutexGuard<()>;

/// The parts of the state machine that only a fork needs.
pub(super) struct Forking {
    exists: watch::Sender<bool>,
    turn: Arc<Mutex<()>>,
    path: PathBuf,
    /// The latest [`Fork::saved`], cached in memory so that a takeover does not read the disk.
    saved: watch::Sender<Vec<u8>>,
    writing: Mutex<()>,
}

impl Forking {
    pub(super) fn open(directory: &Path) -> Self {
        let path = directory.join(SAVED);
        let found = snapshot_file::read(&path).unwrap_or_else(|error| {
            warn!(%error, "cannot read the admin states that were set while alone");
            None
        });
        let saved = found.map(|(_, bytes)| bytes.to_vec());
        Self {
            exists: watch::Sender::new(false),
            turn: Arc::default(),
            path,
            saved: watch::Sender::new(saved.unwrap_or_default()),
            writing: Mutex::default(),
        }
    }
}

impl StateMachine {
    pub(in crate::cluster::replica) fn is_forked(&self) -> bool {
        *self.shared.forking.exists.borrow()
    }

    /// Waits until there is a fork.
    pub(in crate::cluster::replica) async fn forked(&self) {
        let mut exists = self.shared.forking.exists.subscribe();
        // The wait cannot fail, because the sender lives as long as `self`.
        let _never_closed = exists.wait_for(|exists| *exists).await;
    }

    /// Forks the state, unless a fork already exists. The fork includes the unapplied entries in
    /// `store`, because they may have been committed (P2, P3). No client relies yet on those of
    /// the epoch `own`, in which this ATM forwards.
    pub(crate) async fn fork(&self, store: &LogStore, own: Option<Epoch>) -> io::Result<()> {
        let (this, store) = (self.clone(), store.clone());
        tokio::spawn(async move { may_block(this.begin_fork(&store, own)).await }).await?
    }

    async fn begin_fork(&self, store: &LogStore, own: Option<Epoch>) -> io::Result<()> {
        let _delivering = self.shared.delivering.lock().await;
        if self.is_forked() {
            return Ok(());
        }
        let (base, applied) = {
            let core = self.core();
            (core.state.clone(), core.applied)
        };
        let mut tail = store.entries_after(applied);
        if planted::is(Bug::ForkWithoutTail) {
            tail.clear();
        }
        let next = applied.map_or(0, |id| id.index() + 1);
        if tail.first().is_some_and(|it| it.log_id().index() != next) {
            return Err(io::Error::other("a snapshot is being installed"));
        }
        // Decode the whole log tail before delivering anything to the data plane.
        let is_replaying = self.is_replaying();
        let (state, mut deliveries) = apply_tail(&base, &tail, own, !is_replaying)?;
        let mut fork = Fork::new(state);
        if fork.restore(&self.shared.forking.saved.borrow()) {
            info!("restored the admin states that were set while alone");
        }
        fork.restore_blocks(&self.shared.forking.saved.borrow());
        // Always deliver a table: a fork has unsynced connections even if nothing else differs
        // (ADR-0032).
        deliveries.push(Delivery {
            records: Vec::new(),
            table: Some(Box::new(fork.state().for_forwarding())),
        });
        if is_replaying {
            let packets = &self.shared.packets;
            packets.replaced(fork.state(), index(applied)).await;
        } else {
            for delivery in deliveries {
                self.deliver(delivery, index(applied)).await;
            }
        }
        self.set_fork(Some(fork));
        Ok(())
    }

    /// Acquires the lock for changing the fork.
    pub(in crate::cluster::replica) async fn fork_turn(&self) -> Turn {
        Arc::clone(&self.shared.forking.turn).lock_owned().await
    }

    /// Applies a command that a fork accepts, and returns the response and Raft's applied index.
    /// Returns `None` if there is no fork.
    pub(crate) async fn apply_to_fork(&self, command: Command) -> Option<(Response, u64)> {
        let (this, turn) = (self.clone(), self.fork_turn().await);
        let apply = async move {
            let (_turn, _delivering) = (turn, this.shared.delivering.lock().await);
            let (response, delivery, applied) = {
                let mut guard = this.core();
                let core = &mut *guard;
                let fork = core.fork.as_mut()?;
                let response = fork.apply(command, &core.state);
                let delivery = Delivery::after(&response, fork.state());
                (response, delivery, index(core.applied))
            };
            this.deliver(delivery, applied).await;
            if !matches!(response, Response::Connections { .. }) {
                this.announce();
            }
            Some((response, applied))
        };
        tokio::spawn(apply).await.ok().flatten()
    }

    /// Saves the admin states and blocks of the fork, so that they survive a restart.
    pub(in crate::cluster::replica) async fn save_fork(&self) {
        let this = self.clone();
        let save = async move {
            let forking = &this.shared.forking;
            let _writing = forking.writing.lock().await;
            let found = {
                let core = this.core();
                core.fork.as_ref().map(|fork| (core.meta(), fork.saved()))
            };
            let Some((meta, saved)) = found else { return };
            forking.saved.send_replace(saved.clone());
            let path = forking.path.clone();
            let write =
                move || snapshot_file::write(&path, &meta, &saved).map_err(io::Error::other);
            if let Err(error) = host::blocking(&*this.shared.host, write).await.flatten() {
                warn!(%error, "cannot save the admin states that were set while alone");
            }
        };
        let _shutting_down = tokio::spawn(save).await;
    }

    /// Deletes the saved admin states once no fork can restore them. Returns the servers whose
    /// saved admin state differs from the cluster's, and the changes of blocks that it lacks. Does
    /// not wait for the disk.
    pub(crate) fn take_unmerged(&self) -> (Vec<String>, Vec<Control>) {
        let saved = &self.shared.forking.saved;
        let bytes = saved.borrow().clone();
        if bytes.is_empty() || self.is_forked() {
            return Default::default();
        }
        let Some(servers) = self.read_group(|group| Fork::unmerged(&bytes, group)) else {
            return Default::default();
        };
        let blocks = self.read_group(|group| group.lost_blocks(&bytes));
        // A new fork may have saved other admin states in the meantime.
        saved.send_if_modified(|now| *now == bytes && !std::mem::take(now).is_empty());
        let this = self.clone();
        tokio::spawn(async move {
            let forking = &this.shared.forking;
            let _writing = forking.writing.lock().await;
            if forking.saved.borrow().is_empty() {
                let path = forking.path.clone();
                let remove = move || std::fs::remove_file(path);
                let _tried_at_next_start = host::blocking(&*this.shared.host, remove).await;
            }
        });
        (servers, blocks)
    }

    /// Returns copies of the fork and of Raft's own state, or `None` if there is no fork.
    pub(in crate::cluster::replica) fn fork_and_group(&self) -> Option<(Fork, State)> {
        let core = self.core();
        Some((core.fork.clone()?, core.state.clone()))
    }

    /// Runs a computation that takes too long for the async runtime.
    pub(in crate::cluster::replica) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        host::blocking(&*self.shared.host, work).await
    }

    /// Drops the fork and installs Raft's own state in the data plane. Set `has_same_connections`
    /// if both states have the same connections under the same IDs. The data plane then keeps its
    /// connection table and its held packets.
    pub(in crate::cluster::replica) async fn drop_fork(
        &self,
        turn: Option<Turn>,
        has_same_connections: bool,
    ) {
        let this = self.clone();
        let switch = async move {
            let (_turn, _delivering) = (turn, this.shared.delivering.lock().await);
            if !this.is_forked() {
                return;
            }
            let (state, index) = this.read_at(|state, index| (state.clone(), index));
            let packets = &this.shared.packets;
            if has_same_connections {
                packets.table(&state, index).await;
            } else {
                packets.replaced(&state, index).await;
            }
            this.set_fork(None);
        };
        let _shutting_down = tokio::spawn(switch).await;
    }

    fn set_fork(&self, fork: Option<Fork>) {
        let exists = fork.is_some();
        // Drop the old fork outside the lock, because freeing a large fork is slow.
        let old = std::mem::replace(&mut self.core().fork, fork);
        self.shared.forking.exists.send_replace(exists);
        self.announce();
        drop(self.shared.host.run_blocking(Box::new(move || drop(old))));
    }
}

/// Returns the state after `tail` and, if they are `wanted`, the deliveries of its entries.
fn apply_tail(
    base: &State,
    tail: &[Entry],
    own: Option<Epoch>,
    wanted: bool,
) -> io::Result<(State, Vec<Delivery>)> {
    let (mut state, mut deliveries) = (base.clone(), Vec::new());
    for entry in tail {
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                state.set_members(&membership.nodes().map(|(id, _)| NodeId(*id)).collect());
            }
            EntryPayload::Normal(stored) => {
                let command = Command::decode(&stored.0).map_err(io::Error::other)?;
                let response = match own.is_some() && epoch_of(&command) == own {
                    true => Fork::apply_in_doubt(&mut state, command),
                    false => state.apply(command),
                };
                deliveries.extend(wanted.then(|| Delivery::after(&response, &state)));
            }
        }
    }
    // An entry in doubt may free an ID that a later configuration takes. Notes name servers and
    // services by their IDs, so the fork must give out the same ones as the log.
    match own.is_some() && state.generation() != base.generation() {
        true => apply_tail(base, tail, None, wanted),
        false => Ok((state, deliveries)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::future::ready;
    use std::time::Duration;

    use futures_util::future::BoxFuture;
    use model::connections::{ConnectionChange, ConnectionKey};
    use model::health::{AdminState, HOST, Mode, OverrideKey};
    use model::ids::{Epoch, ServerId, VirtualServiceId};
    use model::level::Level;
    use model::state::MemberEntry;
    use openraft::storage::{IOFlushed, RaftLogStorage as _, RaftSnapshotBuilder as _};
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::cluster::raft::LogId;
    use crate::cluster::replica::Applied;
    use crate::host::Linux;

    const FILE: &str = "\
        Services\n Service web tcp:80 connect\nEndServices\n\
        Servers\n Server a 10.0.0.11 tunnel\nEndServers\n\
        ServerPool p\n AddServer a web/1\nEndServerPool\n\
        AtmPool atms\n AddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost 10.0.0.100\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n";

    /// The client ports of the connections that a data plane would have.
    #[derive(Default)]
    struct Ports(std::sync::Mutex<Vec<u16>>);

    impl Applied for Ports {
        fn connections(&self, changes: Vec<ConnectionChange>) -> BoxFuture<'_, ()> {
            let keys = changes.iter().filter_map(ConnectionChange::key);
            self.0.lock().unwrap().extend(keys.map(|key| key.port));
            Box::pin(ready(()))
        }

        fn table(&self, _: &State, _: u64) -> BoxFuture<'_, ()> {
            Box::pin(ready(()))
        }

        fn replaced(&self, state: &State, _: u64) -> BoxFuture<'_, ()> {
            *self.0.lock().unwrap() = ports(state);
            Box::pin(ready(()))
        }
    }

    fn ports(state: &State) -> Vec<u16> {
        let mut ports: Vec<_> = state.connections().iter().map(|it| it.0.port).collect();
        ports.sort_unstable();
        ports
    }

    fn open(port: u16) -> Command {
        let key = ConnectionKey {
            client: [192, 0, 2, 1].into(),
            port,
            service: VirtualServiceId(1),
            vip_port: 80,
        };
        Command::connections(
            Epoch(1),
            vec![ConnectionChange::Open(key, ServerId(1).into())],
        )
    }

    fn begin() -> Control {
        Control::BeginEpoch {
            node: NodeId(1),
            name: "10.0.0.1".into(),
            term: 1,
            lease: Duration::from_secs(1),
            above: Default::default(),
        }
    }

    fn entries(machine: &StateMachine, commands: &[Command]) -> Vec<Entry> {
        let entries = (0..).zip(commands).map(|(index, command)| {
            let id = LogId::new(CommittedLeaderId::new(1), index);
            Entry::new(id, EntryPayload::Normal(machine.stored(command)))
        });
        entries.collect()
    }

    #[tokio::test]
    async fn a_fork_gives_a_new_server_the_id_that_the_log_gives_it() {
        let directory = tempfile::tempdir().unwrap();
        let packets = Arc::new(Ports::default());
        let machine = StateMachine::open(directory.path(), None, packets, Arc::new(Linux));
        let machine = machine.await.unwrap();
        let config = |address: &str| {
            let file = FILE.replace("10.0.0.11", address);
            let file = file.replace("connect", "connect scheduler=wrr");
            Control::apply_text(file, BTreeMap::new(), None, "root").unwrap()
        };
        let member = MemberEntry {
            reads: Level::THIRD,
            ..MemberEntry::default()
        };
        let node = NodeId(1);
        let register = Control::Register { node, member };
        let mut base = State::default();
        for control in [config("10.0.0.11"), register, begin(), config("10.0.0.12")] {
            base.apply(Command::Control(control));
        }
        let epoch = base.leader_epoch().unwrap().epoch;
        let settle = ConnectionChange::Settle(VirtualServiceId(1), 1000);
        let settle = Command::connections(epoch, vec![settle]);
        let tail = entries(&machine, &[settle, Command::Control(config("10.0.0.13"))]);
        let address = |tail| {
            let (state, _) = apply_tail(&base, tail, Some(epoch), false).unwrap();
            state.servers()[&ServerId(1)].address.to_string()
        };
        assert_eq!(address(&tail[..1]), "10.0.0.11", "the Settle is in doubt");
        assert_eq!(address(&tail), "10.0.0.13");
    }

    #[tokio::test]
    async fn a_fork_has_the_tail_of_the_log_and_stays_out_of_snapshots() {
        let directory = tempfile::tempdir().unwrap();
        let start = async |log_end, packets: Arc<Ports>| {
            let opened = StateMachine::open(directory.path(), log_end, packets, Arc::new(Linux));
            opened.await.unwrap()
        };
        let packets = Arc::new(Ports::default());
        let machine = start(None, Arc::clone(&packets)).await;
        let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
        let [config, begin] = [config, begin()].map(Command::Control);
        let log = entries(&machine, &[config, begin, open(1), open(2), open(9)]);
        let mut store = LogStore::open(&Linux, &directory.path().join("log")).unwrap();
        let stored = store.append(log[..4].to_vec(), IOFlushed::noop());
        stored.await.unwrap();
        let replayed = Arc::new(Ports::default());
        let starting = start(store.last_id(), Arc::clone(&replayed)).await;
        for entry in &log[..3] {
            let applied = starting.apply_one(entry.log_id(), entry.payload.clone());
            applied.await.unwrap();
        }
        assert!(replayed.0.lock().unwrap().is_empty());
        starting.fork(&store, None).await.unwrap();
        assert_eq!(*replayed.0.lock().unwrap(), [1, 2]);

        let apply = async |entries: &[Entry]| {
            for entry in entries {
                let applied = machine.apply_one(entry.log_id(), entry.payload.clone());
                applied.await.unwrap();
            }
        };
        apply(&log[..3]).await;

        assert!(machine.apply_to_fork(open(3)).await.is_none());
        machine.fork(&store, None).await.unwrap();
        machine.apply_to_fork(open(3)).await.unwrap();
        let disable = Control::SetAdminState {
            key: OverrideKey {
                server: "a".into(),
                service: HOST.into(),
            },
            action: AdminState::Disable,
            by: "root".into(),
            at_ms: 1,
        };
        let disable = Command::Control(disable);
        let disabled = machine.apply_to_fork(disable.clone());
        disabled.await.unwrap();
        machine.save_fork().await;
        apply(&log[3..]).await;
        machine.clone().build_snapshot().await.unwrap();
        assert_eq!(machine.read(ports), [1, 2, 3]);
        assert_eq!(*packets.0.lock().unwrap(), [1, 2, 3]);
        assert_eq!(machine.read_group(ports), [1, 2, 9]);

        let restarted = start(None, Arc::default()).await;
        let mode = |state: &State| state.health().admin_state("a", "web").0;
        assert_eq!(restarted.read(ports), [1, 2, 9]);
        assert_eq!(restarted.read(mode), Mode::Enabled);
        restarted.fork(&store, None).await.unwrap();
        assert_eq!(restarted.read(mode), Mode::Disabled);

        machine.drop_fork(None, false).await;
        assert_eq!(machine.read(ports), [1, 2, 9]);
        assert_eq!(*packets.0.lock().unwrap(), [1, 2, 9]);

        assert!(machine.take_unmerged().0.is_empty(), "still restorable");
        let saved = machine.shared.forking.saved.borrow().clone();
        let mut merged = machine.read_group(State::clone);
        merged.apply(disable);
        assert_eq!(Fork::unmerged(&saved, &merged), Some(Vec::new()));
        let other = Control::apply_text(format!("{FILE}#\n"), BTreeMap::new(), None, "root");
        machine.core().state.apply(Command::Control(other.unwrap()));
        assert_eq!(machine.take_unmerged().0, ["a"]);
        assert!(machine.take_unmerged().0.is_empty(), "reported once");
    }
}
