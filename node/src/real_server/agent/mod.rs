//! The server agent: receives plans from the ATMs, applies them to this host, and reports back.
//!
//! `model::server` decides what a configuration requires of this host and which ATM's plan to use.
//!
//! Invariant: a single task owns the server role. An ATM that is down, lagging or in another
//! cluster never causes a change.

mod cache;
mod client;
mod load;
mod relay;
mod status;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::ids::ConfigNumber;
use model::server::{NodePlan, PlanSelector, ServerSpec, same_version, senders};
use proto::server::v1;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::cluster::rpc::channels::Channels;
use crate::cluster::rpc::renewal::keep_renewed;
use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::Dataplane;
use crate::host::Host;
use crate::host::Keyring;
use crate::host::client_watch::{self, ClientWatch};
use crate::host::workers::may_block;
use crate::real_server::role::{
    self, Decapsulation, Drift, Method, Plan, ServerRole, ServerRoleError,
};
use crate::settings::Settings;
use cache::{PlanCache, Senders};
use client::{AtmClient, AtmEvent, jittered};
use load::ConnectionCounter;
pub(crate) use status::AgentView;
use status::{AgentState, Verdicts};

/// Timeout for resolving an ATM's host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between two reports to the ATMs.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Delay before retrying a plan that could not be applied.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Capacity of the event queue: one event per ATM, for two configuration versions.
const EVENTS_MAX: usize = 2 * conf::ATMS_MAX;

/// Time allowed at shutdown for sending the final report.
const LEAVE_MAX: Duration = Duration::from_millis(500);

/// A handle to the running server agent. The server role outlives it.
pub(crate) struct ServerAgent {
    stop: CancellationToken,
    task: JoinHandle<()>,
    pub(crate) view: AgentView,
}

impl ServerAgent {
    /// Returns the last plan, with which this host can start without a configuration file.
    pub(crate) fn cached_plan(settings: &Settings, host: &dyn Host) -> Option<NodePlan> {
        cache(settings, host).load().map(|(plan, _)| plan)
    }

    /// Deletes the last plan, so that the next start does not apply it.
    pub(crate) async fn forget_plan(settings: &Settings, host: &dyn Host) {
        cache(settings, host).remove().await;
    }

    /// Applies the cached plan and connects to the ATMs. If no plan is cached, uses the entry for
    /// server `name` in `file`.
    ///
    /// Pass `atm_dataplane` if this host is also an ATM. Its host firewall must then cover the VIPs
    /// that this server serves.
    pub(crate) async fn start(
        settings: &Settings,
        file: Option<&ClusterFile>,
        name: Option<&str>,
        atm_dataplane: Option<Arc<Dataplane>>,
        host: Arc<dyn Host>,
        keyring: Keyring,
    ) -> Result<Self, ServerError> {
        let file_atms = file.map(ClusterFile::atms).unwrap_or_default();
        let part = file.zip(name);
        let part = part.and_then(|(file, name)| ServerSpec::from_config(&file.resolved(), name));
        let file_plan = part.map(|part| NodePlan {
            group: Vec::new(),
            version: ConfigNumber(0),
            generation: 0,
            part: Some(part),
            atms: file_atms.clone(),
        });
        let cache = cache(settings, &*host);
        let (last, senders) = cache.load().unzip();
        if let Some(last) = &last {
            info!(
                version = last.version.0,
                "starting with the cached server plan instead of the configuration file"
            );
        }
        let (reports, _) = watch::channel(v1::FollowRequest::default());
        let (events, incoming) = mpsc::channel(EVENTS_MAX);
        let (shown, view) = AgentView::channel(relay::Relay {
            host: Arc::clone(&host),
            keyring: keyring.clone(),
            port: settings.peer_listen.port(),
        });
        let mut agent = AgentTask {
            shown,
            verdicts: BTreeMap::new(),
            host,
            keyring,
            interface: settings.interfaces.first().cloned().unwrap_or_default(),
            state_dir: settings.data_dir.clone(),
            port: settings.peer_listen.port(),
            // A host's ATM name may differ from its server name.
            given: match (&settings.name, &atm_dataplane) {
                (Some(_), Some(_)) if name.is_some() => name.map(str::to_owned),
                (given, _) => given.clone(),
            },
            atm_dataplane,
            cache,
            selector: PlanSelector::new(last.or(file_plan).ok_or(ServerError::NoPart)?),
            file_atms,
            role: None,
            in_force: None,
            error: String::new(),
            counter: ConnectionCounter::default(),
            client_watch: ClientWatch::default(),
            reports,
            events,
            incoming,
            clients: JoinSet::new(),
            followed: BTreeMap::new(),
            senders: senders.unwrap_or_default(),
            foreign_atms: Vec::new(),
        };
        if let Err(error) = agent.change().await {
            // A cached plan may be outdated, so keep running: the ATMs may have a version that
            // works.
            if agent.selector.current().version.0 == 0 || !error.is_configuration_error() {
                return Err(error.into());
            }
            agent.record_failure(&error);
        }
        agent.publish();
        let stop = CancellationToken::new();
        // The kernel takes a quarter of a second to add 2,000 VIPs, and this host may be an ATM.
        let task = tokio::spawn(may_block(agent.run(stop.clone())));
        Ok(Self { stop, task, view })
    }

    /// Waits for the agent's task to exit unexpectedly. Do not call `stop` afterwards.
    pub(crate) async fn ended(&mut self) -> ServerError {
        match (&mut self.task).await {
            Ok(()) => ServerError::Ended("its task exited unexpectedly".to_owned()),
            Err(panicked) => ServerError::Ended(panicked.to_string()),
        }
    }

    /// Notifies the ATMs that this agent is stopping. The host keeps serving.
    pub(crate) async fn stop(self) -> Result<(), ServerError> {
        self.stop.cancel();
        let stopped = self.task.await;
        stopped.map_err(|panicked| ServerError::Ended(panicked.to_string()))
    }
}

fn cache(settings: &Settings, host: &dyn Host) -> PlanCache {
    let called = settings.name.clone().unwrap_or_else(|| host.name());
    PlanCache::new(&settings.data_dir, called)
}

/// An error that prevents the server agent from starting or continuing.
#[derive(Debug)]
pub(crate) enum ServerError {
    /// The configuration has no such server.
    NoPart,
    /// The host could not be configured or restored.
    Role(ServerRoleError),
    /// The agent's task exited unexpectedly.
    Ended(String),
}

impl From<ServerRoleError> for ServerError {
    fn from(error: ServerRoleError) -> Self {
        Self::Role(error)
    }
}

/// The state of the agent's task.
struct AgentTask {
    host: Arc<dyn Host>,
    keyring: Keyring,
    interface: String,
    state_dir: PathBuf,
    port: u16,
    given: Option<String>,
    atm_dataplane: Option<Arc<Dataplane>>,
    cache: PlanCache,
    selector: PlanSelector,
    /// The ATMs listed in the local configuration file. The agent also connects to these, in case
    /// every ATM in the cached plan has been replaced.
    file_atms: Vec<(String, IpAddr)>,
    role: Option<ServerRole>,
    /// The cluster ID and version of the last plan that was applied completely.
    in_force: Option<(Vec<u8>, ConfigNumber)>,
    /// The error from applying the current plan, or empty if it was applied.
    error: String,
    counter: ConnectionCounter,
    client_watch: ClientWatch,
    reports: watch::Sender<v1::FollowRequest>,
    events: mpsc::Sender<AtmEvent>,
    incoming: mpsc::Receiver<AtmEvent>,
    clients: JoinSet<()>,
    followed: BTreeMap<IpAddr, AbortHandle>,
    /// The source addresses that each ATM has reported for its packets.
    senders: Senders,
    foreign_atms: Vec<IpAddr>,
    /// The latest verdicts from each connected ATM that recognizes this server.
    verdicts: BTreeMap<IpAddr, Verdicts>,
    shown: watch::Sender<AgentState>,
}

impl AgentTask {
    async fn run(mut self, stop: CancellationToken) {
        self.report().await;
        self.connect_atms();
        let mut report_at = tokio::time::Instant::now() + jittered(REPORT_EVERY);
        let mut retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
        let keyring = self.keyring.clone();
        let atms = watch::Sender::new(Vec::new());
        let log = |notices: Vec<String>| notices.iter().for_each(|why| warn!("{why}"));
        let host = Arc::clone(&self.host);
        let mut keys = pin!(keyring.keep(&*host, || atms.borrow().clone(), log));
        let channels = Channels::new(Arc::clone(&self.host), keyring.clone());
        let mut renewal = pin!(keep_renewed(&channels, || atms.borrow().clone()));
        loop {
            self.publish();
            let followed = self.followed.keys();
            atms.send_replace(followed.map(|&atm| (atm, self.port).into()).collect());
            tokio::select! {
                () = &mut keys => {}
                () = &mut renewal => {}
                // A rotation of the CA waits for the report that the new certificates are saved.
                () = keyring.renewed() => {
                    let _reported = keyring.save().await;
                    self.report().await;
                }
                () = stop.cancelled() => break,
                Some(event) = self.incoming.recv() => if self.handle_events(event) {
                    self.apply_plan().await;
                    retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
                },
                drift = keep(self.role.as_ref()) => self.repair(drift).await,
                () = tokio::time::sleep_until(retry_at), if !self.error.is_empty() => {
                    self.apply_plan().await;
                    retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
                }
                () = tokio::time::sleep_until(report_at) => {
                    self.watch_clients().await;
                    self.report().await;
                    report_at = tokio::time::Instant::now() + jittered(REPORT_EVERY);
                }
                Some(_ended) = self.clients.join_next() => {}
            }
        }
        self.leave().await;
    }

    /// Returns the setup that the selected plan requires of this host.
    fn part(&self) -> Option<&ServerSpec> {
        self.selector.current().part.as_ref()
    }

    /// Returns the VIPs that the server role has.
    fn vips(&self) -> &[IpAddr] {
        self.role.as_ref().map_or(&[][..], ServerRole::vips)
    }

    /// Handles `first` and the events that wait behind it, so that no outdated plan is applied.
    fn handle_events(&mut self, first: AtmEvent) -> bool {
        let mut changed = self.handle_event(first);
        for _ in 0..self.incoming.len() {
            let event = self.incoming.try_recv();
            changed |= event.is_ok_and(|event| self.handle_event(event));
        }
        changed
    }

    /// Handles an event from an ATM connection. Returns whether the plan must be applied again.
    fn handle_event(&mut self, event: AtmEvent) -> bool {
        let changed = match event {
            // Ignore a plan that was still queued when its sender was removed from the
            // configuration.
            AtmEvent::Plan(from, ..) if !self.followed.contains_key(&from) => return false,
            AtmEvent::Plan(from, plan, sends_from, verdicts) => {
                if !plan.atms.is_empty() {
                    self.verdicts.insert(from, verdicts);
                }
                let is_new = self.is_new_sender(from, &sends_from);
                self.senders.insert(from, sends_from);
                self.selector.receive(from, *plan) || is_new
            }
            AtmEvent::Disconnected(from) => {
                self.verdicts.remove(&from);
                self.selector.disconnect(from)
            }
        };
        let foreign_atms = self.selector.foreign_atms();
        if foreign_atms != self.foreign_atms && !foreign_atms.is_empty() {
            warn!(atms = ?foreign_atms, "ATMs of two clusters send plans to this server; using the cluster with more ATMs");
        }
        self.foreign_atms = foreign_atms;
        changed
    }

    /// Returns whether `sends_from` has a tunnel source address that is not yet accepted.
    fn is_new_sender(&self, atm: IpAddr, sends_from: &[IpAddr]) -> bool {
        let Some(part) = self.part() else {
            return false;
        };
        let known = self.senders.get(&atm).map_or(&[][..], Vec::as_slice);
        let mut tunnel = sends_from
            .iter()
            .filter(|sender| same_version(**sender, part.address));
        tunnel.any(|sender| *sender != atm && !known.contains(sender))
    }

    /// Returns the tunnel sources that the plan does not list.
    fn other_senders(&self) -> Senders {
        let own = self.part().map(|part| part.address);
        let mut senders = self.senders.clone();
        senders.retain(|atm, sources| {
            sources.retain(|it| it != atm && own.is_some_and(|own| same_version(*it, own)));
            !sources.is_empty()
        });
        senders
    }

    /// Connects to the ATMs of the selected plan, then caches and applies that plan.
    async fn apply_plan(&mut self) {
        // The loop terminates because each repetition disconnects at least one ATM.
        while self.connect_atms() {}
        let selected = self.selector.current().clone();
        if selected.version.0 > 0 {
            self.cache
                .save(selected.clone(), self.other_senders())
                .await;
        }
        match self.change().await {
            Ok(()) => info!(
                version = selected.version.0,
                "configuration applied on this server"
            ),
            Err(error) => self.record_failure(&error),
        }
        self.report().await;
    }

    /// Starts the server role again, which sets up whatever is missing.
    async fn restart_role(&mut self) {
        release(self.role.take()).await;
        if let Err(error) = self.change().await {
            self.record_failure(&error);
        }
        self.report().await;
    }

    async fn repair(&mut self, drift: Drift) {
        let Some(role) = &mut self.role else { return };
        match drift {
            Drift::Sysctls => match role.repair_sysctls().await {
                Ok(()) => return,
                Err(error) => warn!(%error, "cannot set the sysctls: restarting the server role"),
            },
            Drift::NeedsRestart(gone) => {
                warn!(gone, "server setup was changed externally: beginning anew");
            }
        }
        self.restart_role().await;
    }

    /// Configures the host for the selected plan. VIPs that are in both the old and the new plan
    /// are left alone.
    async fn change(&mut self) -> Result<(), ServerRoleError> {
        let selected = self.selector.current().clone();
        match &selected.part {
            None => {
                if let Some(role) = self.role.take() {
                    warn!(
                        version = selected.version.0,
                        "this server is not in the configuration: removing its VIPs"
                    );
                    role.undo().await?;
                } else {
                    // A start or an undo that failed may have left a role.
                    role::clean_up(&self.state_dir).await?;
                }
            }
            Some(part) => {
                let plan = self.plan(part, &selected.atms).await;
                // The firewall must cover new VIPs before they are added, and old ones until they
                // are removed.
                let old = role::journaled_vips(&self.state_dir);
                self.update_firewall(&[&old, self.vips(), &plan.vips].concat())
                    .await;
                if self.atm_dataplane.is_some() && plan.method != Method::Tunnel {
                    warn!(
                        server = part.name, address = %plan.address,
                        "this host is an ATM, and AtmPool does not have the address of its server: while this ATM is \
                         active, nothing reaches the server (use tunnel)"
                    );
                }
                match &mut self.role {
                    // The role stays even if the update fails, so it can be retried or undone.
                    Some(role) if role.can_become(&plan) => role.update(plan).await?,
                    Some(_) | None => {
                        release(self.role.take()).await;
                        self.role = Some(role::start(plan).await?);
                    }
                }
            }
        }
        let vips = selected.part.as_ref().map_or(&[][..], |part| &part.vips);
        self.update_firewall(vips).await;
        self.error.clear();
        self.in_force = Some((selected.group, selected.version));
        Ok(())
    }

    /// If this host is also an ATM, adds `vips` to the addresses that its host firewall covers.
    async fn update_firewall(&self, vips: &[IpAddr]) {
        if let Some(atm_dataplane) = &self.atm_dataplane {
            atm_dataplane.firewall().set_served_vips(vips).await;
        }
    }

    async fn plan(&self, part: &ServerSpec, atms: &[(String, IpAddr)]) -> Plan {
        // The configuration does not say that a server is an ATM at another of its addresses.
        let method = match part.method {
            Method::Direct if self.atm_dataplane.is_some() => Method::Tunnel,
            Method::Tunnel | Method::Direct | Method::Nat => part.method,
        };
        let atms = match method {
            Method::Tunnel => accepted_sources(atms, &self.senders, part.address).await,
            Method::Direct | Method::Nat => Vec::new(),
        };
        Plan {
            interface: self.interface.clone(),
            address: part.address,
            vips: part.vips.clone(),
            dnat_vips: part.dnat_vips.clone(),
            ports: part.ports.clone(),
            method,
            atms,
            nat_gateway: part.nat_gateway,
            state_dir: self.state_dir.clone(),
        }
    }

    fn record_failure(&mut self, why: &ServerRoleError) {
        error!(
            version = self.selector.current().version.0, error = %why, retry_s = RETRY_AFTER.as_secs(),
            "cannot apply the configuration on this server"
        );
        self.error = why.to_string();
    }

    /// Connects to the ATMs of the selected plan and of the local file, and disconnects from all
    /// others. Returns whether a disconnect changed the selected plan.
    fn connect_atms(&mut self) -> bool {
        let selected = self.selector.current().atms.iter();
        let atms: Vec<IpAddr> = selected
            .chain(&self.file_atms)
            .map(|(_, address)| *address)
            .collect();
        let mut changed = false;
        for (atm, client) in self.followed.extract_if(.., |atm, _| !atms.contains(atm)) {
            client.abort();
            self.senders.remove(&atm);
            self.verdicts.remove(&atm);
            changed |= self.selector.disconnect(atm);
        }
        for atm in atms {
            if self.followed.contains_key(&atm) {
                continue;
            }
            let client = AtmClient {
                host: Arc::clone(&self.host),
                keyring: self.keyring.clone(),
                atm,
                own: self.part().map(|part| part.address),
                port: self.port,
                given: self.given.clone(),
                reports: self.reports.subscribe(),
                events: self.events.clone(),
            };
            self.followed.insert(atm, self.clients.spawn(client.run()));
        }
        changed
    }

    /// Publishes the state that `atmctl status` and systemd show on this host.
    fn publish(&self) {
        let own_cluster = self.verdicts.iter();
        let own_cluster = own_cluster.filter(|(atm, _)| !self.foreign_atms.contains(atm));
        self.shown.send_replace(AgentState {
            plan: Some(self.selector.current().clone()),
            vips: self.vips().to_vec(),
            report: self.reports.borrow().clone(),
            verdicts: own_cluster.map(|(atm, it)| (*atm, it.clone())).collect(),
        });
    }

    /// Samples the clients' connections. Those from the ATMs are health checks and probes.
    async fn watch_clients(&mut self) {
        let Some(part) = self.part() else {
            return self.client_watch = ClientWatch::default();
        };
        let own = (part.method == Method::Nat).then_some(part.address);
        let addresses = part.vips.iter().copied().chain(own).collect();
        let atms = self.followed.keys().chain(self.senders.values().flatten());
        let atms = Vec::from_iter(atms.map(|it| conf::Prefix::new(*it, u8::MAX)));
        let host = Arc::clone(&self.host);
        let take = move || client_watch::Sample::take(&*host, &addresses, &atms);
        let sample = crate::host::blocking(&*self.host, take).await;
        self.client_watch
            .update(sample.unwrap_or_default(), |_| false);
    }

    async fn report(&mut self) {
        let part = self
            .selector
            .current()
            .part
            .as_ref()
            .filter(|_| self.role.is_some());
        let sockets = self.counter.scan(part).await;
        let counters = self.role.as_ref().map(|role| role.counters());
        let counters = counters.into_iter().flat_map(|counters| counters.named());
        let (group, version) = self.in_force.clone().unwrap_or_default();
        let fault = self.client_watch.fault().zip(self.part());
        let report = v1::FollowRequest {
            client_fault: fault.map(|(fault, part)| v1::ClientFault {
                address: fault.endpoint().ip().to_string(),
                port: fault.endpoint().port().into(),
                text: fault.describe(&part.name),
            }),
            names: None,
            group: group.into(),
            config_version: version.0,
            error: self.error.clone(),
            load_1m: load::load_1m(),
            connections: self.counter.count,
            sockets,
            counters: counters
                .map(|(name, value)| v1::Counter {
                    name: name.to_owned(),
                    value,
                })
                .collect(),
            leaving: false,
            repeats: false,
            software: env!("CARGO_PKG_VERSION").to_owned(),
            key_stage: self.keyring.saved_stage().0,
            key_error: self.keyring.error().unwrap_or_default(),
            decapsulates: self
                .role
                .as_ref()
                .is_some_and(|role| role.decapsulation() == Decapsulation::Process),
        };
        self.reports.send_replace(report);
    }

    async fn leave(self) {
        self.reports.send_modify(|report| report.leaving = true);
        // Closing the channels stops the ATM clients once they have sent the final report.
        drop((self.reports, self.incoming));
        let mut clients = self.clients;
        let notified = async { while clients.join_next().await.is_some() {} };
        let _late = tokio::time::timeout(LEAVE_MAX, notified).await;
        release(self.role).await;
    }
}

/// Runs [`ServerRole::release`], if there is a role.
async fn release(role: Option<ServerRole>) {
    if let Some(role) = role {
        role.release().await;
    }
}

/// Runs [`ServerRole::keep`]. Never returns if `role` is `None`.
async fn keep(role: Option<&ServerRole>) -> Drift {
    match role {
        Some(role) => role.keep().await,
        None => std::future::pending().await,
    }
}

/// Returns the source addresses from which a server at `address` accepts tunnel packets. An empty
/// list accepts every source.
///
/// The list contains each ATM's configured and reported addresses. If none of them is in the
/// tunnel's address family, the ATM's host name is resolved as well.
async fn accepted_sources(
    atms: &[(String, IpAddr)],
    reported_sources: &Senders,
    address: IpAddr,
) -> Vec<IpAddr> {
    let known = join_all(atms.iter().map(|(name, known)| async move {
        let mut known = vec![*known];
        known.extend(reported_sources.get(&known[0]).into_iter().flatten());
        let is_enough = known.iter().any(|known| same_version(*known, address));
        if !is_enough && name.parse::<IpAddr>().is_err() {
            let lookup = tokio::net::lookup_host((name.as_str(), 0));
            if let Ok(Ok(found)) = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await {
                known.extend(found.map(|found| found.ip()));
            }
        }
        (name.clone(), known)
    }));
    match senders(&known.await, address) {
        Ok(senders) => senders,
        Err(atm) => {
            warn!(
                atm, server = %address,
                "an ATM has no known address in the IP version of the tunnel: the tunnel is accepted from every \
                 sender (give the ATM's name an address of that version, or this server an address of the ATM's \
                 version)"
            );
            Vec::new()
        }
    }
}
