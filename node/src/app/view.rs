//! Exposes a running ATM's internals to programs that embed the daemon, such as the simulator.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use dataplane::LeaseCell;
use failover::condition::Kind;
use futures_util::FutureExt;
use model::ha::ownership::AddressRole;
use model::lease::Lease;
use model::notes::Item;
use model::state::{Ineligibility, State};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use crate::cluster::Node;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::raft::{Atm, Raft, membership};
use crate::cluster::replica::StateMachine;

/// A handle for inspecting a running ATM. Clones refer to the same ATM.
#[derive(Clone)]
pub struct AtmView {
    forwarding_lease: Arc<LeaseCell>,
    running: Arc<OnceLock<Running>>,
}

/// The handles that exist once Raft has started. All but `node` stay usable after a failure.
struct Running {
    node: Weak<Node>,
    raft: Raft,
    state_machine: StateMachine,
    leases: LeaseKeeper,
}

/// An ATM's role in Raft. The leader is not necessarily active, because the lease decides that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftRole {
    pub term: u64,
    pub leads: bool,
    /// True if Raft has stopped, so that the process is about to exit.
    pub has_stopped: bool,
    /// The index of the last applied log entry.
    pub applied: u64,
}

/// A member of the Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// The Raft node ID.
    pub node: u64,
    pub name: String,
    /// The random identifier of the member's data directory.
    pub directory: String,
    pub votes: bool,
}

impl AtmView {
    pub(super) fn new(forwarding_lease: Arc<LeaseCell>) -> Self {
        Self {
            forwarding_lease,
            running: Arc::default(),
        }
    }

    pub(super) fn set_node(&self, node: &Arc<Node>) {
        // `set` cannot fail, because this function is called only once per process.
        let _ = self.running.set(Running {
            node: Arc::downgrade(node),
            raft: node.raft.clone(),
            state_machine: node.state_machine.clone(),
            leases: node.lease.clone(),
        });
    }

    pub(super) fn node(&self) -> Option<Arc<Node>> {
        self.running.get()?.node.upgrade()
    }

    /// Describes this ATM's role in one line, without asking another ATM.
    pub(super) fn summary(&self) -> String {
        let Some(node) = self.node() else {
            return "ATM, waiting for the other ATMs".to_owned();
        };
        let name = &node.local.name;
        let (bar, version) = node.read(|state| (state.ineligibility(name), state.config_number()));
        let role = match bar {
            _ if node.serves_alone() => "active, alone",
            _ if node.has_leader_lease() => "active",
            _ if node.is_forwarding() => "forwarding",
            _ if !node.has_caught_up() => "joining",
            Some(Ineligibility::Witness) => "witness",
            Some(Ineligibility::Disabled(_)) => "disabled",
            None if self.role().is_some_and(|role| role.leads) => "elected, not active",
            None => "backup",
        };
        let fault = node.fault().map(|why| format!("; fault: {why}"));
        let fault = fault.unwrap_or_default();
        format!("ATM {name}: {role}, configuration version {version}{fault}")
    }

    /// Returns the dataplane's current lease, which may have expired.
    pub fn forwarding_lease(&self) -> Option<Lease> {
        self.forwarding_lease.read()
    }

    /// Returns this ATM's role for `address`, according to the state used for forwarding. Ignores
    /// lease expiry.
    pub fn address_role(&self, address: IpAddr) -> AddressRole {
        let role = self.running.get().and_then(|Running { leases, .. }| {
            self.state_in_use(|state| {
                state
                    .leases()
                    .address_role(address, leases.own_lease(state))
            })
        });
        role.filter(|_| !self.is_migrating())
            .unwrap_or(AddressRole::None)
    }

    /// Returns the latest lease that this ATM held while active. It may have expired.
    pub fn lease(&self) -> Option<Lease> {
        self.running.get()?.leases.current()
    }

    /// Returns the Raft role, or `None` before Raft has started.
    pub fn role(&self) -> Option<RaftRole> {
        let metrics = self.running.get()?.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(RaftRole {
            term: metrics.current_term,
            has_stopped: metrics.running_state.is_err(),
            leads: metrics.state == ServerState::Leader,
            applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
        })
    }

    /// Returns the members of the cluster according to the applied log entries.
    pub fn members(&self) -> Vec<GroupMember> {
        let Some(running) = self.running.get() else {
            return Vec::new();
        };
        let logged = membership(&running.raft);
        let members = running.state_machine.members().into_iter();
        let member = |(node, atm): (u64, Atm)| GroupMember {
            node,
            name: atm.name,
            directory: atm.incarnation,
            votes: logged.voter_ids().any(|it| it == node),
        };
        members.map(member).collect()
    }

    /// Returns true during joint consensus, when both the old and the new voters must form a
    /// quorum.
    pub fn is_changing_voters(&self) -> bool {
        let running = self.running.get();
        running.is_some_and(|it| membership(&it.raft).get_joint_config().len() > 1)
    }

    /// Calls `read` with the replicated state and its applied index. No entry is applied meanwhile.
    pub fn state<T>(&self, read: impl FnOnce(&State, u64) -> T) -> Option<T> {
        Some(self.running.get()?.state_machine.read_at(read))
    }

    /// Calls `read` with the state used for forwarding, which is the fork if there is one.
    pub fn state_in_use<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        Some(self.running.get()?.state_machine.read(read))
    }

    /// Returns true while this ATM works on a fork of the replicated state.
    pub fn is_alone(&self) -> bool {
        let running = self.running.get();
        running.is_some_and(|it| it.state_machine.read_replicated(|_, _| ()).is_none())
    }

    /// Returns true while this ATM reports that one of its links loses frames.
    pub fn reports_loss(&self) -> bool {
        let node = self.running.get().and_then(|it| it.node.upgrade());
        node.is_some_and(|it| {
            !it.local
                .monitor
                .conditions()
                .fitness()
                .is_free_of(Kind::Loss)
        })
    }

    /// Returns true if a majority keeps the notes of this ATM and has its hashed servers, although
    /// it may work on a fork.
    pub fn has_note_quorum(&self, now: model::Instant) -> bool {
        let sets = |state: &State| {
            let all = state.services().keys().filter_map(|id| state.hashing(*id));
            Vec::from_iter(all.map(|it| (it.current.clone(), it.is_hashed)))
        };
        self.node().is_some_and(|node| {
            node.read_group(State::has_notes)
                && node.lease.has_quorum_at(now, node.timing.lease)
                && node.read(sets) == node.read_group(sets)
        })
    }

    /// Returns what this ATM would answer to a successor that collects all notes.
    pub fn notes(&self) -> Vec<(Item, u64)> {
        let Some(node) = self.node() else {
            return Vec::new();
        };
        let services = node.read(|state| state.services().keys().copied().collect());
        node.notebook().read(&services)
    }

    /// Returns true while another program has the addresses (ADR-0047).
    pub fn is_migrating(&self) -> bool {
        self.node().is_some_and(|node| node.serving().is_migrating)
    }

    /// Transfers Raft leadership to the ATM named `to` without giving up the lease. Does nothing on
    /// a follower. Only tests call this, to show that such a transfer causes no split brain.
    pub fn transfer_leadership(&self, to: &str) {
        let Some(Running { raft, .. }) = self.running.get() else {
            return;
        };
        let members = membership(raft);
        let target = members.nodes().find(|(_, atm)| atm.name == to);
        if let Some((&target, _)) = target.filter(|_| self.role().is_some_and(|it| it.leads)) {
            // Polling the future once queues the request. The caller sees the result as a leader
            // change.
            let _ = raft.trigger().transfer_leader(target).now_or_never();
        }
    }

    /// Forces a follower to start an election without its leader's knowledge, as a delayed
    /// leadership transfer would. The simulator uses this to test the lease rules.
    pub async fn force_election(&self) {
        let Some(Running { raft, .. }) = self.running.get() else {
            return;
        };
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.state == ServerState::Follower && metrics.current_leader.is_some() {
            let request = TransferLeaderRequest::new(metrics.vote, metrics.id, None);
            // Ignore the result, because the caller observes the outcome through the Raft role.
            let _ = raft.handle_transfer_leader(request).await;
        }
    }
}
