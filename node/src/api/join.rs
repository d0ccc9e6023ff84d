//! The Join service, which issues and renews host certificates (ADR-0038).
//!
//! Invariant: a call's token secret or certificate is checked before the call reaches the leader or
//! the log, and before the CA signs anything.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use model::access::joining::HostRole;
use model::server::Names;
use proto::admin::v1::admin_service_server::AdminService as _;
use proto::admin::v1::{AdmitHostRequest, AdmitHostResponse};
use proto::join::v1::{self, join_service_server};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tonic::{Request, Response, Status};
use tracing::info;
use trust::{Authority, Identity, Issued, JoinSerial, KeyError, Role, Stage, Token};

use super::{AdminService, commit, errors, rotation, tokens};
use crate::cluster::Node;
use crate::cluster::rpc::access::{self, Access};
use crate::host::{Caller, ConnectionInfo};

/// The lifetime of a server's or a witness's certificate. The host renews it halfway through, so it
/// may be switched off for half a year.
const KEY_LIFETIME: Duration = Duration::from_hours(365 * 24);

/// The length limit of a name, in bytes (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

const ADDRESSES_MAX: usize = 256;

/// The minimum interval between calls whose token appears expired or revoked. It protects the
/// leader and the audit log from floods.
const DOUBTFUL_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct JoinService {
    admin: AdminService,
    access: Arc<Access>,
    /// Serializes the delays for calls whose token this ATM cannot confirm as valid.
    doubtful: Arc<Mutex<()>>,
}

impl JoinService {
    pub(crate) fn new(admin: AdminService, access: Arc<Access>) -> Self {
        let doubtful = Arc::default();
        Self {
            admin,
            access,
            doubtful,
        }
    }

    /// Rate-limits calls whose token has probably expired or been revoked. Such a token's secret
    /// still verifies, and only the leader can reject it, because this ATM may lag behind.
    async fn delay_if_doubtful(&self, node: &Node, token: &Token) {
        let until_ms = node.read(|state| state.tokens().get(token.id()).map(|it| it.until_ms));
        if until_ms.is_none_or(|until_ms| until_ms <= node.unix_ms()) {
            let _turn = self.doubtful.lock().await;
            sleep(DOUBTFUL_PAUSE).await;
        }
    }

    /// Renews a certificate. The request holds it and the caller's stage.
    fn renew(&self, request: &Request<(impl AsRef<[u8]>, u64)>) -> Result<String, Status> {
        let node = &self.admin.api()?.node;
        let refuse = |why: &str| Err(Status::failed_precondition(why));
        let caller = &ConnectionInfo::find(request.extensions())?.caller;
        let Caller::Certified(who, address, issued) = caller else {
            return refuse("the caller has no certificate");
        };
        let (certificate, stage) = (request.get_ref().0.as_ref(), Stage(request.get_ref().1));
        if Issued::parse(&certificate.into()).ok().as_ref() != Some(&**issued) {
            return refuse("a host can renew only its own certificate");
        }
        // Only an ATM may renew an expired certificate, since ATM certificates work after expiry.
        let now = SystemTime::now();
        if who.role != Role::Peer && issued.invalid_at(now).is_some() {
            return refuse("the certificate has expired: join again");
        }
        let keys = tokens::issuing_keys(node)?;
        if !issued.is_past_half(now) && stage >= keys.stage() {
            return refuse("it is too early: check the clocks");
        }
        // Anybody who has stolen the old CA can forge a certificate with the name of an ATM.
        if who.role == Role::Peer && keys.stage().is_rotating() && !self.access.is_atm(*address, "")
        {
            return refuse("during a rotation, an ATM must call from one of its own addresses");
        }
        if !node.has_caught_up() || !is_listed(node, who) {
            return refuse("this ATM does not know the host from its configuration");
        }
        let renewed = keys.authority().map(|it| it.extend(certificate));
        let Some(Ok(certificate)) = renewed else {
            return refuse("another authority issued the certificate");
        };
        info!(target: "audit", who = %caller, request = "RenewKey", "done");
        Ok(certificate)
    }
}

#[tonic::async_trait]
impl join_service_server::JoinService for JoinService {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let connection = ConnectionInfo::find(request.extensions())?.clone();
        let Caller::Joining(address) = connection.caller else {
            return Err(Status::permission_denied("use `atmctl join`"));
        };
        let (node, request) = (&self.admin.api()?.node, request.into_inner());
        let keys = tokens::issuing_keys(node)?;
        let token = request.token.parse::<Token>().ok();
        let checked = keys.authority().zip(token);
        let Some((authority, token)) = checked.filter(|(it, token)| it.has_made(token)) else {
            let why = format!("{address} tried to join with a wrong token");
            return Err(Status::unauthenticated(self.access.refuse(address, why)));
        };
        let role = token.role().parse::<HostRole>();
        let role = role.map_err(|why| errors::invalid_field("token", why))?;
        if request.name.len().max(request.host_name.len()) > NAME_BYTES_MAX
            || request.addresses.len() > ADDRESSES_MAX
        {
            let why = "a name is too long, or there are too many addresses";
            return Err(Status::invalid_argument(why));
        }
        self.delay_if_doubtful(node, &token).await;
        let admission = Request::new(AdmitHostRequest {
            token_id: token.id().to_owned(),
            role: role.to_string(),
            name: request.name,
            host_name: request.host_name,
            address: address.to_string(),
            addresses: request.addresses,
            dry_run: request.dry_run,
            promotes_server: request.promotes_server,
            attempt: tokens::hash_attempt(&request.attempt),
        });
        // Do not end the connection's probation (the limits on unauthenticated connections),
        // because the token may have been revoked.
        let who = format!("{address} with the token {}", token.id());
        let admitted = access::on_behalf_of(&who, None, self.admin.admit_host(admission));
        // The first ATM of a pair may serve alone for a moment while a slow second one starts.
        let admitted = admitted.await.map_err(commit::retry_if_alone)?.into_inner();
        let serial = JoinSerial::new(token.id(), address);
        let key = (!request.dry_run).then(|| key_file(authority, role, &admitted, serial));
        let key = key.transpose();
        let key = key.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(v1::JoinResponse {
            key: key.unwrap_or_default(),
            name: admitted.name,
            address: admitted.address,
            source: admitted.source,
            added_version: admitted.added_version,
            has_joined: admitted.has_joined,
            error: admitted.error,
            atms: admitted.atms,
            lacks_pool: admitted.lacks_pool,
            unix_ms: node.unix_ms(),
        }))
    }

    async fn renew_server_key(
        &self,
        request: Request<v1::RenewServerKeyRequest>,
    ) -> Result<Response<v1::RenewServerKeyResponse>, Status> {
        let certificate = self.renew(&request.map(|it| (it.certificate, it.stage)))?;
        Ok(v1::RenewServerKeyResponse { certificate }.into())
    }

    async fn renew_atm_key(
        &self,
        request: Request<v1::RenewAtmKeyRequest>,
    ) -> Result<Response<v1::RenewAtmKeyResponse>, Status> {
        let certificate = self.renew(&request.map(|it| (it.certificate, it.stage)))?;
        Ok(v1::RenewAtmKeyResponse { certificate }.into())
    }

    async fn follow_rotation(
        &self,
        request: Request<v1::FollowRotationRequest>,
    ) -> Result<Response<v1::FollowRotationResponse>, Status> {
        let followed = rotation::follow(&self.admin.api()?.node, request.into_inner()).await;
        followed.map(Response::new)
    }
}

/// Returns the content of cluster.key for an admitted host.
fn key_file(
    authority: &Authority,
    role: HostRole,
    host: &AdmitHostResponse,
    serial: JoinSerial,
) -> Result<String, KeyError> {
    let issue = |role, name: &str| {
        authority.issue_to_joiner(&Identity::new(role, name)?, KEY_LIFETIME, serial)
    };
    match role {
        HostRole::Atm => Ok(authority.to_pem()),
        HostRole::Server => issue(Role::Server, &host.name),
        HostRole::Witness if host.server.is_empty() => issue(Role::Peer, &host.name),
        HostRole::Witness => {
            Ok(issue(Role::Peer, &host.name)? + &issue(Role::Server, &host.server)?)
        }
    }
}

/// Returns true if the current configuration lists the certificate's owner in the role that the
/// certificate names.
fn is_listed(node: &Node, who: &Identity) -> bool {
    node.read(|state| {
        state.current().is_some_and(|current| {
            let version = current.resolved();
            if who.role == Role::Peer {
                return version.atms().iter().any(|(name, _)| who.is_named(name));
            }
            let names = Names::from_host(Some(who.name()), "", Vec::new());
            names.server(&version).is_some()
        })
    })
}
