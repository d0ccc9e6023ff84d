//! An ATM takes part: it finds its group, starts consensus, and owns every task around it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use model::ids::NodeId;
use model::members::PeerAddr;
use openraft::async_runtime::WatchReceiver;
use proto::admin::v1::admin_service_server::AdminServiceServer;
use proto::peer::v1::peer_service_server::PeerServiceServer;
use proto::server::v1::plan_service_server::PlanServiceServer;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Router;
use tracing::{error, info, warn};

use crate::api::http::Web;
use crate::api::{self, AdminService, Cluster, EventFollowers};
use crate::app::atm_role::Prepared;
use crate::app::failure::Reason;
use crate::app::housekeeping::keep_house;
use crate::app::notify::notify;
use crate::app::recover::who_serves;
use crate::app::reload::Reload;
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::members::Members;
use crate::cluster::peer::bootstrap::{self, Beginning, BootstrapError, Founding};
use crate::cluster::peer::identity::DataDir;
use crate::cluster::peer::local_node::{LocalNode, Start};
use crate::cluster::peer::peers::Peers;
use crate::cluster::peer::service::{Consensus, PeerService};
use crate::cluster::raft::{
    LogStore, Network, Raft, StateMachine, Suspecting, TOLD_MAX, WhyElected, seeded,
};
use crate::cluster::rpc::access::{Access, Budgets, Checked, Sessions};
use crate::cluster::rpc::channels::{self, Channels, MESSAGE_MAX, NODE_MESSAGE_MAX};
use crate::cluster_file::ClusterFile;
use crate::cluster_file::peer_addrs_of;
use crate::forwarding::replicator::{Replicator, ReplicatorCounters};
use crate::health::self_check::SelfCheck;
use crate::health::{Health, HealthView, REPORTS_MAX};
use crate::host::{Host, Keyring};
use crate::real_server::plans::{PlanService, Servers};
use crate::timing::Timing;
use crate::vip::ownership::{FailoverDriver, Switchover};

/// Who serves the clients answers within this.
const PROBE: Duration = Duration::from_millis(200);

/// Between two looks at the revoked keys.
const REVOKED_EVERY: Duration = Duration::from_secs(1);

/// Finds the group and takes part in it until `stop`.
pub(crate) async fn take_part(
    mut prepared: Prepared,
    requests: mpsc::Receiver<Switchover>,
    switchovers: mpsc::Sender<Switchover>,
    reloads: mpsc::Receiver<()>,
    stop: CancellationToken,
) -> Result<(), Reason> {
    let port = prepared.settings.peer_listen.port();
    let atms = peer_addrs_of(prepared.file.atms(), port);
    let channels = Channels::of(Arc::clone(&prepared.host), prepared.keyring.clone());
    channels.know(atms.iter().cloned());
    let peers = Peers::new(channels.clone());
    let is_other = |peer_addr: &&PeerAddr| peer_addr.name != prepared.name;
    peers.are(atms.iter().filter(is_other).cloned());
    let incarnation = prepared.data.incarnation().to_owned();
    let start = Start {
        number: prepared.data.next_start(),
        mark: format!("{:016x}", prepared.host.random()),
    };
    let local_node = Arc::new(LocalNode::new(
        prepared.name.clone(),
        prepared.packets.ifaces(),
        prepared.file.digest(),
        incarnation,
        start,
    ));
    let peer_service = PeerService::new(Arc::<LocalNode>::clone(&local_node));
    let admin_service = AdminService::default();
    let plan_service = PlanService::default();
    let access = Arc::new(Access {
        name: prepared.name.clone(),
        trusted: prepared.settings.trust.clone(),
        file: prepared.file.clone(),
        machine: prepared.machine.clone(),
        keyring: prepared.keyring.clone(),
        readiness: Arc::clone(&local_node.readiness),
        peer_hint: Arc::clone(&local_node.peer_hint),
        budgets: Budgets::default(),
    });
    let trusted = prepared.settings.trust.iter().map(ToString::to_string);
    let trusted = trusted.collect::<Vec<_>>().join(", ");
    let open = format!(
        "{} lets {trusted} do everything without a key",
        prepared.name
    );
    let open = (!trusted.is_empty()).then_some(open);
    local_node
        .readiness
        .notice("trust", open.into_iter().collect());
    let (health, health_service) = tonic_health::server::health_reporter();
    health
        .set_service_status("", tonic_health::ServingStatus::NotServing)
        .await;
    let services = || {
        services(&access, &peer_service, &admin_service, &plan_service)
            .add_service(Checked::new(health_service.clone(), &access))
    };
    let mut tasks = JoinSet::new();
    let sessions = Arc::new(Sessions::new(prepared.keyring.clone()));
    let web = Web {
        host: Arc::clone(&prepared.host),
        settings: prepared.settings.clone(),
        access: Arc::clone(&access),
        admin: admin_service.clone(),
        sessions: Arc::clone(&sessions),
        health,
        scraping: Default::default(),
    };
    tasks.spawn(Arc::new(web).run());
    tasks.spawn({
        let (keyring, readiness) = (prepared.keyring, Arc::clone(&local_node.readiness));
        let (machine, stop) = (prepared.machine.clone(), stop.clone());
        async move {
            let tell = |why: Option<String>| readiness.notice("keys", why.into_iter().collect());
            tokio::select! {
                () = stop.cancelled() => {}
                () = keyring.keep(tell) => {}
                () = revoke(&keyring, &machine) => {}
            }
        }
    });
    for listener in [prepared.peers, prepared.admins] {
        let (services, stop) = (services(), stop.clone());
        tasks.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                served = listener.serve(services) => {
                    if let Err(error) = served {
                        error!(%error, "a gRPC server has ended");
                    }
                }
            }
        });
    }

    let host = Founder {
        host: Arc::clone(&prepared.host),
        interfaces: prepared.settings.interfaces.clone(),
        file: prepared.file.clone(),
    };
    let beginning = async {
        match prepared.data.member().cloned() {
            Some(member) => {
                let checked = local_node
                    .check_return(&member, &peers, &prepared.store)
                    .await;
                checked.map(|()| Beginning::Member(member))
            }
            None => {
                let data = &mut prepared.data;
                local_node.find_group(&atms, &peers, data, host).await
            }
        }
    };
    let beginning = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        beginning = beginning => beginning,
    };
    let (member, founders) = match beginning {
        Ok(Beginning::Member(member)) => (member, BTreeMap::new()),
        Ok(Beginning::Founder(member, founders)) => (member, founders),
        Err(error) => return Err(give_up(&mut prepared.data, error)),
    };
    // Before the first vote, and before the group hears of this start.
    prepared.data.set_member(member.clone())?;
    prepared.data.note_start()?;
    let me = NodeId(member.node);
    let clock = prepared.host.clock();
    let lease = LeaseKeeper::new(me, Arc::clone(&prepared.cell), Arc::clone(&clock));
    prepared.store.tell(lease.clone());
    let timing = Timing::of(&prepared.file.config.atm_pool);
    let log_room = prepared.host.log_room();
    let config = timing.raft_config(log_room);
    let network = Network::new(
        me,
        member.group(),
        lease.clone(),
        prepared.machine.clone(),
        channels.clone(),
        &prepared.host,
    );
    let pause = network.pause();
    let raft = start_raft(
        me,
        config,
        network,
        prepared.store.clone(),
        prepared.machine.clone(),
        prepared.host.random(),
    )
    .await?;
    prepared
        .view
        .takes_part(raft.clone(), prepared.machine.clone());
    local_node.takes_part(
        (member.clone(), founders.clone()),
        raft.clone(),
        prepared.machine.clone(),
        lease.clone(),
        {
            let (conflicts, name) = (prepared.conflicts.clone(), prepared.name.clone());
            Arc::new(move || conflicts.told_by(&name))
        },
    );
    let (suspicions, told) = mpsc::channel(TOLD_MAX);
    let (reports, arrived) = mpsc::channel(REPORTS_MAX);
    let view = HealthView::default();
    peer_service.start(Consensus {
        me: me.0,
        group: member.group(),
        raft: raft.clone(),
        lease: lease.clone(),
        store: prepared.store.clone(),
        machine: prepared.machine.clone(),
        suspicions,
        reports,
    });
    let reason = WhyElected::default();
    let suspecting = Suspecting {
        me,
        group: member.group(),
        raft: raft.clone(),
        lease: lease.clone(),
        timing,
        channels: channels.clone(),
        clock: Arc::clone(&clock),
        told,
        reason: reason.clone(),
    };
    info!(
        node = me.0,
        name = prepared.name,
        "taking part in consensus"
    );

    let (timeline, replicator) = (
        Arc::new(Mutex::default()),
        Arc::new(ReplicatorCounters::default()),
    );
    let servers = Arc::new(Servers::new(
        prepared.machine.clone(),
        member.group(),
        prepared.packets.sends_from(),
        Arc::clone(&local_node.readiness),
        Arc::clone(&clock),
    ));
    plan_service.start(Arc::clone(&servers));
    tasks.spawn(Arc::clone(&servers).run(stop.clone()));
    let self_check = SelfCheck {
        local_node: Arc::clone(&local_node),
        peers: peers.clone(),
        packets: Arc::clone(&prepared.packets),
        lease: lease.clone(),
        store: prepared.store.clone(),
        health: view.clone(),
        switchovers: switchovers.clone(),
    };
    let reload = Reload {
        path: prepared.settings.cluster_config.clone(),
        machine: prepared.machine.clone(),
        admin: admin_service.clone(),
        local_node: Arc::clone(&local_node),
        calls: reloads,
    };
    let cluster = Arc::new(Cluster {
        sessions,
        traffic: Default::default(),
        limits: Default::default(),
        notified: Default::default(),
        local_node: Arc::clone(&local_node),
        peers: peers.clone(),
        port,
        raft: raft.clone(),
        machine: prepared.machine.clone(),
        lease: lease.clone(),
        packets: Arc::clone(&prepared.packets),
        conflicts: prepared.conflicts,
        health: view.clone(),
        servers: Arc::clone(&servers),
        timeline: Arc::clone(&timeline),
        switchovers,
        event_followers: EventFollowers::new(),
        replicator: Arc::clone(&replicator),
        connections_max: prepared.file.config.atm_pool.num_connections as usize,
        timing,
        channels: channels.clone(),
        clock: Arc::clone(&clock),
    });
    admin_service.start(Arc::clone(&cluster));
    let data_dir = prepared.settings.data_dir.clone();
    tasks.spawn(Arc::clone(&cluster).watch_limits(Arc::clone(&prepared.host), data_dir));
    tasks.spawn(Arc::clone(&cluster).record_traffic());
    tasks.spawn(Arc::clone(&cluster).revert_unconfirmed());
    let (mut notifier, ending) = (JoinSet::new(), stop.child_token());
    notifier.spawn(notify(
        cluster,
        prepared.file.config.clone(),
        ending.clone(),
    ));
    let is_portless = prepared.file.has_witness(&prepared.name);
    let failover_driver = FailoverDriver {
        me,
        name: prepared.name,
        raft: raft.clone(),
        machine: prepared.machine.clone(),
        lease: lease.clone(),
        packets: prepared.packets,
        store: prepared.store.clone(),
        timing,
        file: prepared.file,
        local_node: Arc::clone(&local_node),
        peers: peers.clone(),
        reason: reason.clone(),
        requests,
        timeline,
        clock: Arc::clone(&clock),
    };
    let members = Members {
        local_node: Arc::clone(&local_node),
        me,
        port,
        peers: peers.clone(),
        channels,
        raft: raft.clone(),
        machine: prepared.machine.clone(),
        lease: lease.clone(),
        is_portless,
        silent_after: timing.election_max,
        clock: Arc::clone(&clock),
    };
    let (attending, store) = (lease.clone(), prepared.store.clone());
    let replicate = Replicator {
        events: prepared.events,
        raft: raft.clone(),
        machine: prepared.machine.clone(),
        lease,
        engine: prepared.engine,
        counters: replicator,
    };
    let health = Health {
        local_node: Arc::clone(&local_node),
        me,
        group: member.group(),
        peers: peers.clone(),
        machine: prepared.machine.clone(),
        raft: raft.clone(),
        lease: failover_driver.lease.clone(),
        packets: Arc::clone(&failover_driver.packets),
        arrived,
        reason,
        view,
        servers,
        clock,
    };
    tasks.spawn(suspecting.run(stop.clone()));
    tasks.spawn(pause.run(me, raft.metrics(), timing, stop.clone()));
    tasks.spawn(health.run(stop.clone()));
    tasks.spawn(failover_driver.run(stop.clone()));
    tasks.spawn(members.run(stop.clone()));
    tasks.spawn(self_check.run(stop.clone()));
    tasks.spawn(reload.run(stop.clone()));
    tasks.spawn(replicate.run(stop.clone()));
    let data = Arc::new(Mutex::new(prepared.data));
    tasks.spawn(keep_house(
        raft.clone(),
        prepared.store,
        prepared.machine,
        Arc::clone(&data),
        Arc::clone(&prepared.host),
        stop.clone(),
    ));
    let founding = async {
        if !founders.is_empty() {
            let group = (member.group(), founders);
            bootstrap::found(&local_node, &peers, &raft, atms.len(), group).await?;
        }
        Ok::<_, BootstrapError>(())
    };
    let attend = async {
        let attend = local_node.attend(&member, &peers, (&raft, &attending, &store));
        match tokio::join!(founding, attend) {
            (Err(error), _) | (Ok(()), error) => error,
        }
    };
    let outcome = tokio::select! {
        () = stop.cancelled() => Ok(()),
        reason = consensus_end(&raft) => Err(Reason::ConsensusEnded(reason)),
        error = attend => {
            let mut data = data.lock().unwrap_or_else(PoisonError::into_inner);
            Err(give_up(&mut data, error))
        }
    };
    // The tasks end with `stop`, or are aborted here when consensus has failed.
    if let Err(error) = raft.shutdown().await {
        warn!(%error, "consensus did not end in order");
    }
    tasks.shutdown().await;
    ending.cancel();
    notifier.join_next().await;
    outcome
}

/// Has the keys count no more that the group has revoked, for as long as this is awaited.
async fn revoke(keyring: &Keyring, machine: &StateMachine) {
    loop {
        machine.read(|state| keyring.revoke(state.revoked().keys()));
        tokio::time::sleep(REVOKED_EVERY).await;
    }
}

/// What every port of an ATM answers: who may call what does not depend on the port.
fn services(
    access: &Arc<Access>,
    peer: &PeerService,
    admin: &AdminService,
    plans: &PlanService,
) -> Router {
    let peer = PeerServiceServer::new(peer.clone())
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let plans = PlanServiceServer::new(plans.clone())
        .max_decoding_message_size(NODE_MESSAGE_MAX)
        .max_encoding_message_size(NODE_MESSAGE_MAX);
    channels::server()
        .add_service(Checked::new(peer, access))
        .add_service(Checked::new(plans, access))
        .add_service(Checked::new(AdminServiceServer::new(admin.clone()), access))
        .add_service(Checked::new(api::reflection(), access))
}

/// The host of an ATM that may found a group.
struct Founder {
    host: Arc<dyn Host>,
    interfaces: Vec<String>,
    file: ClusterFile,
}

impl Founding for Founder {
    async fn who_serves(&self) -> Option<String> {
        let served = who_serves(&self.host, &self.interfaces, &self.file, PROBE).await;
        let (vip, mac) = served.unwrap_or_else(|error| {
            warn!(%error, "whether anybody answers for the virtual addresses is not known");
            None
        })?;
        Some(format!(
            "the host at {mac} answers for {vip}: if it is an ATM, apply this file there, and this one is let in; if it is not, take \
             {vip} away from it"
        ))
    }

    fn random(&self) -> u64 {
        self.host.random()
    }
}

/// Why this ATM cannot take part. Where its data directory is of no use any more, the next start
/// has a new one.
fn give_up(data: &mut DataDir, error: BootstrapError) -> Reason {
    let noted = match error {
        BootstrapError::Left => data.note_group().and_then(|()| data.give_up()),
        BootstrapError::Unborn => data.give_up(),
        BootstrapError::OldCopy { .. }
        | BootstrapError::OtherGroup { .. }
        | BootstrapError::Newer { .. }
        | BootstrapError::DataDir(_) => Ok(()),
    };
    noted.map_or_else(Reason::from, |()| error.into())
}

async fn start_raft(
    me: NodeId,
    config: openraft::Config,
    network: Network,
    store: LogStore,
    machine: StateMachine,
    seed: u64,
) -> Result<Raft, Reason> {
    let ended = |error: &dyn fmt::Display| Reason::ConsensusEnded(error.to_string());
    let config = Arc::new(config.validate().map_err(|error| ended(&error))?);
    let raft = Raft::new(me.0, config, network, store, machine);
    seeded(seed, raft).await.map_err(|error| ended(&error))
}

/// Returns when consensus has failed for good, as after a write that failed.
async fn consensus_end(raft: &Raft) -> String {
    // These seldom change, and end with the task of consensus.
    let mut role = raft.server_metrics();
    while role.changed().await.is_ok() {}
    let ended = raft.metrics().borrow_watched().running_state.clone();
    ended.map_or_else(|fatal| fatal.to_string(), |()| "its task is gone".into())
}
