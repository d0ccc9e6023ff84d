//! The Admin service, which lets operators and programs manage the cluster through any ATM.

mod addresses;
mod admin_state;
mod assessment;
mod atms;
mod audit;
mod clients;
mod cluster_view;
mod commit;
mod config;
mod events;

mod confirmed_commit;
mod convert;
mod counters;
mod drill;
mod errors;
mod explain;
mod fan_out;
mod find_active;
mod followed_log;
pub(crate) mod http;
mod join;
mod keys;
mod limits;
mod lists;
mod members;
mod own_server;
mod parts;

mod history;
mod relay;
mod reload;
pub(crate) mod renumbering;
mod report;
mod rotation;
mod servers;
mod service;
mod shared_lists;
mod spares;
mod stale_file;
mod status;
mod status_events;
mod tokens;
mod top_clients;
mod trace;
mod traffic;
mod usage;

use std::sync::Arc;

use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tonic_reflection::server::{Builder, v1, v1alpha};

use crate::cluster::Node;
use crate::forwarding::connection_log::ConnectionLog;
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::replicator::ReplicatorCounters;
use crate::ha::driver::SwitchoverRequest;
use crate::ha::last_takeover::LastTakeover;
use crate::health::HealthView;
use crate::health::evidence::Evidence;
use crate::real_server::plans::Servers;
use crate::reconcile::notify::NotifyCounters;
use events::EventFollowers;
pub(crate) use events::event;
pub(crate) use join::JoinService;
pub(crate) use reload::Reloader;
pub(crate) use service::AdminService;
use usage::Forwarders;

/// The state behind the Admin service.
pub(crate) struct Api {
    node: Arc<Node>,
    dataplane: Arc<Dataplane>,
    health: HealthView,
    evidence: Evidence,
    servers: Arc<Servers>,
    /// The timestamps of the latest failover, which the driver writes.
    pub(crate) takeover: Arc<parking_lot::Mutex<LastTakeover>>,
    limits: limits::LimitUsage,
    forwarders: Arc<Forwarders>,
    waits: Arc<addresses::Waits>,
    event_followers: EventFollowers,
    switchovers: mpsc::Sender<SwitchoverRequest>,
    /// Serializes changes to servers' admin states, so that each is validated against the result of
    /// the previous one.
    admin_state_turn: Mutex<()>,
    /// Serializes changes of blocks, because each rewrites the bans that it has read.
    block_turn: Mutex<()>,
    /// Serializes the edits that add or remove a host, so that they do not conflict.
    admission_turn: Mutex<()>,
    /// Held from the checks of a drill until its end.
    drill_turn: Arc<Mutex<()>>,
    pub(crate) replicator: Arc<ReplicatorCounters>,
    pub(crate) notified: Arc<NotifyCounters>,
    pub(crate) connection_log: Arc<ConnectionLog>,
}

impl Api {
    pub(crate) fn new(
        node: Arc<Node>,
        dataplane: Arc<Dataplane>,
        health: HealthView,
        evidence: Evidence,
        servers: Arc<Servers>,
        switchovers: mpsc::Sender<SwitchoverRequest>,
    ) -> Self {
        Self {
            forwarders: Arc::new(Forwarders::new(Arc::clone(&node))),
            node,
            dataplane,
            health,
            evidence,
            servers,
            takeover: Arc::default(),
            limits: Default::default(),
            waits: Arc::default(),
            event_followers: EventFollowers::new(),
            switchovers,
            admin_state_turn: Mutex::default(),
            block_turn: Mutex::default(),
            admission_turn: Mutex::default(),
            drill_turn: Arc::default(),
            replicator: Arc::default(),
            notified: Arc::default(),
            connection_log: Arc::default(),
        }
    }

    /// Starts the tasks that monitor limits and address moves, record traffic and events,
    /// revert unconfirmed commits, sync revocations, and finish the steps of a CA rotation.
    pub(crate) fn spawn(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        let node = || Arc::clone(&self.node);
        tasks.spawn(
            self.node
                .scaled(limits::watch_limits(node(), self.limits.clone())),
        );
        tasks.spawn(
            self.node
                .scaled(traffic::record(node(), Arc::clone(&self.forwarders))),
        );
        tasks.spawn(self.node.scaled(Arc::clone(&self.waits).watch(node())));
        tasks.spawn(self.node.scaled(status_events::record_checks(node())));
        tasks.spawn(
            self.node
                .scaled(status_events::record_level(Arc::clone(self))),
        );
        tasks.spawn(confirmed_commit::revert_unconfirmed(node()));
        tasks.spawn(keys::keep_revocations(node()));
        tasks.spawn(rotation::finish_steps(node(), Arc::clone(&self.servers)));
    }
}

/// Builds the gRPC reflection services, so that clients need no `.proto` file. Python's client
/// knows only the older one.
pub(crate) fn reflection() -> (
    v1::ServerReflectionServer<impl v1::ServerReflection>,
    v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection>,
) {
    const WHY: &str = "the build script made these bytes of a contract that compiles";
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(proto::admin::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    (
        builder().build_v1().expect(WHY),
        builder().build_v1alpha().expect(WHY),
    )
}
