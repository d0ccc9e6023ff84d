//! Reports a server's status locally, for `atmctl status` and `systemctl status`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::net::IpAddr;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use model::server::{Method, NodePlan};
use proto::admin::v1 as admin;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::problem::Kind;
use proto::server::v1;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::relay::Relay;
use crate::real_server::wire;
use crate::server_state::add_server_states;

/// One ATM's verdicts on this server.
#[derive(Clone, Debug)]
pub(super) struct Verdicts {
    pub(super) applied_index: u64,
    pub(super) services: Vec<v1::ServiceState>,
}

/// The state that the agent's task publishes.
#[derive(Default)]
pub(super) struct AgentState {
    pub(super) plan: Option<NodePlan>,
    /// The VIPs that are configured on this host.
    pub(super) vips: Vec<IpAddr>,
    pub(super) report: v1::FollowRequest,
    /// The verdicts of each connected ATM.
    pub(super) verdicts: BTreeMap<IpAddr, Verdicts>,
}

/// A read-only handle to the agent's state. As a gRPC service, it answers `GetStatus` of the Admin
/// service, passes `ChangeOwnServer` on, and refers the other calls to the ATMs.
#[derive(Clone)]
pub(crate) struct AgentView(watch::Receiver<AgentState>, Relay);

impl AgentView {
    pub(super) fn channel(relay: Relay) -> (watch::Sender<AgentState>, Self) {
        let (sender, receiver) = watch::channel(AgentState::default());
        (sender, Self(receiver, relay))
    }

    /// Describes the server in one line.
    pub(crate) fn summary(&self) -> String {
        let status = self.0.borrow().status();
        status.assessment.unwrap_or_default().summary
    }

    /// Returns the status, unless `select` names another server.
    fn status(&self, select: &str) -> Result<admin::GetStatusResponse, Status> {
        let status = self.0.borrow().status();
        let is_own = |it: &admin::ServerStatus| it.name == select || it.address == select;
        match select.is_empty() || status.servers.iter().any(is_own) {
            true => Ok(status),
            false => Err(self.refusal()),
        }
    }

    fn refusal(&self) -> Status {
        let state = self.0.borrow();
        let atms = state.plan.iter().flat_map(|plan| &plan.atms);
        let atms: Vec<&str> = atms.map(|(name, _)| name.as_str()).collect();
        Status::failed_precondition(format!(
            "this host is a server and no ATM, so only `atmctl status` and `atmctl server self` \
             work here: run the command on {}, or use --endpoint",
            atms.join(" or ")
        ))
    }
}

impl AgentState {
    fn status(&self) -> admin::GetStatusResponse {
        let mut agent = admin::AgentStatus {
            vips: self.vips.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        for (name, address) in self.plan.iter().flat_map(|plan| &plan.atms) {
            match self.verdicts.contains_key(address) {
                true => agent.connected_atms.push(name.clone()),
                false => agent.unreachable_atms.push(name.clone()),
            }
        }
        let mut servers = self.servers();
        add_server_states(&mut servers, true);
        let part = self.plan.as_ref().and_then(|plan| plan.part.as_ref());
        let name = part.map_or_else(String::new, |part| part.name.clone());
        admin::GetStatusResponse {
            assessment: Some(self.assess(&name, &agent, &servers)),
            answered_by: name,
            config_version: self.report.config_version,
            connections: self.report.connections.unwrap_or_default(),
            servers,
            agent: Some(agent),
            ..Default::default()
        }
    }

    /// Lists this host's `Server` lines, with the verdicts of the most up-to-date ATM.
    fn servers(&self) -> Vec<admin::ServerStatus> {
        let Some(part) = self.plan.as_ref().and_then(|plan| plan.part.as_ref()) else {
            return Vec::new();
        };
        let latest = self.verdicts.values().max_by_key(|it| it.applied_index);
        let mut by_server = BTreeMap::from([(&part.name, Vec::new())]);
        for service in latest.into_iter().flat_map(|it| &it.services) {
            let down = service.failure.clone().map(|reason| admin::CheckFailure {
                reason,
                ..Default::default()
            });
            let services = by_server.entry(&service.server).or_default();
            services.push(admin::ServerServiceStatus {
                name: service.name.clone(),
                healthy: service.healthy,
                weight: service.weight,
                mode: service.mode.clone(),
                down,
                ..Default::default()
            });
        }
        let method = match part.method {
            Method::Tunnel => "tunnel",
            Method::Direct => "direct",
            Method::Nat => "nat",
        };
        let server = |(name, services): (&String, _)| admin::ServerStatus {
            name: name.clone(),
            address: part.address.to_string(),
            method: method.to_owned(),
            services,
            report: Some(wire::report_to_status(&self.report)),
            ..Default::default()
        };
        by_server.into_iter().map(server).collect()
    }

    /// Assesses only this server. The result is critical if it should serve clients but cannot.
    fn assess(
        &self,
        name: &str,
        agent: &admin::AgentStatus,
        servers: &[admin::ServerStatus],
    ) -> admin::Assessment {
        let mut problems = Vec::new();
        let mut add = |level: Level, kind: Kind, host: &str, subject: &str, text| {
            problems.push(admin::Problem {
                level: level.into(),
                kind: kind.into(),
                host: host.to_owned(),
                subject: subject.to_owned(),
                text,
            });
        };
        if servers.is_empty() {
            let text = "this host is not in the configuration: add it, or stop its atmd";
            add(
                Level::Critical,
                Kind::Notice,
                name,
                "server-agent",
                text.to_owned(),
            );
        }
        if !self.report.error.is_empty() {
            let text = format!("the configuration is not applied: {}", self.report.error);
            add(Level::Critical, Kind::Notice, name, "server-agent", text);
        }
        let mut states = Vec::new();
        for server in servers {
            for service in &server.services {
                let (host, subject) = (&server.name, &service.name);
                match &service.down {
                    _ if service.mode != "enabled" => {
                        states.push(format!("{subject} is {}", service.mode));
                    }
                    Some(down) => {
                        let text = format!("{subject} on {host} is down: {}", down.reason);
                        add(Level::Critical, Kind::ServerDown, host, subject, text);
                    }
                    None => {}
                }
            }
        }
        if !self.report.key_error.is_empty() {
            let text = self.report.key_error.clone();
            add(Level::Warning, Kind::Notice, name, "keys", text);
        }
        for atm in &agent.unreachable_atms {
            let text = format!("no connection to the ATM {atm}");
            add(Level::Warning, Kind::AtmUnreachable, atm, "", text);
        }
        let role = match self.report.config_version {
            _ if name.is_empty() => "server".to_owned(),
            0 => format!("server {name}, configured by its own file"),
            version => format!("server {name}, configuration version {version}"),
        };
        let texts = problems.iter().map(|it| it.text.clone()).chain(states);
        let parts: Vec<String> = [role]
            .into_iter()
            .chain(texts.take(SPELLED_OUT_MAX))
            .collect();
        let worst = problems.iter().map(admin::Problem::level).max();
        admin::Assessment {
            level: worst.unwrap_or(Level::Ok).into(),
            summary: parts.join("; "),
            problems,
            ..Default::default()
        }
    }
}

/// The maximum number of problems and admin states listed in the summary.
const SPELLED_OUT_MAX: usize = 3;

impl NamedService for AgentView {
    const NAME: &'static str = admin::admin_service_server::SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for AgentView {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let view = self.clone();
        Box::pin(async move {
            if request.uri().path().ends_with("/ChangeOwnServer") {
                let codec = ProstCodec::<admin::ChangeOwnServerResponse, _>::default();
                let change = service_fn(move |call: Request<admin::ChangeOwnServerRequest>| {
                    let atms = Vec::from_iter(view.0.borrow().verdicts.keys().copied());
                    view.1.clone().change_own_server(atms, call.into_inner())
                });
                return Ok(Grpc::new(codec).unary(change, request).await);
            }
            if !request.uri().path().ends_with("/GetStatus") {
                return Ok(view.refusal().into_http());
            }
            let codec = ProstCodec::<admin::GetStatusResponse, admin::GetStatusRequest>::default();
            let get_status = service_fn(move |call: Request<admin::GetStatusRequest>| {
                ready(view.status(&call.get_ref().select).map(Response::new))
            });
            Ok(Grpc::new(codec).unary(get_status, request).await)
        })
    }
}
