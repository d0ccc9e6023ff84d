//! Consensus: log, state machine, network and service of openraft, whose API moves between releases.
//!
//! Invariant: its storage and network traits, entries and votes are named here only. Outside, `timing` makes its
//! configuration, and ownership, bootstrap, API and app read its metrics and propose commands.

mod coalescer;
pub(crate) mod codec;
mod log_store;
mod machine;
mod network;
pub(crate) mod plausible;
mod snapshot_file;
mod suspicion;
mod unanswered;

use std::fmt;

use model::command::Response;
use model::ids::NodeId;
use model::members::PeerAddr;
use openraft_rt::deterministic_rng::DeterministicRng;

pub(crate) use log_store::{LogStore, StoreError};
pub(crate) use machine::{Applied, Image, StateMachine, StateWatch, Unheard};
pub(crate) use network::{APPEND_TIMEOUT, Network, SNAPSHOT_TIMEOUT};
pub(crate) use snapshot_file::SnapshotError;
pub(crate) use suspicion::{Suspecting, TOLD_MAX, Told, WhyElected};
pub(crate) use unanswered::HeartbeatPause;

openraft::declare_raft_types!(
    /// The types consensus runs on. The standard leader id: one leader per term at most, which the lease relies on.
    pub(crate) TypeConfig:
        D = StoredCommand,
        R = Response,
        NodeId = u64,
        Node = Atm,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

/// What openraft spawns and waits by. Its random numbers come from a seed, so that a simulation can repeat them.
type Runtime = DeterministicRng<openraft_rt_tokio::TokioRuntime>;

/// Whatever makes openraft start tasks runs in this: theirs is the seed from which they draw random numbers, as for the time of
/// an election.
pub(crate) fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    Runtime::scope(seed, future)
}

/// The group's consensus, shared by everything in the process.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Follows what openraft says of itself.
pub(crate) type Metrics =
    openraft::type_config::alias::WatchReceiverOf<TypeConfig, openraft::RaftMetrics<TypeConfig>>;

/// Follows its role, its vote and the members. Unlike [`Metrics`], it ignores ordinary entries.
pub(crate) type RoleMetrics = openraft::type_config::alias::WatchReceiverOf<
    TypeConfig,
    openraft::metrics::RaftServerMetrics<TypeConfig>,
>;

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Image>;
pub(crate) type Membership = openraft::Membership<u64, Atm>;

/// A member of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Atm {
    /// Its name in AtmPool.
    pub(crate) name: String,
    /// `host:port` of its Peer service.
    pub(crate) address: String,
    /// Its data directory. Another one makes another member.
    pub(crate) incarnation: String,
}

impl Atm {
    /// The ATM of this seat, with this data directory.
    pub(crate) fn new(peer_addr: &PeerAddr, incarnation: String) -> Self {
        Self {
            name: peer_addr.name.clone(),
            address: peer_addr.address.clone(),
            incarnation,
        }
    }

    /// What it was let in as.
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

/// A command in its stored form: decoded when it is applied, not before.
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

/// Node ids as the model counts them.
pub(crate) fn voters(membership: &StoredMembership) -> model::lease::Voters {
    joint_voters(membership.membership())
}

fn joint_voters(membership: &Membership) -> model::lease::Voters {
    membership
        .get_joint_config()
        .iter()
        .map(|set| set.iter().copied().map(NodeId).collect())
        .collect()
}
