//! Everything the API looks at.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use dataplane::Clock;
use proto::admin::v1;
use tokio::sync::{mpsc, watch};

use super::orders::EventFollowers;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster::peer::peers::Peers;
use crate::cluster::raft::{Raft, StateMachine};
use crate::cluster::rpc::access::Sessions;
use crate::cluster::rpc::channels::Channels;
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::replicator::ReplicatorCounters;
use crate::health::HealthView;
use crate::real_server::plans::Servers;
use crate::timing::Timing;
use crate::vip::conflicts::Conflicts;
use crate::vip::ownership::{Switchover, Timeline};

/// Everything the API looks at. One per process.
pub(crate) struct Cluster {
    /// Who this ATM is.
    pub(crate) local_node: Arc<LocalNode>,
    /// The other ATMs.
    pub(crate) peers: Peers,
    /// Port of every Peer service.
    pub(crate) port: u16,
    /// Consensus.
    pub(crate) raft: Raft,
    /// The replicated state.
    pub(crate) machine: StateMachine,
    /// The lease.
    pub(crate) lease: LeaseKeeper,
    /// The packet path.
    pub(crate) packets: Arc<Dataplane>,
    /// Who else claims a VIP.
    pub(crate) conflicts: Conflicts,
    /// What is known of health beside the replicated state.
    pub(crate) health: HealthView,
    /// What servers report.
    pub(crate) servers: Arc<Servers>,
    /// The latest ownership's instants.
    pub(crate) timeline: Arc<Mutex<Timeline>>,
    /// Where switchovers are asked for.
    pub(crate) switchovers: mpsc::Sender<Switchover>,
    /// Places for those who follow the events.
    pub(crate) event_followers: EventFollowers,
    /// Of the replicator.
    pub(crate) replicator: Arc<ReplicatorCounters>,
    /// Connections this process has room for.
    pub(crate) connections_max: usize,
    /// The intervals this process runs with.
    pub(crate) timing: Timing,
    /// Reach the other ATMs.
    pub(crate) channels: Channels,
    /// Who may use the console.
    pub(crate) sessions: Arc<Sessions>,
    /// The traffic of the last hour.
    pub(crate) traffic: watch::Sender<v1::GetTrafficResponse>,
    /// How much is used of what can run out.
    pub(crate) limits: watch::Sender<Vec<v1::Limit>>,
    /// What became of the calls of `Notify` programs.
    pub(crate) notified: Notified,
    /// The clocks of this host.
    pub(crate) clock: Arc<dyn Clock>,
}

/// Calls of `Notify` programs since the start of the process.
#[derive(Default)]
pub(crate) struct Notified {
    pub(crate) ok: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

impl Cluster {
    /// Whether this ATM holds the lease.
    pub(crate) fn is_active(&self) -> bool {
        !self.lease.left().is_zero()
    }

    /// Whether the state has this very start of this ATM. Until then it may be any older state.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.local_node.is_registered()
    }

    /// Says why this ATM cannot serve clients, unless it is not meant to.
    pub(crate) fn fault(&self) -> Option<String> {
        let bar = self
            .machine
            .read(|state| state.ineligibility(&self.local_node.name));
        self.local_node
            .readiness
            .unfit()
            .filter(|_| bar.is_none() && self.has_caught_up())
    }
}
