//! The ATM role: opens its resources, starts its tasks and shuts them down.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dataplane::{EngineConfig, IfaceConfig, LeaseCell};
use dataplane_core::{Interface, Limits};
use futures_util::FutureExt;
use model::command::{Command, Control};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use trust::Role;

use crate::app::failure::ExitReason;
use crate::app::startup::{Commands, run_atm};
use crate::app::storage;
use crate::app::view::AtmView;
use crate::cluster::Node;
use crate::cluster::peer::identity::{self, DataDir};
use crate::cluster::planned_stop;
use crate::cluster::raft::LogStore;
use crate::cluster::replica::StateMachine;
use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::Dataplane;
use crate::ha::driver::{SwitchoverError, SwitchoverRequest};
use crate::ha::moves;
use crate::host::Keyring;
use crate::host::{ApiThread, Host, Listener, witness};
use crate::real_server::role;
use crate::reconcile::notify::StopPhase;
use crate::reconcile::{bgp, migration};
use crate::settings::Settings;

/// The capacity of the queue of switchover requests.
const SWITCHOVERS_MAX: usize = 4;

/// The timeout for each step of a graceful shutdown. It is long enough for the lease to expire.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);

/// The longest wait for the packets of a switchover, none of which is held for more than 500 ms.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);

/// All resources of an ATM, opened in advance so that errors occur before anything starts.
pub(crate) struct Prepared {
    pub(crate) shared: Resources,
    /// The listeners for the Peer port and the local Admin socket.
    pub(crate) listeners: [Box<dyn Listener>; 2],
    pub(crate) data: DataDir,
    pub(crate) events: dataplane::SyncEvents,
}

/// The opened resources that several tasks share.
pub(crate) struct Resources {
    pub(crate) settings: Settings,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) name: String,
    pub(crate) file: ClusterFile,
    /// The ATMs listed in this host's own configuration file, which may be newer than `file`.
    pub(crate) listed_atms: Vec<(String, IpAddr)>,
    pub(crate) keyring: Keyring,
    pub(crate) store: LogStore,
    /// The engine's lease.
    pub(crate) cell: Arc<LeaseCell>,
    pub(crate) view: AtmView,
    pub(crate) state_machine: StateMachine,
    pub(crate) dataplane: Arc<Dataplane>,
    pub(crate) api_thread: ApiThread,
}

impl Prepared {
    pub(crate) async fn open(
        settings: &Settings,
        name: &str,
        file: ClusterFile,
        host: Arc<dyn Host>,
    ) -> Result<Self, ExitReason> {
        let listed_atms = file.atms();
        let atms: Vec<IpAddr> = listed_atms.iter().map(|(_, address)| *address).collect();
        let servers = file.config.servers.iter();
        let servers: Vec<IpAddr> = servers
            .filter_map(|server| file.address(&server.host))
            .collect();
        let keyring = atm_keyring(settings, name, &file).await?;
        let address = peer_listen(settings, &file, name)?;
        let peers = host
            .listen(address, &settings.access, &keyring, [&atms, &servers])
            .await;
        let peers = peers.map_err(|error| ExitReason::Listen(address.to_string(), error))?;
        let socket = &settings.admin_socket;
        let admins = host.listen_unix(socket).await;
        let admins =
            admins.map_err(|error| ExitReason::Listen(socket.display().to_string(), error))?;
        let directory = &settings.data_dir;
        let last = last_in_force(directory);
        // A single ATM has no peer to restore damaged data from, so the operator must decide.
        let (data, store) = if last.as_ref().unwrap_or(&file).atms().len() > 1 {
            storage::open_or_replace(directory, name, &*host)?
        } else {
            storage::open(directory, name, &*host)?
        };
        // The local file applies only until the ATM has joined a cluster.
        let has_joined = data.member().is_some() || data.damage().is_some();
        let file = last.filter(|_| has_joined).unwrap_or(file);
        let is_witness = file.has_witness(name);
        let cell = Arc::new(LeaseCell::new());
        let address = own_address(&file, name, &host.addresses());
        let interfaces = settings.interfaces.iter();
        let config = EngineConfig {
            ifaces: interfaces
                .map(|interface| IfaceConfig {
                    interface: interface.clone(),
                    address,
                })
                .collect(),
            port: settings.port,
            offload: settings.offload,
            has_services: !(file.config.services.is_empty() && file.config.parts.is_empty()),
            limits: Limits::default(),
        };
        let (engine, events) = if is_witness {
            witness::start_engine(config, host.clock(), Arc::clone(&cell))?
        } else {
            host.start_engine(config, Arc::clone(&cell))?
        };
        if !is_witness && let Err(reason) = check_ipv4(&file, engine.interfaces()) {
            engine.shutdown().await;
            return Err(reason);
        }
        let dataplane = Arc::new(Dataplane::new(
            engine,
            settings.interfaces.clone(),
            Arc::clone(&host),
            is_witness,
            settings.firewall,
        ));
        if !is_witness && migration::begin(&host, &data, &settings.interfaces, &file).await {
            dataplane.begin_migration();
        } else {
            // The first table replaces the earlier guard, and may lack a VIP that is still on `lo`.
            let served = role::journaled_vips(directory);
            dataplane.firewall().set_served_vips(&served).await;
        }
        // Load the routes first, because restoring a snapshot may compile a table at once.
        dataplane.load_routes(own_address6(&file, name)).await;
        let applied = Arc::<Dataplane>::clone(&dataplane);
        let state_machine =
            StateMachine::open(data.path(), store.last_id(), applied, Arc::clone(&host)).await?;
        let shared = Resources {
            settings: settings.clone(),
            api_thread: ApiThread::start(&*host).map_err(ExitReason::Runtime)?,
            host,
            name: name.to_owned(),
            file,
            listed_atms,
            keyring,
            store,
            view: AtmView::new(Arc::clone(&cell)),
            cell,
            state_machine,
            dataplane,
        };
        Ok(Self {
            shared,
            listeners: [peers, admins],
            data,
            events,
        })
    }
}

/// Returns the `peer_listen` address. Fails if it does not accept the IP version that peers use to
/// reach ATM `name`.
pub(super) fn peer_listen(
    settings: &Settings,
    file: &ClusterFile,
    name: &str,
) -> Result<SocketAddr, ExitReason> {
    let listen = settings.peer_listen;
    match file.atm_address(name) {
        Some(own) if own.is_ipv4() != listen.is_ipv4() && listen.ip() != Ipv6Addr::UNSPECIFIED => {
            Err(ExitReason::ListenVersion(listen, own))
        }
        Some(_) | None => Ok(listen),
    }
}

/// Fails if `file` needs IPv4 but none of `interfaces` has an IPv4 address.
pub(super) fn check_ipv4(file: &ClusterFile, interfaces: &[Interface]) -> Result<(), ExitReason> {
    let has_ipv4 = interfaces.iter().any(|iface| iface.address.is_some());
    let needed_by = file.first_ipv4().filter(|_| !has_ipv4);
    needed_by.map_or(Ok(()), |needed_by| Err(ExitReason::NoIpv4(needed_by)))
}

/// Loads this host's certificate and key for one role.
pub(super) fn keyring(settings: &Settings, role: Role, name: &str) -> Result<Keyring, ExitReason> {
    let (path, state_dir) = (settings.key.clone(), settings.key_state_dir());
    Ok(Keyring::open(path, &state_dir, role, name.to_owned())?)
}

/// Loads the certificates of ATM `name`. Fails if they would isolate it from the other ATMs in
/// `file`.
pub(super) async fn atm_keyring(
    settings: &Settings,
    name: &str,
    file: &ClusterFile,
) -> Result<Keyring, ExitReason> {
    let keyring = keyring(settings, Role::Peer, name)?;
    let others = file.atms().into_iter().filter(|(atm, _)| atm != name);
    let port = settings.peer_listen.port();
    let others: Vec<SocketAddr> = others.map(|(_, address)| (address, port).into()).collect();
    keyring.check_authority(&others).await?;
    Ok(keyring)
}

/// Reads the last applied configuration from the data directory.
pub(super) fn last_in_force(directory: &Path) -> Option<ClusterFile> {
    match Command::decode(&identity::last_version(directory)?) {
        Ok(Command::Control(Control::ApplyConfig {
            version, config, ..
        })) => Some(ClusterFile::in_force(&version, &config)),
        Ok(_) => None,
        Err(error) => {
            warn!(%error, "the last version in force cannot be read");
            None
        }
    }
}

/// Returns this ATM's IPv6 address from `AtmPool`, if it has one.
fn own_address6(file: &ClusterFile, name: &str) -> Option<Ipv6Addr> {
    match file.atm_address(name)? {
        IpAddr::V6(v6) => Some(v6),
        IpAddr::V4(_) => None,
    }
}

/// Returns this ATM's address from `AtmPool` if it is a local IPv4 address. With `None`, the engine
/// uses the interface's own address.
pub(super) fn own_address(file: &ClusterFile, name: &str, local: &[IpAddr]) -> Option<Ipv4Addr> {
    match file.atm_address(name)? {
        IpAddr::V4(v4) if local.contains(&IpAddr::V4(v4)) => Some(v4),
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    }
}

/// A running ATM. It owns the top-level tasks.
pub(crate) struct AtmRole {
    tasks: JoinSet<Result<(), ExitReason>>,
    stop: CancellationToken,
    switchovers: mpsc::Sender<SwitchoverRequest>,
    /// Triggers a reload of the configuration file. Requests made while one is already queued can
    /// be dropped.
    pub(super) reloads: mpsc::Sender<()>,
    stop_phase: watch::Sender<StopPhase>,
    api_thread: ApiThread,
    dataplane: Arc<Dataplane>,
    pub(super) view: AtmView,
}

impl AtmRole {
    pub(crate) fn start(prepared: Prepared) -> Self {
        let stop = CancellationToken::new();
        let (switchovers, requests) = mpsc::channel(SWITCHOVERS_MAX);
        let (reloads, calls) = mpsc::channel(1);
        let stop_phase = watch::Sender::default();
        let commands = Commands {
            stop_phase: stop_phase.clone(),
            switchovers: (switchovers.clone(), requests),
            reloads: calls,
        };
        let dataplane = Arc::clone(&prepared.shared.dataplane);
        let view = prepared.shared.view.clone();
        let api_thread = prepared.shared.api_thread.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(run_atm(prepared, commands, stop.clone()));
        tasks.spawn(Arc::clone(&dataplane).follow(stop.clone()).map(Ok));
        tasks.spawn(Arc::clone(&dataplane).watch_firewall(stop.clone()).map(Ok));
        let watched = dataplane.engine().clone();
        let ending = stop.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = ending.cancelled() => Ok(()),
                ended = watched.closed() => Err(ExitReason::EngineEnded(format!("{ended:?}"))),
            }
        });
        Self {
            tasks,
            stop,
            switchovers,
            reloads,
            stop_phase,
            api_thread,
            dataplane,
            view,
        }
    }

    /// Waits until a task fails, and returns the reason.
    pub(crate) async fn failure(&mut self) -> ExitReason {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(failure))) => return failure,
                Some(Err(panic)) => return ExitReason::ConsensusEnded(panic.to_string()),
                None => return ExitReason::ConsensusEnded("every task has ended".into()),
            }
        }
    }

    /// Shuts down the ATM. Switches over if it is active, gives up its vote if necessary,
    /// drains its BGP routes, and then stops all tasks and the engine. Returns the dataplane so
    /// that the caller can remove the firewall once the server agent has stopped.
    pub(crate) async fn shutdown(mut self) -> Arc<Dataplane> {
        let node = self.view.node();
        if let Some(node) = &node {
            planned_stop::announce(node).await;
        }
        self.stop_phase.send_replace(StopPhase::SwitchingOver);
        // Skip the switchover if Raft has not started, because no task would respond.
        if let Some(node) = node {
            let may_have_successor = switch_over(&self.switchovers).await;
            moves::leave(&node).await;
            if may_have_successor {
                tokio::select! {
                    biased;
                    () = planned_stop::await_release(&node) => {}
                    () = keep_switching_over(&node, &self.switchovers) => {}
                }
            }
            bgp::drain(&node).await;
            moves::record_notes(&node).await;
            let _late = tokio::time::timeout(RELAY_TIMEOUT, relay_held(&self.dataplane)).await;
        }
        // Keep the Peer port open, so that the successor can ask whether the demotion has ended.
        // The notifier enforces its own timeouts.
        self.stop_phase.send_replace(StopPhase::Notifying);
        self.stop_phase.closed().await;
        self.stop.cancel();
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, async {
            while self.tasks.join_next().await.is_some() {}
        })
        .await;
        self.dataplane.engine().shutdown().await;
        self.api_thread.stop().await;
        self.dataplane
    }
}

/// Waits until the packets that arrived during the switchover have been relayed. That needs the
/// successor's epoch in this ATM's state, which may come later than the release.
async fn relay_held(dataplane: &Dataplane) {
    let count = || dataplane.engine().read(|it, _| it.awaiting_switchover());
    while count().await.is_ok_and(|count| count > 0) {
        tokio::time::sleep(planned_stop::ASK_INTERVAL).await;
    }
}

/// Switches over if this ATM is active. Returns false if no other ATM could take over.
async fn switch_over(switchovers: &mpsc::Sender<SwitchoverRequest>) -> bool {
    let (respond_to, wait) = oneshot::channel();
    let request = SwitchoverRequest {
        to: None,
        why: "its atmd is shutting down".to_owned(),
        respond_to,
    };
    if switchovers.try_send(request).is_ok() {
        match tokio::time::timeout(SHUTDOWN_TIMEOUT, wait).await {
            Ok(Ok(Ok(done))) => info!(to = done.to, epoch = done.epoch.0, "switchover complete"),
            Ok(Ok(Err(SwitchoverError::NotActive))) | Ok(Err(_)) => {}
            Ok(Ok(Err(error))) => {
                warn!(%error, "switchover failed");
                return error != SwitchoverError::NoSuccessor;
            }
            Err(_) => warn!("switchover timed out"),
        }
    }
    true
}

/// Switches over whenever this ATM is active, until it finds no successor. A stopping ATM can win
/// an election, or be chosen by another one that stops at the same time.
async fn keep_switching_over(node: &Node, switchovers: &mpsc::Sender<SwitchoverRequest>) {
    while !node.has_leader_lease() || switch_over(switchovers).await {
        tokio::time::sleep(planned_stop::ASK_INTERVAL).await;
    }
}
