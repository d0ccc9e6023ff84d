//! The Plan service: what the configuration asks of each server, told to all that follow this ATM, and what they report.
//!
//! Reports are not replicated: every server tells every ATM.

mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use conf::ForwardingMethod;
use dataplane::Clock;
use futures_util::{Stream, StreamExt, stream};
use model::Instant;
use model::ids::{ConfigNumber, ServerId};
use model::server::{Draining, Names, NodePlan, Presence, Resolved, ServerPart, draining};
use model::state::{Current, ServerEntry, State};
use prost::bytes::Bytes;
use proto::admin::v1 as admin;
use proto::server::v1;
use proto::server::v1::plan_service_server;
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;
use trust::Identity;

use crate::cluster::raft::StateMachine;
use crate::cluster::readiness::Readiness;
use crate::cluster::rpc::access::Unauthorized;
use crate::host::{Caller, ConnectionInfo};
use crate::real_server::wire;
use reports::{InForce, Told, notice, seen};

/// Servers that follow one ATM: each costs a connection and a few kB. Four times the default of `NumServers`.
const FOLLOWERS_MAX: usize = 4000;

/// How often it is looked whether connections of earlier versions have ended. What is left over for them does no harm.
const REMNANTS_EVERY: Duration = Duration::from_secs(5);

/// A follower says who it is within this.
const FIRST_MAX: Duration = Duration::from_secs(5);

/// The service. Until the ATM takes part in consensus every server is sent away, with the reason.
#[derive(Clone, Default)]
pub(crate) struct PlanService {
    servers: Arc<OnceLock<Arc<Servers>>>,
}

/// The servers as this ATM hears them. One per process.
pub(crate) struct Servers {
    machine: StateMachine,
    group: Bytes,
    /// The addresses from which this ATM sends to servers.
    sends_from: Vec<IpAddr>,
    followers: Arc<Semaphore>,
    version: watch::Sender<InForce>,
    /// By the server's own address: a host may have several `Server` lines. No more than the configuration has servers.
    told: Mutex<BTreeMap<IpAddr, Told>>,
    presence: Mutex<Presence>,
    readiness: Arc<Readiness>,
    clock: Arc<dyn Clock>,
}

impl PlanService {
    /// From now on servers are answered.
    pub(crate) fn start(&self, servers: Arc<Servers>) {
        // There is one start in the life of a process.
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
        let visit = ConnectionInfo::find(request.extensions())?.clone();
        if let (Some(Unauthorized(why)), Caller::Certified(who, ..)) =
            (&unauthorized, &visit.caller)
        {
            servers.spare(&certified(who));
            return Err(Status::unauthenticated(why));
        }
        let mut incoming = request.into_inner();
        let first = tokio::time::timeout(FIRST_MAX, incoming.message()).await;
        let first = first.map_err(|_elapsed| {
            Status::deadline_exceeded(format!("no report within {FIRST_MAX:?}"))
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
            return servers.say_no(&names, why);
        }
        visit.admit();
        let place = Arc::clone(&servers.followers).try_acquire_owned();
        let place = place.map_err(|_full| {
            Status::resource_exhausted(format!("{FOLLOWERS_MAX} servers already follow this ATM"))
        })?;
        let (claimed, mut key) = (names.clone(), None);
        if let Caller::Certified(who, _, issued) = visit.caller {
            (names, key) = (certified(&who), Some(*issued));
        }
        let mut follower = Follower {
            servers: Arc::clone(servers),
            names,
            claimed,
            incoming,
            versions: servers.version.subscribe(),
            address: None,
            last: Told::new(first, key, servers.clock.now()),
            said: None,
            _place: place,
        };
        // What is in force now is the first thing to say.
        follower.versions.mark_changed();
        let plans = stream::unfold(follower, |mut follower| async move {
            let plan = follower.next().await?;
            Some((plan, follower))
        });
        Ok(Response::new(plans.boxed()))
    }
}

/// Returns the names of a server that shows a certificate: only that says which server it is.
fn certified(who: &Identity) -> Names {
    Names {
        given: Some(who.name().to_owned()),
        host_names: Vec::new(),
        addresses: Vec::new(),
    }
}

/// One server that follows.
struct Follower {
    servers: Arc<Servers>,
    names: Names,
    /// What it calls itself, which its certificate may contradict.
    claimed: Names,
    incoming: Streaming<v1::FollowRequest>,
    versions: watch::Receiver<InForce>,
    /// Its own address in the present version; `None`: that has no such server.
    address: Option<IpAddr>,
    last: Told,
    said: Option<NodePlan>,
    _place: OwnedSemaphorePermit,
}

impl Follower {
    /// The next thing to say that is not what was said last; `None`: the server has ended the connection.
    async fn next(&mut self) -> Option<Result<v1::FollowResponse, Status>> {
        loop {
            tokio::select! {
                changed = self.versions.changed() => {
                    changed.ok()?;
                    if let Err(refusal) = self.check_key() {
                        return Some(Err(refusal));
                    }
                    if let Some(plan) = self.plan()
                        && self.said.as_ref() != Some(&plan)
                    {
                        let said = wire::plan_to(&plan, &self.servers.sends_from);
                        self.said = Some(plan);
                        return Some(Ok(said));
                    }
                }
                report = self.incoming.message() => match report {
                    Ok(Some(report)) => {
                        let key = self.last.key.take();
                        self.last = Told::new(report, key, self.servers.clock.now());
                        self.note();
                    }
                    Ok(None) => return None,
                    Err(status) => {
                        debug!(server = ?self.address, %status, "a server is not heard any more");
                        return None;
                    }
                },
            }
        }
    }

    /// Refuses a server whose key has another name than its `Server` line, as after that was
    /// renamed. It keeps its last plan; told that it is no server, it would give up its VIPs.
    fn check_key(&mut self) -> Result<(), Status> {
        let Some((name, address)) = self.servers.find(&self.claimed) else {
            return Ok(());
        };
        let certified = self.servers.find(&self.names);
        if certified.is_some_and(|(_, certified)| certified == address) {
            return Ok(());
        }
        if let Some(address) = self.address.take() {
            self.servers.presence().moved(address);
        }
        let why = format!(
            "server {name} shows the key of {}: run `atmctl pki issue --role server {name}`",
            self.names.given.as_deref().unwrap_or_default()
        );
        self.servers.readiness.record_refusal(address, &why);
        Err(Status::permission_denied(why))
    }

    /// What the present version asks of the server. There is no version in a group that has just been made.
    fn plan(&mut self) -> Option<NodePlan> {
        let in_force = self.versions.borrow_and_update().clone();
        let (current, draining) = (in_force.current?, in_force.draining);
        let leaving = in_force.leaving.to_vec();
        let plan = plan(
            &self.servers.group,
            &current,
            &self.names,
            &draining,
            leaving,
        );
        let address = plan.part.as_ref().map(|part| part.address);
        if address != self.address {
            if let Some(address) = self.address.take() {
                self.servers.presence().moved(address);
            }
            self.address = address;
            if let Some(address) = address {
                self.servers.presence().connected(address);
            }
            self.note();
        }
        Some(plan)
    }

    fn note(&self) {
        if let Some(address) = self.address {
            self.servers.note(address, &self.last);
        }
    }
}

impl Drop for Follower {
    /// However the connection ends.
    fn drop(&mut self) {
        if let Some(address) = self.address {
            self.servers
                .presence()
                .disconnected(address, self.servers.clock.now());
        }
    }
}

/// What a version asks of the host that is called by one of `names`.
fn plan(
    group: &[u8],
    current: &Current,
    names: &Names,
    draining: &BTreeMap<IpAddr, Draining>,
    leaving: Vec<(String, IpAddr)>,
) -> NodePlan {
    let version = Resolved {
        config: &current.config,
        hosts: &current.hosts,
    };
    let line = names.server(&version);
    NodePlan {
        group: group.to_vec(),
        version: current.number,
        part: ServerPart::with_draining(
            line.and_then(|line| ServerPart::from_config(&version, &line.name)),
            names,
            draining,
        ),
        atms: version.atms().into_iter().chain(leaving).collect(),
    }
}

impl Servers {
    /// The servers of a group, as an ATM with this state hears them that sends to them from these
    /// addresses.
    pub(crate) fn new(
        machine: StateMachine,
        group: Bytes,
        sends_from: Vec<IpAddr>,
        readiness: Arc<Readiness>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            machine,
            group,
            sends_from,
            followers: Arc::new(Semaphore::new(FOLLOWERS_MAX)),
            version: watch::Sender::new(InForce {
                version: ConfigNumber(0),
                since: Instant::BOOT,
                current: None,
                by_tunnel: Arc::default(),
                draining: Arc::default(),
                leaving: Arc::from([]),
            }),
            told: Mutex::default(),
            presence: Mutex::default(),
            readiness,
            clock,
        }
    }

    /// Tells all followers of each version, until `stop`. One task looks at the state for all of them: it changes with every
    /// entry of the log, and versions are rare.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut state_watches = self.machine.watch();
        let mut tick = tokio::time::interval(REMNANTS_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let version = state_watches.borrow_and_update().config;
            if version != self.version.borrow().version {
                self.look();
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = state_watches.changed() => if changed.is_err() { return },
                _ = tick.tick() => self.look(),
            }
        }
    }

    /// Tells a host that the configuration does not name that it is no server, until there is another
    /// version, and nothing else: it may be anybody. One that takes itself for a server is refused,
    /// or it would give up its VIPs.
    fn say_no(&self, names: &Names, why: String) -> Result<Response<Plans>, Status> {
        let mut versions = self.version.subscribe();
        let current = versions.borrow_and_update().current.clone();
        let current = current.filter(|current| {
            let version = Resolved {
                config: &current.config,
                hosts: &current.hosts,
            };
            names.server(&version).is_none()
        });
        let current = current.ok_or_else(|| Status::permission_denied(why))?;
        let no_part = v1::FollowResponse {
            // Who knows the group's identity counts as one of its hosts.
            group: Sha256::digest(&self.group).to_vec().into(),
            config_version: current.number.0,
            ..Default::default()
        };
        let until_changed = stream::once(async move {
            // The end of the process ends it as well.
            let _changed = versions.changed().await;
            Err(Status::unavailable("there is another version"))
        });
        let plans = stream::once(std::future::ready(Ok(no_part))).chain(until_changed);
        Ok(Response::new(plans.boxed()))
    }

    /// Leaves it to the checks whether a server with an expired key serves. Its daemon runs, and
    /// keys that were issued together expire together: that must not take all servers out.
    fn spare(&self, names: &Names) {
        if let Some((_, address)) = self.find(names) {
            self.presence().reported(address, false);
        }
    }

    /// Returns the name and the address of a server in the version in force.
    fn find(&self, names: &Names) -> Option<(String, IpAddr)> {
        let current = self.version.borrow().current.clone()?;
        let version = Resolved {
            config: &current.config,
            hosts: &current.hosts,
        };
        let line = names.server(&version)?;
        Some((line.name.clone(), current.address(&line.host)?))
    }

    /// Wakes the followers if another version is in force, or less is left of earlier ones.
    fn look(&self) {
        let (state, _) = self.machine.state();
        let version = state.config_number();
        let left = draining(&state);
        let leaving = self.leaving(&state);
        let changed = {
            let last = self.version.borrow();
            last.version != version || *last.draining != left || *last.leaving != leaving
        };
        if !changed {
            return;
        }
        let known: BTreeSet<IpAddr> = state
            .servers()
            .values()
            .map(|server| server.address)
            .collect();
        self.told().retain(|address, _| known.contains(address));
        // One that left the configuration is forgotten at once, and so can be put in again as a server without a daemon.
        let configured = state.servers().values().filter(|server| server.configured);
        let configured = configured.map(|server| server.address).collect();
        self.presence().retain(&configured);
        let is_by_tunnel = |server: &ServerEntry| {
            let method = |current: &Current| current.reached_by(server.method, server.address);
            server.configured && state.current().map(method) == Some(ForwardingMethod::Tunnel)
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
            last.version = version;
            last.current = state.current().cloned();
            last.by_tunnel = Arc::new(by_tunnel);
            last.draining = Arc::new(left);
            last.leaving = leaving.into();
        });
    }

    /// Members of the group that the version in force does not have.
    fn leaving(&self, state: &State) -> Vec<(String, IpAddr)> {
        let current = state.current().map(|current| Resolved {
            config: &current.config,
            hosts: &current.hosts,
        });
        let wanted = current.map(|version| version.atms()).unwrap_or_default();
        let members = self.machine.members().into_values();
        let members = members.filter_map(|atm| {
            let address: SocketAddr = atm.address.parse().ok()?;
            Some((atm.name, address.ip()))
        });
        let has_place = |name: &String| wanted.iter().any(|(wanted, _)| wanted == name);
        members.filter(|(name, _)| !has_place(name)).collect()
    }

    /// Adds to each server what it reported last, and returns what an operator should know of them.
    pub(crate) fn tell(&self, servers: &mut [admin::ServerStatus]) -> Vec<String> {
        let (now, in_force) = (self.clock.now(), self.version.borrow().clone());
        let told = self.told();
        let mut notices = BTreeMap::new();
        for server in servers {
            let address = server.address.parse().ok();
            let Some((address, told)) = address.and_then(|at| told.get_key_value(&at)) else {
                continue;
            };
            server.report = Some(seen(told, now));
            let notice = notice(&server.name, told, &self.group, &in_force, now).or_else(|| {
                let warning = told.key.as_ref()?.warning_at(SystemTime::now())?;
                Some(format!("the key of server {} {warning}", server.name))
            });
            if let Some(notice) = notice {
                // Several lines of one host have one notice.
                notices.entry(*address).or_insert(notice);
            }
        }
        notices.into_values().collect()
    }

    /// Returns when the certificate that a server has shown expires.
    pub(crate) fn key_expiry(&self, server: IpAddr) -> Option<SystemTime> {
        Some(self.told().get(&server)?.key.as_ref()?.not_after)
    }

    /// Servers that pass checks, perhaps, and serve nobody: their daemon is away.
    pub(crate) fn gone(&self) -> BTreeSet<ServerId> {
        let gone = self.presence().gone(self.clock.now());
        let by_tunnel = Arc::clone(&self.version.borrow().by_tunnel);
        let servers = by_tunnel.iter();
        servers
            .filter(|(_, address)| gone.contains(address))
            .map(|(id, _)| *id)
            .collect()
    }

    fn note(&self, address: IpAddr, told: &Told) {
        self.presence().reported(address, told.needs_daemon());
        if told.is_leaving() {
            self.told().remove(&address);
        } else {
            self.told().insert(address, told.clone());
        }
    }

    fn presence(&self) -> MutexGuard<'_, Presence> {
        self.presence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn told(&self) -> MutexGuard<'_, BTreeMap<IpAddr, Told>> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
