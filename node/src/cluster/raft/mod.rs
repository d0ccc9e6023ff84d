//! The openraft integration: log storage and network. It isolates the rest of the code
//! from the openraft API, which changes between releases.
//!
//! Invariant: only this module and the state machine name openraft's traits, entries and votes.
//! Elsewhere, `timing` builds the openraft configuration, and other modules read metrics and
//! propose commands.

pub(crate) mod codec;
mod commit_delay;
mod log_store;
mod network;
pub(crate) mod plausible;
pub(super) mod snapshot_file;
mod suspicion;
mod unanswered;

use std::collections::BTreeMap;
use std::fmt;

use failover::members::PeerAddr;
pub(crate) use log_store::{LogStore, QUEUE_MAX, StoreError};
use model::command::Response;
use model::ids::{Epoch, NodeId};
use model::state::command::Command;
pub(crate) use network::{APPEND_TIMEOUT, PeerNetwork, SNAPSHOT_TIMEOUT};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft_rt::deterministic_rng::DeterministicRng;
pub(crate) use snapshot_file::{SnapshotError, snapshot_index};
pub(crate) use suspicion::{LeaderMonitor, SUSPICIONS_MAX, Suspicion};
pub(crate) use unanswered::HeartbeatPause;

use crate::cluster::replica::{SnapshotImage, StateMachine};

openraft::declare_raft_types!(
    /// The openraft type configuration. The standard leader ID allows at most one leader per term,
    /// which the lease relies on.
    pub(crate) TypeConfig:
        D = StoredCommand,
        R = Response,
        NodeId = u64,
        Node = Atm,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

/// The async runtime for openraft. Its random numbers are seeded, so that simulations are
/// repeatable.
type Runtime = DeterministicRng<openraft_rt_tokio::TokioRuntime>;

/// Runs `future` with a seed for openraft's random numbers, such as election timeouts. Every call
/// that makes openraft spawn tasks must run inside this.
pub(crate) fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    Runtime::scope(seed, future)
}

/// Resets openraft's election timer for `leader` without waiting for the disk.
///
/// openraft has no API for this. Every append resets the timer, but only a rejected one gets an
/// immediate response, so this sends an append whose previous entry cannot exist.
pub(crate) async fn reset_election_timer(raft: &Raft, leader: Vote) {
    let missing = proto::peer::v1::LogId {
        term: leader.leader_id().term,
        index: u64::MAX - 1,
    };
    let append = openraft::raft::AppendEntriesRequest {
        vote: leader,
        prev_log_id: Some(codec::log_id_from(missing)),
        entries: Vec::new(),
        leader_commit: None,
    };
    let _rejected = raft.append_entries(append).await;
}

/// Makes this ATM the only member, without the vote of the member `lost`, and starts an election.
///
/// openraft has no API for this, so the entry is appended as if `lost` had won the next term and
/// committed it. The caller must ensure that `lost` does not run (ADR-0031).
pub(crate) async fn force_sole_member(
    raft: &Raft,
    log: &LogStore,
    lost: u64,
) -> Result<(), String> {
    let known = raft.metrics().borrow_watched().clone();
    let own = known.membership_config.get_node(&known.id).cloned();
    let own = own.ok_or("this ATM is not a member")?;
    let membership = Membership::new(vec![[known.id].into()], BTreeMap::from([(known.id, own)]));
    let membership = membership.map_err(|error| error.to_string())?;
    let (term, last) = (known.current_term + 1, log.last_id().or(known.purged));
    let index = last.map_or(0, |last| last.index() + 1);
    let id = codec::log_id_from(proto::peer::v1::LogId { term, index });
    let append = openraft::raft::AppendEntriesRequest {
        vote: Vote::new_committed(term, lost),
        prev_log_id: last,
        entries: vec![Entry::new_membership(id, membership)],
        leader_commit: Some(id),
    };
    let response = raft.append_entries(append).await;
    if response.map_err(|error| error.to_string())?.is_err() {
        return Err("an election has interfered".to_owned());
    }
    let elected = raft.trigger().elect(false).await;
    elected.map_err(|error| error.to_string())
}

/// The Raft handle, shared by the whole process.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// A watch receiver for all openraft metrics.
pub(crate) type Metrics =
    openraft::type_config::alias::WatchReceiverOf<TypeConfig, openraft::RaftMetrics<TypeConfig>>;

/// The role, the vote and the membership.
pub(crate) type RaftRole = openraft::metrics::RaftServerMetrics<TypeConfig>;

/// A watch receiver for the role, vote and membership. On a follower, it also wakes for every
/// append, so compare the value of interest before doing any work.
pub(crate) type RoleMetrics = openraft::type_config::alias::WatchReceiverOf<TypeConfig, RaftRole>;

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotImage>;
pub(crate) type Membership = openraft::Membership<u64, Atm>;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Atm {
    /// The ATM's name in `AtmPool`.
    pub(crate) name: String,
    /// The `host:port` of the ATM's Peer service.
    pub(crate) address: String,
    /// The random ID of the ATM's data directory. An ATM with a new directory is a new member.
    pub(crate) incarnation: String,
}

impl Atm {
    pub(crate) fn new(peer_addr: &PeerAddr, incarnation: String) -> Self {
        Self {
            name: peer_addr.name.clone(),
            address: peer_addr.address.clone(),
            incarnation,
        }
    }

    /// Returns the name and address with which this member joined.
    pub(crate) fn peer_addr(&self) -> PeerAddr {
        PeerAddr {
            name: self.name.clone(),
            address: self.address.clone(),
        }
    }
}

impl fmt::Display for Atm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}

/// An encoded command, as the log stores it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StoredCommand(pub prost::bytes::Bytes);

impl fmt::Debug for StoredCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for StoredCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Returns the latest members in this ATM's log, which need not be committed.
pub(crate) fn membership(raft: &Raft) -> std::sync::Arc<StoredMembership> {
    raft.metrics().borrow_watched().membership_config.clone()
}

/// Converts the voter sets of a membership to the model's type.
pub(crate) fn voters(membership: &StoredMembership) -> failover::lease::Voters {
    joint_voters(membership.membership())
}

fn joint_voters(membership: &Membership) -> failover::lease::Voters {
    membership
        .get_joint_config()
        .iter()
        .map(|set| set.iter().copied().map(NodeId).collect())
        .collect()
}

/// Returns the index of the last entry that `member` has acknowledged to this leader.
pub(crate) fn matched(metrics: &plausible::Known, member: u64) -> Option<u64> {
    let last = metrics.replication.as_ref()?.get(&member)?;
    last.map(|id| id.index())
}

/// Returns the proposer's epoch if `entry` has sync records.
pub(super) fn batch_epoch(entry: &Entry) -> Option<Epoch> {
    match &entry.payload {
        EntryPayload::Normal(command) => Command::batch_epoch(&command.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}
