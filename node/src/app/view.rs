//! What is seen of a running ATM from within its process: the window for programs that embed the daemon, as its simulation does.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use dataplane::{EventSender, LeaseCell};
use futures_util::FutureExt;
use model::lease::Lease;
use model::state::State;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use crate::cluster::raft::{Atm, Raft, StateMachine};

/// A running ATM from outside. Clones see the same one.
#[derive(Clone)]
pub struct AtmView {
    lease: Arc<LeaseCell>,
    events: Option<EventSender>,
    consensus: Arc<OnceLock<(Raft, StateMachine)>>,
}

/// What Raft says of an ATM. It is not whether it is active: that is the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Role {
    /// Its term.
    pub term: u64,
    /// Whether it leads that term.
    pub leads: bool,
    /// Index of the last entry it has applied.
    pub applied: u64,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// Its number.
    pub node: u64,
    /// The ATM's name.
    pub name: String,
    /// The random name of its data directory.
    pub directory: String,
    /// Whether it votes.
    pub votes: bool,
}

impl AtmView {
    pub(super) fn new(lease: Arc<LeaseCell>, events: Option<EventSender>) -> Self {
        let consensus = Arc::default();
        Self {
            lease,
            events,
            consensus,
        }
    }

    /// From now on there is more to see.
    pub(super) fn set_raft(&self, raft: Raft, machine: StateMachine) {
        // There is one start in the life of a process.
        let _ = self.consensus.set((raft, machine));
    }

    /// The queue by which its engine asks for records.
    pub fn events(&self) -> Option<EventSender> {
        self.events.clone()
    }

    /// The lease as its packet path sees it, held or run out.
    pub fn lease(&self) -> Option<Lease> {
        self.lease.read()
    }

    /// What Raft says. `None`: the ATM does not take part in consensus yet.
    pub fn role(&self) -> Option<Role> {
        let (raft, _) = self.consensus.get()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(Role {
            term: metrics.current_term,
            leads: metrics.state == ServerState::Leader,
            applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
        })
    }

    /// The members of its group, as far as it has applied them.
    pub fn members(&self) -> Vec<GroupMember> {
        let Some((raft, machine)) = self.consensus.get() else {
            return Vec::new();
        };
        let voters: BTreeSet<u64> = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.voter_ids().collect()
        };
        let members = machine.members().into_iter();
        let member = |(node, atm): (u64, Atm)| GroupMember {
            node,
            name: atm.name,
            directory: atm.incarnation,
            votes: voters.contains(&node),
        };
        members.map(member).collect()
    }

    /// Whether the voters of its group are being changed: a majority of the old ones counts as well
    /// as of the new ones.
    pub fn is_changing_voters(&self) -> bool {
        self.consensus.get().is_some_and(|(raft, _)| {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.get_joint_config().len() > 1
        })
    }

    /// Reads its replicated state, and the index of the last entry in it. Nothing is applied meanwhile.
    pub fn state<T>(&self, read: impl FnOnce(&State, u64) -> T) -> Option<T> {
        let (_, machine) = self.consensus.get()?;
        Some(machine.read_at(read))
    }

    /// If it leads, has it give Raft's leadership to the ATM of this name while it is active, as no ATM does by itself: who is
    /// active must not depend on it.
    pub fn transfer_leadership(&self, to: &str) {
        let Some((raft, _)) = self.consensus.get() else {
            return;
        };
        let target = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let mut nodes = metrics.membership_config.nodes();
            let named = nodes.find(|(_, atm)| atm.name == to).map(|(id, _)| *id);
            named.filter(|_| metrics.state == ServerState::Leader)
        };
        if let Some(target) = target {
            // It is in Raft's queue after the first poll; its outcome is seen in who leads.
            let _ = raft.trigger().transfer_leader(target).now_or_never();
        }
    }
}
