//! The Plan service, which streams each server's plan to its agent and collects the agents'
//! reports.
//!
//! Reports are not replicated, because every agent reports to every ATM.

mod reports;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use conf::ForwardingMethod;
use dataplane::{Clock, Handle};
use dataplane_core::ServerSockets;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use model::ids::ServerId;
use model::server::{Names, NodePlan, Presence, ServerSpec, draining};
use model::state::{Current, ServerEntry, State};
use parking_lot::{Mutex, MutexGuard};
use prost::bytes::Bytes;
use proto::admin::v1 as admin;
use proto::server::v1;
use proto::server::v1::plan_service_server;
use reports::{AgentReport, InForce, next_report, notice, report_due, to_status};
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;
use trust::{Identity, Stage};

use crate::cluster::monitor::SharedMonitor;
use crate::cluster::replica::StateMachine;
use crate::cluster::rpc::access::Unauthorized;
use crate::forwarding::dataplane::Dataplane;
use crate::host::{Caller, ConnectionInfo};
use crate::real_server::wire;
use crate::timing::poll_interval;

/// The maximum number of server agents connected to one ATM, four times the default `NumServers`.
/// Each agent uses a connection and a few kB of memory.
const AGENTS_MAX: usize = 4000;

/// The interval between checks for whether connections from earlier configuration versions have
/// drained. Keeping their VIPs and tunnels a little longer is harmless.
const DRAIN_CHECK_EVERY: Duration = Duration::from_secs(5);

/// The pause after publishing plans is this value times the number of services times the number of
/// agents. Each plan lists all VIPs and makes its agent rewrite its nftables table. With 100
/// servers and 2,000 VIPs, the pause allows two plans per second.
const PAUSE_PER_PAIR: Duration = Duration::from_nanos(2500);
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Time allowed for an agent to send its first report, which identifies it.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A host's name, and either its stage and any error with its certificates, or the reason why they
/// are unknown.
pub(crate) type HostProgress = (String, Result<(Stage, String), String>);

/// The gRPC service. It rejects all agents as unavailable until the ATM has joined the cluster.
#[derive(Clone, Default)]
pub(crate) struct PlanService {
    servers: Arc<OnceLock<Arc<Servers>>>,
}

/// This ATM's view of the server agents. There is one instance per process.
pub(crate) struct Servers {
    machine: StateMachine,
    group: Bytes,
    /// The source addresses of this ATM's packets to servers.
    sends_from: Vec<IpAddr>,
    engine: Handle,
    session_slots: Arc<Semaphore>,
    version: watch::Sender<InForce>,
    /// The serial numbers of the revoked certificates that may belong to an ATM.
    revoked: watch::Sender<Vec<String>>,
    /// The stage of the last CA rotation that this ATM has led.
    stage: watch::Sender<Stage>,
    /// The latest reports, keyed by server address because a host may have several `Server` lines.
    /// Bounded by the number of configured servers.
    reports: Mutex<BTreeMap<IpAddr, AgentReport>>,
    /// The address in each host's `Server` line of the other IP version. It outlasts the agent's
    /// session, because a server is often enabled before it is back.
    second_addresses: Mutex<BTreeMap<IpAddr, Option<IpAddr>>>,
    presence: Mutex<Presence>,
    monitor: Arc<SharedMonitor>,
    clock: Arc<dyn Clock>,
}

impl PlanService {
    /// Starts accepting agents.
    pub(crate) fn start(&self, servers: Arc<Servers>) {
        // `set` cannot fail, because `start` is called only once per process.
        let _ = self.servers.set(servers);
    }
}

type Plans = Pin<Box<dyn Stream<Item = Result<v1::FollowResponse, Status>> + Send>>;

#[tonic::async_trait]
impl plan_service_server::PlanService for PlanService {
    type FollowStream = Plans;

    async fn follow(
        &self,
        request: Request<Streaming<v1::FollowRequest>>,
    ) -> Result<Response<Plans>, Status> {
        let servers = self
            .servers
            .get()
            .ok_or_else(|| Status::unavailable("this ATM does not take part in consensus yet"))?;
        let unauthorized = request.extensions().get::<Unauthorized>().cloned();
        let connection = ConnectionInfo::find(request.extensions())?.clone();
        if let (Some(Unauthorized(why)), Caller::Certified(who, ..)) =
            (&unauthorized, &connection.caller)
        {
            servers.ignore_absence(&certified(who));
            return Err(Status::unauthenticated(why));
        }
        let mut incoming = request.into_inner();
        let first = tokio::time::timeout(FIRST_REPORT_TIMEOUT, incoming.message()).await;
        let first = first.map_err(|_elapsed| {
            Status::deadline_exceeded(format!("no report within {FIRST_REPORT_TIMEOUT:?}"))
        })??;
        let Some((names, first)) = first.and_then(|mut first| Some((first.names.take()?, first)))
        else {
            return Err(Status::invalid_argument("the first report has no names"));
        };
        let mut names =
            wire::names_from(names).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if let Some(Unauthorized(why)) = unauthorized
            && first.group != servers.group
        {
            return servers.send_empty_plan(&names, why);
        }
        connection.admit();
        let place = Arc::clone(&servers.session_slots).try_acquire_owned();
        let place = place.map_err(|_full| {
            Status::resource_exhausted(format!(
                "{AGENTS_MAX} server agents are already connected to this ATM"
            ))
        })?;
        let (claimed, mut key) = (names.clone(), None);
        if let Caller::Certified(who, _, issued) = connection.caller {
            (names, key) = (certified(&who), Some(*issued));
        }
        let mut session = AgentSession {
            servers: Arc::clone(servers),
            names,
            claimed,
            incoming,
            versions: servers.version.subscribe(),
            revoked: servers.revoked.subscribe(),
            stage: servers.stage.subscribe(),
            address: None,
            report_due: report_due(&first),
            last: AgentReport::new(first, key, servers.clock.now()),
            sent: None,
            sent_services: Vec::new(),
            _place: place,
        };
        // Send the current plan first.
        session.versions.mark_changed();
        let plans = stream::unfold(session, |mut session| async move {
            let plan = session.next().await?;
            Some((plan, session))
        });
        Ok(Response::new(plans.boxed()))
    }
}

/// Returns the names of a server with a certificate. Only the name in the certificate is trusted.
fn certified(who: &Identity) -> Names {
    Names {
        given: Some(who.name().to_owned()),
        host_names: Vec::new(),
        addresses: Vec::new(),
    }
}

/// The ATM's side of one agent's connection.
struct AgentSession {
    servers: Arc<Servers>,
    names: Names,
    /// The names that the agent claims, which may differ from its certificate.
    claimed: Names,
    incoming: Streaming<v1::FollowRequest>,
    versions: watch::Receiver<InForce>,
    revoked: watch::Receiver<Vec<String>>,
    stage: watch::Receiver<Stage>,
    /// The server's address, or `None` if the server is not in the current configuration.
    address: Option<IpAddr>,
    last: AgentReport,
    report_due: Option<Instant>,
    sent: Option<NodePlan>,
    sent_services: Vec<v1::ServiceState>,
    _place: OwnedSemaphorePermit,
}

impl AgentSession {
    /// Records incoming reports until the plan changes, then returns the new plan. Returns `None`
    /// when the agent disconnects.
    async fn next(&mut self) -> Option<Result<v1::FollowResponse, Status>> {
        loop {
            tokio::select! {
                changed = self.versions.changed() => {
                    changed.ok()?;
                    if let Err(refusal) = self.check_key() {
                        return Some(Err(refusal));
                    }
                    if let Some(plan) = self.plan()
                        && self.sent.as_ref() != Some(&plan)
                    {
                        let (services, applied_index) = self.services();
                        self.sent_services.clone_from(&services);
                        let sent = v1::FollowResponse {
                            services,
                            applied_index,
                            revoked_serials: self.revoked.borrow_and_update().clone(),
                            key_stage: self.stage.borrow_and_update().0,
                            ..wire::plan_to(&plan, &self.servers.sends_from)
                        };
                        self.sent = Some(plan);
                        return Some(Ok(sent));
                    }
                }
                changed = self.revoked.changed() => {
                    changed.ok()?;
                    self.sent = None;
                    self.versions.mark_changed();
                }
                Ok(()) = self.stage.changed() => {
                    self.sent = None;
                    self.versions.mark_changed();
                }
                report = next_report(&mut self.incoming, self.report_due) => match report {
                    Ok(Some(mut report)) => {
                        if let Some(sockets) = report.sockets.take() {
                            self.pass_on(sockets);
                        }
                        self.report_due = report_due(&report);
                        let key = self.last.key.take();
                        self.last = AgentReport::new(report, key, self.servers.clock.now());
                        self.record_report();
                        let stage = *self.stage.borrow();
                        let is_behind = self.last.stage().is_some_and(|it| it < stage);
                        if is_behind || self.services().0 != self.sent_services {
                            self.sent = None;
                            self.versions.mark_changed();
                        }
                    }
                    Ok(None) => return None,
                    Err(status) => {
                        debug!(server = ?self.address, %status, "server agent disconnected");
                        return None;
                    }
                },
            }
        }
    }

    /// Rejects an agent whose certificate does not match its `Server` line, for example after a
    /// rename. A rejected agent keeps its last plan, whereas an empty plan would make it drop its
    /// VIPs.
    fn check_key(&mut self) -> Result<(), Status> {
        let Some((name, address)) = self.servers.find(&self.claimed) else {
            return Ok(());
        };
        let certified = self.servers.find(&self.names);
        if certified.is_some_and(|(_, certified)| certified == address) {
            return Ok(());
        }
        self.set_address(None);
        let why = format!(
            "server {name} shows the certificate of {}: run `atmctl pki issue --role server {name}`",
            self.names.given.as_deref().unwrap_or_default()
        );
        self.servers.monitor.record_refusal(address, &why);
        Err(Status::permission_denied(why))
    }

    /// Computes this server's current plan. Returns `None` if the cluster has no configuration yet.
    fn plan(&mut self) -> Option<NodePlan> {
        let in_force = self.versions.borrow_and_update().clone();
        let (current, draining) = (in_force.current?, in_force.draining);
        let version = current.resolved();
        let leaving = in_force.leaving.iter().cloned();
        let plan = NodePlan {
            group: self.servers.group.to_vec(),
            version: current.number,
            generation: in_force.generation,
            part: ServerSpec::for_host(&version, &self.names, &self.claimed.addresses, &draining),
            atms: version.atms().into_iter().chain(leaving).collect(),
        };
        let address = plan.part.as_ref().map(|part| part.address);
        self.set_address(address);
        if let Some(address) = address {
            let second = self
                .servers
                .find(&Names::in_other_version(address, &self.claimed.addresses));
            self.servers
                .second_addresses
                .lock()
                .insert(address, second.map(|it| it.1));
        }
        Some(plan)
    }

    /// Moves the agent's presence and its last report to the server at `address`.
    fn set_address(&mut self, address: Option<IpAddr>) {
        if address == self.address {
            return;
        }
        if let Some(old) = std::mem::replace(&mut self.address, address) {
            self.servers.presence().moved(old);
        }
        if let Some(new) = address {
            self.servers.presence().connected(new);
        }
        self.record_report();
    }

    /// Returns the cluster's verdicts on this server, and the log index that they reflect.
    fn services(&self) -> (Vec<v1::ServiceState>, u64) {
        let read = |state: &State, index| (verdicts::services(state, self.address), index);
        self.servers.machine.read_at(read)
    }

    /// Tells the engine which connections this server has. If the engine is busy, the next list
    /// does.
    fn pass_on(&self, mut sockets: v1::Sockets) {
        sockets.fingerprints.sort_unstable();
        let endpoints = sockets.endpoints.iter().filter_map(|it| it.parse().ok());
        let list = Arc::new(ServerSockets {
            endpoints: endpoints.collect(),
            fingerprints: sockets.fingerprints,
        });
        let second = self.address.and_then(|it| self.servers.other_address(it));
        for address in self.address.into_iter().chain(second) {
            self.servers
                .engine
                .set_server_sockets(address, Arc::clone(&list))
                .now_or_never();
        }
    }

    fn record_report(&self) {
        let Some(address) = self.address else { return };
        let (servers, report) = (&self.servers, &self.last.report);
        // If the agent decapsulates in user space, the tunnel fails without it.
        servers.presence().reported(address, report.decapsulates);
        if report.leaving {
            servers.reports().remove(&address);
        } else {
            servers.reports().insert(address, self.last.clone());
        }
    }
}

impl Drop for AgentSession {
    fn drop(&mut self) {
        if let Some(address) = self.address {
            self.servers
                .presence()
                .disconnected(address, self.servers.clock.now());
        }
    }
}

impl Servers {
    /// Creates a view with no agents.
    pub(crate) fn new(
        machine: StateMachine,
        group: Bytes,
        dataplane: &Dataplane,
        monitor: Arc<SharedMonitor>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            machine,
            group,
            sends_from: dataplane.sends_from(),
            engine: dataplane.engine().clone(),
            session_slots: Arc::new(Semaphore::new(AGENTS_MAX)),
            version: watch::Sender::default(),
            revoked: watch::Sender::default(),
            stage: watch::Sender::default(),
            reports: Mutex::default(),
            second_addresses: Mutex::default(),
            presence: Mutex::default(),
            monitor,
            clock,
        }
    }

    /// Publishes each new configuration version to the agents' sessions.
    /// A single task watches the state for all sessions, because the state changes with every log
    /// entry but the configuration rarely does.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut state_watches = self.machine.watch();
        let mut tick = poll_interval(&*self.clock, DRAIN_CHECK_EVERY);
        let mut rehashing = 0;
        loop {
            let seen = state_watches.borrow_and_update().clone();
            // A server keeps a removed VIP or tunnel until the service's hash table has moved to
            // other servers.
            let have_moved = seen.rehashing < rehashing;
            rehashing = seen.rehashing;
            if have_moved || seen.generation != self.version.borrow().generation {
                self.refresh();
                self.pause().await;
            }
            self.refresh_revoked();
            tokio::select! {
                changed = state_watches.changed() => if changed.is_err() { return },
                _ = tick.tick() => self.refresh(),
            }
        }
    }

    /// Waits for further changes, so that they are batched into one plan.
    async fn pause(&self) {
        let agents = AGENTS_MAX - self.session_slots.available_permits();
        let pairs = agents * self.machine.read(|state| state.services().len());
        let pause = PAUSE_PER_PAIR * u32::try_from(pairs).unwrap_or(u32::MAX);
        if pause >= PAUSE_MIN {
            tokio::time::sleep(pause.min(PAUSE_MAX)).await;
        }
    }

    /// Publishes the permanent revocations, which include all revoked ATM certificates.
    fn refresh_revoked(&self) {
        let serials: Vec<String> = self.machine.read(|state| {
            let revoked = state.revoked().iter();
            let permanent = revoked.filter(|(_, key)| key.until_ms == u64::MAX);
            permanent.map(|(serial, _)| serial.clone()).collect()
        });
        if *self.revoked.borrow() != serials {
            self.revoked.send_replace(serials);
        }
    }

    /// Answers an unauthorized host with an empty plan that reveals nothing about the cluster. The
    /// stream ends when the configuration changes.
    ///
    /// A host whose names match a configured server is rejected instead, because an empty plan
    /// would make it drop its VIPs.
    fn send_empty_plan(&self, names: &Names, why: String) -> Result<Response<Plans>, Status> {
        let mut versions = self.version.subscribe();
        let current = versions.borrow_and_update().current.clone();
        let current = current.filter(|current| names.server(&current.resolved()).is_none());
        let current = current.ok_or_else(|| Status::permission_denied(why))?;
        let no_part = v1::FollowResponse {
            // Send only a hash, because knowing the cluster ID would authorize the host.
            group: Sha256::digest(&self.group).to_vec().into(),
            config_version: current.number.0,
            ..Default::default()
        };
        let until_changed = stream::once(async move {
            // `changed` also returns at shutdown.
            let _changed = versions.changed().await;
            Err(Status::unavailable("the configuration has changed"))
        });
        let plans = stream::once(std::future::ready(Ok(no_part))).chain(until_changed);
        Ok(Response::new(plans.boxed()))
    }

    /// Stops treating a server as down merely because its agent is disconnected. Used when the
    /// agent's certificate has expired: the agent is still running, and certificates that expire
    /// together must not take all servers down.
    fn ignore_absence(&self, names: &Names) {
        if let Some((_, address)) = self.find(names) {
            self.presence().reported(address, false);
        }
    }

    /// Returns the name and address of a server in the current version.
    fn find(&self, names: &Names) -> Option<(String, IpAddr)> {
        let current = self.version.borrow().current.clone()?;
        let version = current.resolved();
        let line = names.server(&version)?;
        Some((line.name.clone(), current.address(&line.host)?))
    }

    /// Wakes the sessions if the version, the draining connections or the leaving ATMs have
    /// changed.
    fn refresh(&self) {
        if self.machine.is_history() {
            return;
        }
        let (state, _) = self.machine.state();
        let version = state.config_number();
        let left = draining(&state);
        let leaving = self.leaving(&state);
        let changed = {
            let last = self.version.borrow();
            last.generation != state.generation()
                || *last.draining != left
                || *last.leaving != leaving
        };
        if !changed {
            return;
        }
        let known: BTreeSet<IpAddr> = state
            .servers()
            .values()
            .map(|server| server.address)
            .collect();
        self.reports().retain(|address, _| known.contains(address));
        self.second_addresses
            .lock()
            .retain(|address, _| known.contains(address));
        // Forget a removed server's agent immediately, so that the server can later be added again
        // without an agent.
        let configured = state.servers().values().filter(|server| server.configured);
        let configured = configured.map(|server| server.address).collect();
        self.presence().retain(&configured);
        let is_by_tunnel = |server: &ServerEntry| {
            server.configured
                && state.reached_by(server.method, server.address) == ForwardingMethod::Tunnel
        };
        let servers = state.servers().iter();
        let by_tunnel = servers
            .filter(|(_, server)| is_by_tunnel(server))
            .map(|(id, server)| (*id, server.address))
            .collect();
        self.version.send_modify(|last| {
            if last.version != version {
                last.since = self.clock.now();
            }
            (last.version, last.generation) = (version, state.generation());
            last.current = state.current().cloned();
            last.by_tunnel = Arc::new(by_tunnel);
            last.draining = Arc::new(left);
            last.leaving = leaving.into();
        });
    }

    /// Returns the cluster members that are no longer in the current configuration.
    fn leaving(&self, state: &State) -> Vec<(String, IpAddr)> {
        let current = state.current().map(Current::resolved);
        let wanted = current.map(|version| version.atms()).unwrap_or_default();
        let members = self.machine.members().into_values();
        let members = members.filter_map(|atm| {
            let address: SocketAddr = atm.address.parse().ok()?;
            Some((atm.name, address.ip()))
        });
        let has_place = |name: &String| wanted.iter().any(|(wanted, _)| wanted == name);
        members.filter(|(name, _)| !has_place(name)).collect()
    }

    /// Adds each server's latest report to `servers`, and returns warnings for the operator. Each
    /// follows the name of its server.
    pub(crate) fn add_reports(&self, servers: &mut [admin::ServerStatus]) -> Vec<(String, String)> {
        let (now, in_force) = (self.clock.now(), self.version.borrow().clone());
        let reports = self.reports();
        let mut notices = self.find_second_tunnels(servers, &in_force.by_tunnel);
        for server in servers {
            let address = server.address.parse().ok();
            let Some((address, report)) = address.and_then(|at| reports.get_key_value(&at)) else {
                continue;
            };
            server.report = Some(to_status(report, now));
            let notice = notice(&server.name, report, &self.group, &in_force, now).or_else(|| {
                let warning = report.key.as_ref()?.warning_at(SystemTime::now())?;
                Some(format!(
                    "the certificate of server {} {warning}",
                    server.name
                ))
            });
            if let Some(text) = notice {
                // Several `Server` lines for one host share a notice.
                notices
                    .entry(*address)
                    .or_insert_with(|| (server.name.clone(), text));
            }
        }
        notices.into_values().collect()
    }

    /// Returns a warning for each `tunnel` line that is the second one of a dual-stack host. Its
    /// agent sets up a tunnel only for the first line.
    fn find_second_tunnels(
        &self,
        servers: &[admin::ServerStatus],
        by_tunnel: &BTreeMap<ServerId, IpAddr>,
    ) -> BTreeMap<IpAddr, (String, String)> {
        let name = |address: &IpAddr| {
            let found = servers.iter().find(|it| it.address.parse() == Ok(*address));
            Some(&found?.name)
        };
        let all = self.second_addresses.lock();
        let warnings = all.iter().filter_map(|(first, second)| {
            let address = second.filter(|at| by_tunnel.values().any(|it| it == at))?;
            let (first, second) = (name(first)?, name(&address)?);
            let text = format!(
                "server {second} is the host of {first} in the other IP version, and its tunnel is \
                 not set up: use {first} with `tunnel` in its place, which carries both versions"
            );
            Some((address, (second.clone(), text)))
        });
        warnings.collect()
    }

    /// Tells the agents of a step in the rotation of the CA. Returns the progress of each server
    /// that may have a certificate.
    pub(crate) fn announce_stage(&self, stage: Stage) -> Vec<HostProgress> {
        (self.stage).send_if_modified(|last| std::mem::replace(last, stage) != stage);
        let (state, _) = self.machine.state();
        let servers = state.servers().values().filter(|server| server.configured);
        let progress = servers.filter_map(|server| {
            let is_connected = self.presence().is_connected(server.address);
            let progress = match self.reports().get(&server.address) {
                Some(it) if is_connected => Ok((it.stage()?, it.report.key_error.clone())),
                Some(_) | None => Err("no agent of this server is connected".to_owned()),
            };
            Some((server.name.clone(), progress))
        });
        progress.collect()
    }

    /// Returns the address at which a server's host is configured in the other IP version,
    /// according to its agent.
    pub(crate) fn other_address(&self, server: IpAddr) -> Option<IpAddr> {
        let all = self.second_addresses.lock();
        let second = all.get(&server).copied().unwrap_or(Some(server))?;
        // No certificate covers the second line, so a contested one belongs to nobody.
        let mut claims = all
            .iter()
            .filter(|(first, it)| **it == Some(second) || **first == second);
        let (first, _) = claims.next().filter(|_| claims.next().is_none())?;
        Some(if second == server { *first } else { second })
    }

    /// Returns the expiry time of the certificate that a server presented.
    pub(crate) fn key_expiry(&self, server: IpAddr) -> Option<SystemTime> {
        Some(self.reports().get(&server)?.key.as_ref()?.not_after)
    }

    /// Returns the tunnel servers that need their agent for decapsulation, but whose agent is gone.
    /// Such servers may pass health checks, but cannot serve clients.
    pub(crate) fn gone(&self) -> BTreeSet<ServerId> {
        let gone = self.presence().gone(self.clock.now());
        let by_tunnel = Arc::clone(&self.version.borrow().by_tunnel);
        let servers = by_tunnel.iter();
        servers
            .filter(|(_, address)| gone.contains(address))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the error from the last version that the agent at `address` tried to apply, or an
    /// empty string on success. Returns `None` if the agent is disconnected or has not tried one.
    pub(crate) fn agent_outcome(&self, address: IpAddr) -> Option<String> {
        if !self.presence().is_connected(address) {
            return None;
        }
        self.reports().get(&address)?.outcome()
    }

    fn presence(&self) -> MutexGuard<'_, Presence> {
        self.presence.lock()
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<IpAddr, AgentReport>> {
        self.reports.lock()
    }
}
