//! Access control for gRPC. Every service on every port is wrapped in [`Checked`], which enforces
//! the table in `calls.rs`.
//!
//! In a cluster with certificates, they identify the callers. Without keys, only the source address
//! is known: configured ATMs get the peer role, configured servers get the server role, and other
//! hosts are refused unless `atmd.toml` trusts them. A privileged source port distinguishes a
//! host's daemon from its other users (ADR-0028). Local users may always use the ATM's Unix socket.

mod budget;
mod calls;
pub(crate) mod relayed_key;
mod sessions;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{BoxFuture, ready};
use model::Prefix;
use model::state::State;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use tracing::info;
use trust::Role;

use crate::cluster::monitor::SharedMonitor;
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster::replica::StateMachine;
use crate::cluster_file::ClusterFile;
use crate::host::{ApiThread, Caller, ConnectionInfo, Keyring};
pub(crate) use budget::Budgets;
use budget::{CallLimits, Charge};
use calls::{JOIN, is_open_to, needed};
use relayed_key::RELAYED_KEY;
pub(crate) use sessions::{Sessions, Tls};

/// The header that marks a call relayed by another ATM. Its value names the original caller.
pub(crate) const RELAYED: &str = "atm-relayed";

/// The length limit of a caller description, in characters. It fits a name, a role and an address.
const WHO_MAX: usize = 160;

/// The maximum number of refused calls written to the audit log per second. The counter of refused
/// calls is not rate-limited.
const AUDITED_MAX: u32 = 20;

static REFUSED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of calls that access control has refused since the process started.
pub(crate) fn refused() -> u64 {
    REFUSED.load(Ordering::Relaxed)
}

/// Rate-limits audit lines for refusals, so that they cannot flood the log.
fn may_audit_refusal() -> bool {
    static LINES: Mutex<Option<(Instant, u32)>> = Mutex::new(None);
    let mut lines = LINES.lock();
    lines.take_if(|(since, _)| since.elapsed().as_secs() >= 1);
    let (_, count) = lines.get_or_insert((Instant::now(), 0));
    *count += 1;
    *count <= AUDITED_MAX
}

fn audit_refusal(path: &str, caller: &Caller, status: &Status) {
    // Hosts without a certificate could flood the audit log, so their refusals appear only in the
    // operator notices.
    if matches!(caller, Caller::Certified(..))
        && needed(path) >= Some(Role::Operator)
        && may_audit_refusal()
    {
        let (who, request) = (caller.to_string(), path.rsplit('/').next());
        info!(target: "audit", who, request, result = status.message(), "refused");
    }
}

fn count_refusal() {
    REFUSED.fetch_add(1, Ordering::Relaxed);
}

/// A request extension for an unauthorized call that is still passed to its service. It holds the
/// reason for the refusal.
#[derive(Clone, Debug)]
pub(crate) struct Unauthorized(pub(crate) String);

/// The addresses of all members as of a log index, reported by another member. They let an ATM that
/// was offline accept a leader that joined in the meantime.
#[derive(Default)]
pub(crate) struct PeerHint(Mutex<(u64, Vec<SocketAddr>)>);

impl PeerHint {
    /// Stores these Peer addresses, unless addresses from the same or a later index are known.
    pub(crate) fn learn(&self, index: u64, members: &[String]) {
        let mut known = self.0.lock();
        if index > known.0 {
            *known = (index, members.iter().flat_map(|at| at.parse()).collect());
        }
    }

    /// Returns true if the hint lists `address`. The hint expires once this ATM has applied the log
    /// up to its index.
    fn has(&self, address: IpAddr, applied: u64) -> bool {
        let (index, members) = &*self.0.lock();
        applied < *index && members.iter().any(|at| at.ip() == address)
    }
}

/// The state that an ATM needs to authorize its callers.
pub(crate) struct Access {
    /// This ATM's name in `AtmPool`.
    pub(crate) name: String,
    /// The networks that `atmd.toml` allows to make any call.
    pub(crate) trusted: Vec<Prefix>,
    /// The configuration file, which lists the ATMs until a configuration is committed.
    pub(crate) file: ClusterFile,
    /// The replicated state, which lists the ATMs once a configuration is committed.
    pub(crate) state_machine: StateMachine,
    /// The local node, which may know of members that the replicated state does not list yet.
    pub(crate) local: Arc<LocalNode>,
    /// This ATM's certificates. If it has any, untrusted hosts need one too.
    pub(crate) keyring: Keyring,
    /// Receives refusals, so that operators can see them.
    pub(crate) monitor: Arc<SharedMonitor>,
    /// The remaining memory budget of each caller.
    pub(crate) budgets: Budgets,
    /// Handles every admitted call that does not come from Raft.
    pub(crate) thread: ApiThread,
}

impl Access {
    /// Authorizes a request. Returns the original caller and the charge to their budget.
    fn admit(&self, request: &mut http::Request<Body>) -> Result<(Origin, Charge), Status> {
        let (path, visit) = (
            request.uri().path(),
            ConnectionInfo::find(request.extensions())?,
        );
        let relayed_for = request.headers().get(RELAYED).map(relayed_caller);
        let checked = self.check(path, &visit.caller, relayed_for.is_some());
        let unauthorized =
            checked.inspect_err(|status| audit_refusal(path, &visit.caller, status))?;
        let caller = match &visit.caller {
            Caller::User(name) => format!("{name} at {}", self.name),
            caller @ (Caller::Host(_)
            | Caller::Unprivileged(_)
            | Caller::Joining(_)
            | Caller::Certified(..)) => caller.to_string(),
        };
        let needed = needed(path).filter(|_| unauthorized.is_none());
        let relayed_for = relayed_for.filter(|_| needed >= Some(Role::Viewer));
        let key = match (&relayed_for, request.headers().get(RELAYED_KEY)) {
            (Some(_), Some(key)) => Some(self.check_relayed_key(path, key)?),
            (Some(_), None) => None,
            (None, _) => Some(visit.caller.clone()),
        };
        let mut limits = CallLimits::for_call(path, needed);
        let payer = match (&relayed_for, &visit.caller) {
            (Some(person), _) => person.clone(),
            // All callers that use the same certificate share one budget, regardless of their
            // addresses.
            (None, Caller::Certified(who, ..)) => {
                limits = limits.with_surcharge(path);
                who.to_string()
            }
            (None, Caller::Host(_) | Caller::User(_)) => caller.clone(),
            // Keep the other users of a host from spending the budget of its daemon.
            (None, Caller::Unprivileged(_) | Caller::Joining(_)) => format!("a user at {caller}"),
        };
        match unauthorized {
            Some(unauthorized) => drop(request.extensions_mut().insert(unauthorized)),
            None => visit.admit(),
        }
        let origin = Origin {
            name: relayed_for.unwrap_or(caller),
            caller: key,
        };
        Ok((origin, self.budgets.charge(payer, limits)?))
    }

    /// Checks the original caller of a relayed call as if they had called this ATM. The relaying
    /// ATM vouches only for their identity, because its list of revocations may be outdated.
    fn check_relayed_key(&self, path: &str, key: &http::HeaderValue) -> Result<Caller, Status> {
        let caller = relayed_key::decode(key.as_bytes())
            .ok_or_else(|| Status::permission_denied(format!("{RELAYED_KEY} is malformed")))?;
        self.check(path, &caller, false)
            .inspect_err(|status| audit_refusal(path, &caller, status))?;
        Ok(caller)
    }

    /// Checks whether `caller` may make a call, without making it. Returns the size limit of its
    /// request, in bytes.
    pub(crate) fn authorize(&self, caller: &Caller, path: &str) -> Result<usize, Status> {
        self.check(path, caller, false)
            .inspect_err(|status| audit_refusal(path, caller, status))?;
        Ok(CallLimits::for_call(path, needed(path)).message_max)
    }

    /// Checks whether `caller` may make this call. `Ok(Some(_))` means that the caller is
    /// unauthorized but the service should still see the request.
    fn check(
        &self,
        path: &str,
        caller: &Caller,
        is_relayed: bool,
    ) -> Result<Option<Unauthorized>, Status> {
        if path == JOIN && matches!(caller, Caller::Joining(_)) {
            // The Join service checks the join token. Until then, the connection stays on
            // probation.
            return Ok(Some(Unauthorized(String::new())));
        }
        let needed = needed(path).ok_or_else(|| Status::unimplemented("there is no such call"))?;
        let is_for_people = needed >= Role::Viewer;
        let why = match caller {
            Caller::User(_) if is_for_people && !is_relayed => return Ok(None),
            Caller::User(name) => {
                return Err(Status::permission_denied(format!(
                    "{name} cannot act as {needed}: that role is only for other hosts"
                )));
            }
            Caller::Certified(who, address, issued) => {
                let is_revoked = |state: &State| state.revoked().contains_key(&issued.serial);
                if self.keyring.is_revoked(&issued.serial) || self.state_machine.read(is_revoked) {
                    let why = revoked(caller);
                    return Err(Status::unauthenticated(self.refuse(*address, why)));
                }
                if who.role != Role::Peer
                    && let Some(why) = issued.invalid_at(SystemTime::now())
                {
                    let why = self.refuse(*address, format!("the certificate of {caller} {why}"));
                    // Let the Plan service refuse this call itself, so that it can still record
                    // that the server agent is running.
                    if who.role == Role::Server && needed == Role::Server {
                        return Ok(Some(Unauthorized(why)));
                    }
                    return Err(Status::unauthenticated(why));
                }
                let is_allowed = if is_for_people && !is_relayed {
                    who.role >= needed || is_open_to(who.role, path)
                } else if is_for_people {
                    // Check membership too, because the certificate of a removed ATM never expires.
                    let mut members = self.state_machine.members().into_values();
                    who.role == Role::Peer && members.any(|atm| who.is_named(&atm.name))
                } else {
                    who.role == needed
                };
                // The certificate may have been revoked while this ATM was down. An ATM that serves
                // alone is exempt, because it cannot catch up and must stay operable.
                let is_stale = || !self.state_machine.has_caught_up(&self.local);
                if is_allowed && who.role >= Role::Part && is_stale() {
                    return Err(self.not_caught_up());
                }
                if is_allowed {
                    return Ok(None);
                }
                // Right after a start, this ATM may not know the members yet.
                if is_relayed && who.role == Role::Peer && is_stale() {
                    return Err(self.not_caught_up());
                }
                let why = format!("{who} at {address} may not do that: it takes the role {needed}");
                return Err(Status::permission_denied(self.refuse(*address, why)));
            }
            Caller::Joining(address) => {
                let why = format!("{address} shows no certificate, so it can only join");
                return Err(Status::permission_denied(self.refuse(*address, why)));
            }
            Caller::Unprivileged(address) if self.is_trusted(*address) => return Ok(None),
            Caller::Unprivileged(address) => {
                let why = if self.is_allowed(*address, needed, is_relayed) {
                    format!(
                        "a program at {address} called from a port above 1023, so it may be any \
                         user's: if it is atmd, give it CAP_NET_BIND_SERVICE or a certificate"
                    )
                } else {
                    self.refusal_reason(*address, needed)
                };
                return Err(Status::permission_denied(self.refuse(*address, why)));
            }
            Caller::Host(address) => {
                if self.is_allowed(*address, needed, is_relayed) {
                    return Ok(None);
                }
                let why = self.refusal_reason(*address, needed);
                // This ATM calls itself to test whether its kernel allows new connections.
                match path.ends_with("/Hello")
                    && !self.keyring.requires_tls()
                    && self.is_atm(*address, "")
                {
                    true => why,
                    false => self.refuse(*address, why),
                }
            }
        };
        // Hello and Follow stay reachable, so that a removed host can learn of its removal.
        if !self.keyring.requires_tls() && (path.ends_with("/Hello") || path.ends_with("/Follow")) {
            return Ok(Some(Unauthorized(why)));
        }
        Err(Status::permission_denied(why))
    }

    fn not_caught_up(&self) -> Status {
        let why = format!(
            "{} cannot check certificates until it has caught up with a majority of the ATMs: try another ATM, or run atmctl on its host",
            self.name
        );
        let details = ErrorDetails::with_retry_info(Some(Duration::from_secs(1)));
        Status::with_error_details(Code::Unavailable, why, details)
    }

    /// Counts a refusal and shows it to operators. Returns the reason.
    pub(crate) fn refuse(&self, address: IpAddr, why: String) -> String {
        count_refusal();
        self.monitor.record_refusal(address, &why);
        why
    }

    /// Returns true if the host at `address` may make the call without a certificate.
    fn is_allowed(&self, address: IpAddr, needed: Role, is_relayed: bool) -> bool {
        let is_known = || match needed {
            Role::Peer => {
                self.is_atm(address, &self.name)
                    || self.local.has_peer_in_log(address)
                    || self
                        .local
                        .peer_hint
                        .has(address, self.state_machine.read_at(|_, applied| applied))
            }
            // An ATM's host may also be a server, listed under a different address.
            Role::Server => self.is_server(address) || self.is_atm(address, ""),
            Role::Part | Role::Viewer | Role::Operator | Role::Admin => {
                is_relayed && self.is_atm(address, &self.name)
            }
        };
        self.is_trusted(address) || (!self.keyring.requires_tls() && is_known())
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(address))
    }

    /// Explains why a host is refused and how to grant it access.
    fn refusal_reason(&self, address: IpAddr, needed: Role) -> String {
        let trust = format!("write `trust = [\"{address}\"]` in the ATMs' atmd.toml");
        match needed {
            Role::Peer if self.keyring.requires_tls() => {
                format!(
                    "{address} shows no certificate: give its atmd the cluster.key of this cluster"
                )
            }
            Role::Peer => format!(
                "{address} is not an ATM in this configuration: add its `AddAtm` line and run `atmctl config apply`"
            ),
            Role::Server if self.keyring.requires_tls() => format!(
                "{address} shows no certificate: give its atmd a certificate from `atmctl pki issue --role server`, or {trust}"
            ),
            Role::Server => format!(
                "{address} is not a server in this configuration: add its `Server` line, or {trust}"
            ),
            Role::Part | Role::Viewer | Role::Operator | Role::Admin => format!(
                "{address} may not administer this cluster: run atmctl on an ATM or with `--key`, or {trust}"
            ),
        }
    }

    /// Returns true if `address` is a Peer or interface address of any ATM except the one named
    /// `but`.
    pub(crate) fn is_atm(&self, address: IpAddr, but: &str) -> bool {
        let is_other = |name: &str| name != but;
        let members = self.state_machine.members().into_values();
        let mut members = members.filter(|atm| is_other(&atm.name));
        let is_member = members.any(|atm| {
            let at = atm.address.parse::<SocketAddr>();
            at.is_ok_and(|at| at.ip() == address)
        });
        is_member
            || self.state_machine.read(|state| {
                let is_configured = |atms: Vec<(String, IpAddr)>| {
                    let mut atms = atms.into_iter();
                    atms.any(|(name, known)| known == address && is_other(&name))
                };
                let mut members = state.members().values();
                is_configured(self.atms(state))
                    || is_configured(self.local.new_addresses.get())
                    || members
                        .any(|it| is_other(&it.name) && it.addresses().any(|own| own == address))
            })
    }

    fn atms(&self, state: &State) -> Vec<(String, IpAddr)> {
        let Some(current) = state.current() else {
            return self.file.atms();
        };
        current.resolved().atms()
    }

    /// Returns true if `address` belongs to a configured server, or to a removed one that still has
    /// connections.
    fn is_server(&self, address: IpAddr) -> bool {
        let of_state = |state: &State| {
            let mut servers = state.servers().values();
            let is_there = servers.any(|server| server.address == address);
            state.current().map(|_| is_there)
        };
        self.state_machine.read(of_state).unwrap_or_else(|| {
            let servers = &self.file.config.servers;
            let mut servers = servers.iter().map(|server| &server.host);
            servers.any(|host| self.file.address(host) == Some(address))
        })
    }
}

/// Wraps a gRPC service. Rejects unauthorized calls, and keeps API calls from delaying heartbeats.
#[derive(Clone)]
pub(crate) struct Checked<S> {
    service: S,
    access: Arc<Access>,
}

impl<S> Checked<S> {
    pub(crate) fn new(service: S, access: &Arc<Access>) -> Self {
        let access = Arc::clone(access);
        Self { service, access }
    }
}

impl<S: NamedService> NamedService for Checked<S> {
    const NAME: &'static str = S::NAME;
}

type HttpResult = Result<http::Response<Body>, Infallible>;

impl<S> Service<http::Request<Body>> for Checked<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, HttpResult>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let (origin, charge) = match self.access.admit(&mut request) {
            Ok(admitted) => admitted,
            Err(status) => return Box::pin(ready(Ok(status.into_http()))),
        };
        let is_peer_call = needed(request.uri().path()) == Some(Role::Peer);
        let request = request.map(|body| charge.meter(body));
        let response = ORIGIN.scope(origin, self.service.call(request));
        let response = async move { Ok(response.await?.map(|body| charge.keep_with(body))) };
        if is_peer_call {
            return Box::pin(response);
        }
        let thread = self.access.thread.clone();
        Box::pin(async move {
            let response: Option<HttpResult> = thread.run(response).await;
            let Some(Ok(response)) = response else {
                return Ok(Status::unavailable("this ATM is shutting down").into_http());
            };
            Ok(response.map(|body| thread.produce(body)))
        })
    }
}

/// The original caller of a call, which may have been relayed.
struct Origin {
    /// The caller's description for the event log.
    name: String,
    /// The caller, or `None` for a relayed call whose original caller has no certificate.
    caller: Option<Caller>,
}

tokio::task_local! {
    /// The original caller of the call that this task is handling.
    static ORIGIN: Origin;
}

/// Returns the name of the original caller of the current call, or `None` outside a call.
pub(crate) fn who() -> Option<String> {
    ORIGIN.try_with(|origin| origin.name.clone()).ok()
}

/// Returns the original caller of the current call. A caller with a certificate is always known,
/// even if the call was relayed.
pub(crate) fn original_caller() -> Option<Caller> {
    ORIGIN.try_with(|origin| origin.caller.clone()).ok()?
}

/// Runs `call` on behalf of `caller`, or of this ATM itself if `caller` is `None`.
pub(crate) async fn on_behalf_of<T>(
    name: &str,
    caller: Option<Caller>,
    call: impl Future<Output = T>,
) -> T {
    let name = name.to_owned();
    ORIGIN.scope(Origin { name, caller }, call).await
}

/// Returns the reason for refusing a caller whose certificate is revoked.
pub(crate) fn revoked(caller: &Caller) -> String {
    format!("the certificate of {caller} is revoked: ask for a new one")
}

/// Extracts the original caller from the relay header, truncated and without control characters.
fn relayed_caller(value: &http::HeaderValue) -> String {
    let text = String::from_utf8_lossy(value.as_bytes());
    text.chars()
        .take(WHO_MAX)
        .filter(|c| !c.is_control())
        .collect()
}
