//! Serves the web console: its static files, and the Admin service as JSON (ADR-0024).
//!
//! Invariant: every call needs a token in a header. Browsers never add that header on their own, so
//! another site cannot forge a request (CSRF), even if the operator has a client certificate.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::StreamExt;
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::http::uri::Authority;
use hyper::{Method, StatusCode, header};
use proto::admin::v1::admin_service_server::AdminService;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use tracing::info;
use trust::{Keys, Role};

use super::Web;
use super::server::{self, HttpResponse, READ_MAX, Request};
use crate::cluster::rpc::access::Session;
use crate::host::{Caller, listener};

const FILES: [(&str, &str, &str); 3] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_str!("page/index.html"),
    ),
    (
        "/console.js",
        "text/javascript; charset=utf-8",
        include_str!("page/console.js"),
    ),
    (
        "/console.css",
        "text/css; charset=utf-8",
        include_str!("page/console.css"),
    ),
];

/// Size limits for a request body, in bytes. The larger limit fits a 1 MiB configuration.
const BODY_BYTES_MAX: usize = 4 << 10;
const CONFIG_BYTES_MAX: usize = 2 << 20;

/// The caller named by the browser's client certificate, and the keys that verified it.
type Certified<'a> = Option<(&'a Caller, &'a Arc<Keys>)>;

#[derive(Deserialize)]
struct LoginRequest {
    ticket: Option<String>,
}

impl Web {
    pub(super) async fn serve_connection(self: Arc<Self>, stream: TcpStream, from: IpAddr) {
        let Some(keys) = self.sessions.keys() else {
            return;
        };
        let Ok(Ok((shown, stream))) = timeout(READ_MAX, keys.accept_browser(stream)).await else {
            return listener::count_refusal();
        };
        let certified = shown.and_then(|shown| {
            Some(Caller::Certified(
                shown.identity.clone()?,
                from,
                shown.into(),
            ))
        });
        server::serve(stream, |request| {
            self.respond(
                request,
                from,
                certified.as_ref().map(|caller| (caller, &keys)),
            )
        })
        .await;
    }

    async fn respond(
        &self,
        request: Request,
        from: IpAddr,
        certified: Certified<'_>,
    ) -> HttpResponse {
        let path = request.uri().path().to_owned();
        if let Some((_, kind, text)) = FILES.iter().find(|(name, ..)| *name == path) {
            return server::response(StatusCode::OK, kind, *text);
        }
        let read = |name| {
            request
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap_or_default())
        };
        let own = format!("https://{}", read(header::HOST).unwrap_or_default());
        let is_foreign = read(header::ORIGIN).is_some_and(|origin| origin != own);
        let token = read(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
        let session = token.and_then(|token| self.sessions.find(token));
        let respond = match (
            request.method() == Method::POST,
            path.strip_prefix("/api/"),
            session,
        ) {
            _ if is_foreign => Err(Status::permission_denied(
                "another site may not use the console",
            )),
            (true, Some(method), Some(session)) => self.call(&session, method, request).await,
            (true, Some(_), None) => Err(no_session()),
            (true, None, _) if path == "/session" => self.log_in(request, from, certified).await,
            _ => Err(Status::not_found("there is no such page")),
        };
        let (status, body) =
            respond.map_or_else(|status| failure(&status), |body| (StatusCode::OK, body));
        server::response(status, "application/json", body)
    }

    async fn log_in(
        &self,
        request: Request,
        from: IpAddr,
        certified: Certified<'_>,
    ) -> Result<String, Status> {
        let is_for_us = self.is_own_host(&request);
        let LoginRequest { ticket } = parse(&body(request, BODY_BYTES_MAX).await?)?.into_inner();
        // The certificate authority may have been replaced since the TLS handshake.
        let are_current = |keys| {
            self.sessions
                .keys()
                .is_some_and(|now| Arc::ptr_eq(&now, keys))
        };
        let certified = certified
            .filter(|(_, keys)| is_for_us && are_current(keys))
            .map(|(caller, _)| caller.clone());
        let caller = ticket
            .map_or(certified, |ticket| self.sessions.redeem(&ticket))
            .ok_or_else(no_session)?;
        let begin = async { self.sessions.begin(caller.clone()) };
        let token = self.access.call_for(&caller, "OpenConsole", begin).await?;
        let (who, role) = match &caller {
            Caller::Certified(who, ..) => (who.name().to_owned(), who.role),
            Caller::User(_) | Caller::Host(_) | Caller::Unprivileged(_) => {
                (caller.to_string(), Role::Admin)
            }
        };
        info!(target: "audit", who, %role, %from, "opened the console");
        Ok(json!({ "token": token, "role": role.to_string(), "who": who }).to_string())
    }

    /// Checks the `Host` header, because another site can point its name at us (DNS rebinding).
    fn is_own_host(&self, request: &Request) -> bool {
        let host = request.headers().get(header::HOST);
        let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let host = host
            .as_ref()
            .map_or("", |host| host.host().trim_matches(['[', ']']));
        let names = ["localhost", &self.access.name, &self.host.name()];
        host.parse::<IpAddr>().is_ok() || names.iter().any(|name| name.eq_ignore_ascii_case(host))
    }

    async fn call(
        &self,
        session: &Session,
        method: &str,
        request: Request,
    ) -> Result<String, Status> {
        let call = async {
            let most = if method == "ApplyConfig" {
                CONFIG_BYTES_MAX
            } else {
                BODY_BYTES_MAX
            };
            let (admin, body) = (&self.admin, &body(request, most).await?);
            match method {
                "ApplyConfig" => print(admin.apply_config(parse(body)?).await?),
                "ConfirmConfig" => print(admin.confirm_config(parse(body)?).await?),
                "ExplainServer" => print(admin.explain_server(parse(body)?).await?),
                "Failover" => print(admin.failover(parse(body)?).await?),
                "GetConfig" => print(admin.get_config(parse(body)?).await?),
                "GetStatus" => print(admin.get_status(parse(body)?).await?),
                "GetTraffic" => print(admin.get_traffic(parse(body)?).await?),
                "SetServerState" => print(admin.set_server_state(parse(body)?).await?),
                "ListEvents" => {
                    let mut pages = admin.list_events(parse(body)?).await?.into_inner();
                    print(tonic::Response::new(pages.next().await.transpose()?))
                }
                _ => Err(Status::unimplemented("the console has no such call")),
            }
        };
        server::serialize(
            &session.turn,
            self.access.call_for(&session.caller, method, call),
        )
        .await
    }
}

fn no_session() -> Status {
    Status::unauthenticated(
        "run `atmctl console` for a new link; each works once, within five minutes",
    )
}

async fn body(request: Request, most: usize) -> Result<Bytes, Status> {
    match timeout(READ_MAX, Limited::new(request.into_body(), most).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(_)) | Err(_) => Err(Status::invalid_argument(format!(
            "send at most {most} bytes, within {READ_MAX:?}"
        ))),
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<tonic::Request<T>, Status> {
    let message = serde_json::from_slice(body).map(tonic::Request::new);
    message.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn print(respond: tonic::Response<impl Serialize>) -> Result<String, Status> {
    serde_json::to_string(respond.get_ref()).map_err(|error| Status::internal(error.to_string()))
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the page treats all others alike"
)]
fn failure(status: &Status) -> (StatusCode, String) {
    let code = match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound | Code::Unimplemented => StatusCode::NOT_FOUND,
        Code::Aborted => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let violations = status
        .get_details_bad_request()
        .into_iter()
        .flat_map(|bad| bad.field_violations);
    let violations =
        violations.map(|it| json!({ "field": it.field, "description": it.description }));
    let body = json!({ "message": status.message(), "violations": Vec::from_iter(violations) });
    (code, body.to_string())
}
