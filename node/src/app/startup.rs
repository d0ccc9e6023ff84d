//! Starts an ATM: finds its cluster, starts Raft, and spawns and stops the subsystems.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::TieBreaker;
use failover::members::PeerAddr;
use failover::serving::Serving;
use model::ids::{Epoch, NodeId};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use proto::admin::v1::admin_service_server::AdminServiceServer;
use proto::join::v1::join_service_server::JoinServiceServer;
use proto::peer::v1::peer_service_server::PeerServiceServer;
use proto::server::v1::plan_service_server::PlanServiceServer;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Router;
use tonic_health::ServingStatus;
use tracing::{error, info, warn};

use crate::api::http::Web;
use crate::api::renumbering::Renumbering;
use crate::api::{self, AdminService, Api, JoinService, Reloader};
use crate::app::atm_role::{Prepared, Resources};
use crate::app::failure::ExitReason;
use crate::app::housekeeping::run_housekeeping;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::monitor::Kind;
use crate::cluster::peer::bootstrap::{self, BootstrapError, Founders, new_group_id};
use crate::cluster::peer::clones::{Addresses, Placement};
use crate::cluster::peer::identity::{self, DataDir, Member};
use crate::cluster::peer::local_node::{LocalNode, Start};
use crate::cluster::peer::peers::Peers;
use crate::cluster::peer::service::{Consensus, PeerService};
use crate::cluster::raft::{
    HeartbeatPause, LeaderMonitor, PeerNetwork, Raft, SUSPICIONS_MAX, seeded,
};
use crate::cluster::rpc::access::{Access, Budgets, Checked, Sessions};
use crate::cluster::rpc::channels::{self, Channels, MESSAGE_MAX, NODE_MESSAGE_MAX};
use crate::cluster::rpc::renewal::keep_renewed;
use crate::cluster::{Node, members, node_lease, peer_table};
use crate::cluster_file::peer_addrs_of;
use crate::forwarding::{notes, replicator};
use crate::ha::driver::{Driver, SwitchoverRequest};
use crate::health::evidence::{self, Evidence};
use crate::health::tracked::Tracker;
use crate::health::{self, HealthView, REPORTS_MAX, self_check};
use crate::host::workers::block_in_place;
use crate::host::{Listener, NO_KEYS, Programs};
use crate::real_server::plans::{PlanService, Servers};
use crate::reconcile::notify::{StopPhase, notify};
use crate::reconcile::{bgp, claim, floating, foreign_clusters, migration};
use crate::timing::{Timing, unix_ms};

/// Before bootstrapping a cluster, wait this long for another host to answer for a VIP.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The channels through which the daemon sends commands to a running ATM.
pub(super) struct Commands {
    pub(super) switchovers: Switchovers,
    pub(super) reloads: mpsc::Receiver<()>,
    pub(super) stop_phase: watch::Sender<StopPhase>,
}

type Switchovers = (
    mpsc::Sender<SwitchoverRequest>,
    mpsc::Receiver<SwitchoverRequest>,
);

/// Finds the cluster, starts Raft and all subsystems, and runs until `stop` or a fatal error.
pub(super) async fn run_atm(
    prepared: Prepared,
    commands: Commands,
    stop: CancellationToken,
) -> Result<(), ExitReason> {
    let Prepared {
        shared,
        listeners,
        mut data,
        events,
    } = prepared;
    let mut atm = Startup::new(shared, &data);
    // A killed process may have left its routes and rules.
    let _retried_later = atm.shared.dataplane.floating().withdraw().await;
    atm.serve(listeners).await;
    atm.watch_file(commands.reloads);
    let placement = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        placement = atm.rule_out_clone(&mut data) => placement?,
    };
    let needed = if data.founds_alone() {
        1
    } else {
        atm.atms.len()
    };
    let (member, founders) = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        found = atm.find_group(&mut data) => found?,
    };
    // Once the cluster exists, each ATM compares its own file with the current version.
    atm.local.monitor.observe(Kind::FilesDiffer, []);
    // The membership must be on disk before the first vote, and the start count before the cluster
    // learns of this start.
    data.set_member(member.clone())?;
    data.note_start()?;
    atm.local.monitor.observe(Kind::DataDamaged, []);
    let rank = foreign_clusters::rank(&member.group(), placement == Placement::Unconfirmed);
    // Ignore errors, because another task reports a stopped engine.
    let _gone = atm.shared.dataplane.engine().set_rank(rank).await;
    let checks = atm.shared.host.start_check_thread();
    let checks = checks.map_err(ExitReason::Runtime)?;
    let (node, pause) = atm.start_raft(&member, &founders).await?;
    atm.shared.view.set_node(&node);
    let data = Arc::new(Mutex::new(data));
    let mut notifier = JoinSet::new();
    let stop_notifier = stop.child_token();
    let api = atm.spawn_subsystems(
        &node,
        pause,
        events,
        commands.switchovers,
        &data,
        checks.handle(),
    );
    let (config, notified) = (atm.shared.file.config.clone(), Arc::clone(&api.notified));
    notifier.spawn(node.scaled(notify(
        Arc::clone(&node),
        notified,
        api::event,
        config,
        commands.stop_phase.subscribe(),
        stop_notifier.clone(),
    )));
    let (log, destination) = (&api.connection_log, &atm.shared.settings.connection_log);
    let log = Arc::clone(log).run(
        Arc::clone(&node),
        destination.clone(),
        stop_notifier.clone(),
    );
    notifier.spawn(node.scaled(log));
    atm.admin_service.start(api);

    let unknown = atm.unknown_atms();
    let outcome = tokio::select! {
        () = stop.cancelled() => {
            atm.tasks.abort_all();
            Ok(())
        }
        reason = consensus_end(&node.raft) => Err(ExitReason::ConsensusEnded(reason)),
        error = stay_member(&node, &member, founders, needed, &unknown) => {
            Err(block_in_place(|| give_up(&mut data.lock(), error)))
        }
    };
    if let Err(error) = node.raft.shutdown().await {
        warn!(%error, "Raft did not shut down cleanly");
    }
    atm.tasks.shutdown().await;
    let _retried_later = atm.shared.dataplane.floating().withdraw().await;
    node.serving.send_modify(|it| *it = it.expired().into());
    node.floating.send_replace(Default::default());
    // These tasks are not aborted, because they still have to report `STOP` and the last lines.
    stop_notifier.cancel();
    while notifier.join_next().await.is_some() {}
    checks.stop(&*node.host).await;
    outcome
}

/// The components of an ATM that are created before it joins a cluster.
struct Startup {
    shared: Resources,
    /// The ATMs listed in the startup configuration.
    atms: Vec<PeerAddr>,
    local: Arc<LocalNode>,
    peers: Peers,
    channels: Channels,
    sessions: Arc<Sessions>,
    peer_service: PeerService,
    admin_service: AdminService,
    plan_service: PlanService,
    /// All are aborted at shutdown, so none needs to watch for it.
    tasks: JoinSet<()>,
}

impl Startup {
    fn new(shared: Resources, data: &DataDir) -> Self {
        let atms = peer_addrs_of(shared.file.atms(), shared.settings.peer_listen.port());
        let channels = Channels::new(Arc::clone(&shared.host), shared.keyring.clone());
        let channels = channels.for_atm(&shared.name);
        channels.set_addresses(atms.iter().cloned());
        let peers = Peers::new(channels.clone());
        peers.set(atms.iter().filter(|atm| atm.name != shared.name).cloned());
        let start = Start {
            number: data.next_start(),
            mark: format!("{:016x}", shared.host.random()),
        };
        let local = Arc::new(LocalNode::new(
            shared.name.clone(),
            shared.dataplane.ifaces(),
            shared.file.digest(),
            data.incarnation().to_owned(),
            start,
        ));
        local.monitor.set(Kind::DataDamaged, data.damage());
        // Assume the worst until the host has been examined.
        let unknown = proto::peer::v1::Standby {
            may_take_over: true,
            ..Default::default()
        };
        local.set_migration(shared.dataplane.is_migrating().then_some(unknown));
        let sessions = Arc::new(Sessions::new(shared.keyring.clone()));
        let host = Arc::clone(&shared.host);
        let renumbering = Renumbering {
            host: Arc::clone(&host),
            local: Arc::clone(&local),
            file: shared.file.clone(),
        };
        let reloader = Reloader::new(shared.settings.clone(), host, Arc::clone(&local));
        Self {
            peer_service: PeerService::new(Arc::clone(&local)),
            admin_service: AdminService::new(Arc::clone(&sessions), reloader, renumbering),
            plan_service: PlanService::default(),
            tasks: JoinSet::new(),
            shared,
            atms,
            local,
            peers,
            channels,
            sessions,
        }
    }

    /// Starts the gRPC and HTTP servers. They refuse most requests until Raft runs.
    async fn serve(&mut self, listeners: [Box<dyn Listener>; 2]) {
        let (shared, monitor) = (&self.shared, &self.local.monitor);
        let access = Arc::new(Access {
            name: shared.name.clone(),
            trusted: shared.settings.trust.clone(),
            file: shared.file.clone(),
            state_machine: shared.state_machine.clone(),
            keyring: shared.keyring.clone(),
            monitor: Arc::clone(monitor),
            local: Arc::clone(&self.local),
            budgets: Budgets::default(),
            thread: shared.api_thread.clone(),
        });
        let trusted = Vec::from_iter(access.trusted.iter().map(ToString::to_string));
        let trusted = (!trusted.is_empty()).then(|| trusted.join(", "));
        monitor.set(Kind::TrustedHosts, trusted);
        let is_open = !shared.keyring.requires_tls() && !shared.host.reserves_low_ports();
        monitor.set_if(Kind::LowPortsOpen, is_open);
        let (health, health_service) = tonic_health::server::health_reporter();
        health
            .set_service_status("", ServingStatus::NotServing)
            .await;
        let web = Web {
            host: Arc::clone(&shared.host),
            settings: shared.settings.clone(),
            access: Arc::clone(&access),
            admin: self.admin_service.clone(),
            sessions: Arc::clone(&self.sessions),
            health,
            scraping: Default::default(),
            probing: Default::default(),
            sums: Default::default(),
        };
        self.tasks.spawn(Arc::new(web).run());
        let keys = Arc::clone(&access);
        let (peers, channels) = (self.peers.clone(), self.channels.clone());
        let host = Arc::clone(&self.shared.host);
        self.tasks.spawn(async move {
            let others = || {
                let others = peers.now();
                let addresses = others.iter().flat_map(|other| other.address.parse());
                addresses.collect()
            };
            let warn = |why: Vec<String>| {
                let (advice, warnings): (Vec<_>, _) = why.into_iter().partition(|it| it == NO_KEYS);
                let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
                keys.monitor.set(Kind::NoKeys, advice.first());
                keys.monitor.set(Kind::Keys, warning);
            };
            tokio::select! {
                () = keys.keyring.keep(&*host, others, warn) => {}
                () = keep_renewed(&channels, others) => {}
            }
        });
        for listener in listeners {
            let router = self.router(&access);
            let router = router.add_service(Checked::new(health_service.clone(), &access));
            self.tasks.spawn(async move {
                if let Err(error) = listener.serve(router).await {
                    error!(%error, "gRPC server stopped");
                }
            });
        }
    }

    /// Builds the gRPC router. Every listener offers the same services under the same access rules.
    fn router(&self, access: &Arc<Access>) -> Router {
        let admin = &self.admin_service;
        let peer = PeerServiceServer::new(self.peer_service.clone())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        let plans = PlanServiceServer::new(self.plan_service.clone())
            .max_decoding_message_size(NODE_MESSAGE_MAX)
            .max_encoding_message_size(NODE_MESSAGE_MAX);
        let join = JoinServiceServer::new(JoinService::new(admin.clone(), Arc::clone(access)));
        let (reflection, older_reflection) = api::reflection();
        channels::server()
            .add_service(Checked::new(peer, access))
            .add_service(Checked::new(plans, access))
            .add_service(Checked::new(join, access))
            .add_service(Checked::new(AdminServiceServer::new(admin.clone()), access))
            .add_service(Checked::new(reflection, access))
            .add_service(Checked::new(older_reflection, access))
    }

    /// Watches clusterserver.conf on the API thread, because parsing a large file is slow.
    fn watch_file(&mut self, hangups: mpsc::Receiver<()>) {
        let (admin, thread) = (self.admin_service.clone(), self.shared.api_thread.clone());
        let watch = async move { admin.reloader.run(&admin, hangups).await };
        self.tasks
            .spawn(async move { thread.run(watch).await.unwrap_or(()) });
    }

    /// Makes sure that this host is not a clone of a member, and stores its address.
    async fn rule_out_clone(&self, data: &mut DataDir) -> Result<Placement, ExitReason> {
        let shared = &self.shared;
        let addresses = Addresses {
            configured: shared.file.atm_address(&shared.name),
            last: data.address(),
            port: shared.settings.peer_listen.port(),
        };
        let checked =
            self.local
                .rule_out_clone(data.member(), addresses, &self.peers, &*shared.host);
        let placement = checked.await?;
        if let Placement::Confirmed(address) = placement {
            data.set_address(address)?;
        }
        Ok(placement)
    }

    /// Returns the other ATMs that are in the local file but not in the last applied version.
    fn unknown_atms(&self) -> Vec<PeerAddr> {
        let port = self.shared.settings.peer_listen.port();
        let mut listed = peer_addrs_of(self.shared.listed_atms.clone(), port);
        listed.retain(|atm| atm.name != self.shared.name && !self.atms.contains(atm));
        listed
    }

    /// Rejoins the cluster recorded in the data directory, or else joins or bootstraps a cluster.
    async fn find_group(&self, data: &mut DataDir) -> Result<(Member, Founders), ExitReason> {
        let (local, peers, shared) = (&self.local, &self.peers, &self.shared);
        let found = if let Some(member) = data.member().cloned() {
            let checked = local.check_return(&member, peers, &shared.store).await;
            checked.map(|()| (member, Founders::new()))
        } else {
            if !shared.settings.bootstrap && !data.founds_alone() {
                data.note_group()?;
            }
            // If the owner of the VIPs is another cluster, this ATM may be meant to join it.
            let is_expected = data.founds_alone() || shared.host.runs_keepalived().await;
            // A witness has no interface to probe from.
            let ignores_owners = shared.file.has_witness(&shared.name)
                || (is_expected && shared.dataplane.is_migrating());
            // No address has to be free if the new cluster stays in migration mode until they are.
            let mut vips = migration::vips(&shared.file);
            vips.retain(|_| !ignores_owners);
            let owner = || self.find_obstacle(&vips);
            let group_id = || new_group_id(unix_ms(&*shared.host.clock()), shared.host.random());
            let found = local.find_group(&self.atms, peers, data, owner, group_id);
            found.await
        };
        found.map_err(|error| give_up(data, error))
    }

    /// Returns a message for the operator if the file cannot be the first version, or if another
    /// host answers for one of `vips`.
    async fn find_obstacle(&self, vips: &[IpAddr]) -> Option<String> {
        let checked = conf::check("", &self.shared.file.source);
        if checked.for_new_version().config.is_none() {
            let why = "the file has a service that cannot work: see `atmctl config check`";
            return Some(why.to_owned());
        }
        let (host, interfaces) = (&self.shared.host, &self.shared.settings.interfaces);
        let served = migration::find_owner(host, interfaces, vips, PROBE_TIMEOUT);
        let (vip, mac) = served.await.unwrap_or_else(|error| {
            warn!(%error, "cannot check whether another host answers for the VIPs");
            None
        })?;
        Some(format!(
            "the host at {mac} answers for {vip}: if it is an ATM, apply this file there, and this \
             one joins; if it is not, take {vip} away from it, or start beside it with `atmctl init`"
        ))
    }

    async fn start_raft(
        &self,
        member: &Member,
        founders: &Founders,
    ) -> Result<(Arc<Node>, HeartbeatPause), ExitReason> {
        let Resources {
            host,
            file,
            store,
            state_machine,
            ..
        } = &self.shared;
        let (id, group) = (NodeId(member.node), member.group());
        let timing = Timing::from_pool(&file.config.atm_pool);
        let (start, cell) = (self.local.start.mark.clone(), Arc::clone(&self.shared.cell));
        let lease = LeaseKeeper::new(id, start, timing, cell, host.clock());
        state_machine.read(|state| self.shared.dataplane.attach_leases(&lease, state));
        let directory = &self.shared.settings.data_dir;
        if let Err(error) = identity::reserve_standalone_epoch(directory) {
            warn!(%error, "cannot reserve disk space for a takeover");
        }
        let standalone_epoch = identity::standalone_epoch(directory);
        let standalone_epoch = standalone_epoch.unwrap_or_else(|error| {
            warn!(%error, "cannot read the last epoch that this ATM began alone");
            Epoch(0)
        });
        lease.update(|leases, _| {
            let rules = &mut leases.leader;
            rules.epoch_saved(standalone_epoch);
            // A sole voter must not serve until it knows whether its learner could be serving.
            rules.set_needs_second(file.config.atm_pool.tie_breaker != TieBreaker::None);
        });
        store.set_lease(lease.clone());
        let channels = self.channels.clone();
        let network = PeerNetwork::new(
            id,
            group.clone(),
            lease.clone(),
            store.clone(),
            channels.clone(),
        );
        let pause = network.pause();
        let ended = |error: &dyn fmt::Display| ExitReason::ConsensusEnded(error.to_string());
        let config = timing.raft_config(host.log_limits()).validate();
        let config = Arc::new(config.map_err(|error| ended(&error))?);
        let raft = Raft::new(id.0, config, network, store.clone(), state_machine.clone());
        let raft = seeded(host.random(), raft).await;
        let raft = raft.map_err(|error| ExitReason::ConsensusEnded(error.to_string()))?;
        let mut serving = Serving::default();
        serving.is_migrating = self.shared.dataplane.is_migrating();
        let node = Node {
            id,
            group,
            local: Arc::clone(&self.local),
            peers: self.peers.clone(),
            peer_port: self.shared.settings.peer_listen.port(),
            channels,
            raft,
            notebook: Default::default(),
            store: store.clone(),
            state_machine: state_machine.clone(),
            lease,
            engine: self.shared.dataplane.engine().clone(),
            host: Arc::clone(host),
            data_dir: directory.clone(),
            floating: Default::default(),
            serving: watch::Sender::new(Arc::new(serving)),
            bgp_stopping: Default::default(),
            doubted_addresses: Default::default(),
            unrouted_addresses: Default::default(),
            routes_sent: Default::default(),
            why_elected: Mutex::default(),
            timing,
            is_portless: file.has_witness(&self.shared.name),
            clock: host.clock(),
            programs: Programs::on_host(Arc::clone(host), &self.shared.settings),
        };
        let local = &self.local;
        local.attach_raft(&node, member.clone(), founders.clone());
        info!(node = id.0, name = self.shared.name, "Raft started");
        Ok((Arc::new(node), pause))
    }

    /// Starts every task that needs Raft, and returns the state for the Admin service.
    fn spawn_subsystems(
        &mut self,
        this: &Arc<Node>,
        pause: HeartbeatPause,
        events: dataplane::SyncEvents,
        (switchovers, requests): Switchovers,
        data: &Arc<Mutex<DataDir>>,
        check_thread: Handle,
    ) -> Arc<Api> {
        let (shared, tasks) = (&self.shared, &mut self.tasks);
        let node = || Arc::clone(this);
        let dataplane = || Arc::clone(&shared.dataplane);
        let (suspicions, received) = mpsc::channel(SUSPICIONS_MAX);
        let (reports, arrived) = mpsc::channel(REPORTS_MAX);
        let (health, evidence) = (HealthView::default(), Evidence::default());

        // Start the tracker first, so that no election prefers this ATM before its tracked checks
        // have run.
        let tracker = Tracker::start(node(), &shared.file.config);
        evidence::sample_at_start(this, &shared.file);
        tasks.spawn(this.scaled(tracker.run()));
        self.peer_service.start(Consensus {
            me: this.id.0,
            node: Arc::downgrade(this),
            group: this.group.clone(),
            raft: this.raft.clone(),
            lease: this.lease.clone(),
            store: this.store.clone(),
            state_machine: this.state_machine.clone(),
            suspicions,
            reports,
        });
        let servers = Arc::new(Servers::new(
            this.state_machine.clone(),
            this.group.clone(),
            &shared.dataplane,
            Arc::clone(&this.local.monitor),
            Arc::clone(&this.clock),
        ));
        self.plan_service.start(Arc::clone(&servers));
        tasks.spawn(this.scaled(Arc::clone(&servers).run()));

        let api = Arc::new(Api::new(
            node(),
            dataplane(),
            health.clone(),
            evidence.clone(),
            Arc::clone(&servers),
            switchovers,
        ));
        api.spawn(tasks);

        tasks.spawn(
            LeaderMonitor {
                node: node(),
                received,
            }
            .run(),
        );
        tasks.spawn(pause.run(
            this.id,
            this.raft.metrics(),
            this.timing,
            this.store.clone(),
        ));
        tasks.spawn(this.scaled(health::run(
            node(),
            dataplane(),
            servers,
            health.clone(),
            evidence.clone(),
            arrived,
            check_thread,
        )));
        let driver = Driver {
            node: node(),
            dataplane: dataplane(),
            file: shared.file.clone(),
            health,
            takeover: Arc::clone(&api.takeover),
            unsaved_epoch: Default::default(),
        };
        tasks.spawn(driver.run(requests));
        let firewall = shared.dataplane.firewall().coverage();
        tasks.spawn(this.scaled(bgp::Speaker::new(node(), shared.settings.bgp, firewall).run()));
        tasks.spawn(this.scaled(floating::run(node(), dataplane())));
        tasks.spawn(members::run(node()));
        tasks.spawn(this.scaled(health::passive::run(node(), evidence.clone())));
        // A witness owns no address, and probes none.
        if !this.is_portless {
            let ready = shared.dataplane.firewall().coverage().wait_for_table();
            tasks.spawn(node_lease::run(node(), ready));
            tasks.spawn(this.scaled(claim::run(node())));
            tasks.spawn(this.scaled(evidence::run(node(), dataplane(), evidence)));
        }
        tasks.spawn(this.scaled(migration::run(node(), dataplane())));
        tasks.spawn(peer_table::run(node()));
        tasks.spawn(this.scaled(self_check::run(node(), dataplane())));
        let counters = Arc::clone(&api.replicator);
        tasks.spawn(notes::run(node(), events.notes, Arc::clone(&counters)));
        tasks.spawn(replicator::run(node(), events.records, counters));
        tasks.spawn(this.scaled(run_housekeeping(node(), Arc::clone(data))));
        api
    }
}

/// Bootstraps the cluster if there are `founders`. Returns only when this ATM can no longer be a
/// member. A majority of `atms` must join a new cluster. `unknown` lists the ATMs that only the
/// local file names.
async fn stay_member(
    node: &Node,
    member: &Member,
    founders: Founders,
    atms: usize,
    unknown: &[PeerAddr],
) -> BootstrapError {
    let is_founder = !founders.is_empty();
    tokio::select! {
        biased;
        Err(error) = bootstrap::found(node, atms, founders), if is_founder => error,
        error = node.local.monitor_membership(member, node, unknown) => error,
    }
}

/// Converts a bootstrap error to an exit reason. If the data directory can no longer be used, also
/// marks it so that the next start creates a new identity.
fn give_up(data: &mut DataDir, error: BootstrapError) -> ExitReason {
    let noted = match error {
        BootstrapError::Left => data.note_group().and_then(|()| data.give_up()),
        BootstrapError::NeverStarted => data.give_up(),
        BootstrapError::OldCopy { .. }
        | BootstrapError::Cloned { .. }
        | BootstrapError::AddressArrived
        | BootstrapError::OtherGroup { .. }
        | BootstrapError::Newer { .. }
        | BootstrapError::DataDir(_) => Ok(()),
    };
    noted.map_or_else(ExitReason::from, |()| error.into())
}

/// Waits until Raft has stopped permanently, for example after a failed write, and returns why.
async fn consensus_end(raft: &Raft) -> String {
    // Watch the server metrics, which rarely change. Their channel closes when the Raft task ends.
    let mut role = raft.server_metrics();
    while role.changed().await.is_ok() {}
    let ended = raft.metrics().borrow_watched().running_state.clone();
    ended.map_or_else(|fatal| fatal.to_string(), |()| "its task is gone".into())
}
