//! Serves the HTTPS port: the console's files, its sessions, and the API (ADR-0039).
//!
//! Invariant: another site cannot make a browser call the API (CSRF), even if that browser has a
//! client certificate.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::http::uri::Authority;
use hyper::{Method, StatusCode, header};
use proto::admin::OPENAPI;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Status;
use tracing::info;
use trust::Role;

use super::Web;
use super::failure::Failure;
use super::server::{self, HttpResponse, JSON, READ_MAX, Request};
use crate::cluster::rpc::access::{Sessions, Tls};
use crate::host::{Caller, listener};

/// Lists files from the `page` directory, with their names and contents.
macro_rules! page {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

const FILES: &[(&str, &str)] = page![
    "cluster.js",
    "configuration.js",
    "connections.js",
    "console.css",
    "console.js",
    "dialogs.js",
    "elements.js",
    "events.js",
    "index.html",
    "overview.js",
    "services.js",
    "session.js"
];

/// The size limit of a login request, in bytes.
const LOGIN_BYTES_MAX: usize = 4 << 10;

#[derive(Deserialize)]
struct LoginRequest {
    ticket: Option<String>,
}

/// The client at the other end of a connection.
struct Client {
    from: IpAddr,
    /// The owner of the client certificate, if one was presented.
    certified: Option<Caller>,
    tls: Arc<Tls>,
}

/// The proof of a caller's identity. It can become invalid during a call.
pub(super) enum Credential {
    /// A bearer token, and the address that sent it.
    Token(String, IpAddr),
    /// The owner of a client certificate, and the server that verified it.
    Certificate(Caller, Arc<Tls>),
}

impl Credential {
    pub(super) fn is_token(&self) -> bool {
        matches!(self, Self::Token(..))
    }

    /// Authenticates the caller, but does not check their permissions.
    pub(super) fn caller(&self, sessions: &Sessions) -> Result<Caller, Status> {
        match self {
            Self::Token(token, from) => match sessions.find(token) {
                // The audit log must show where the token is used, not where it was created.
                Some(Caller::Certified(who, _, issued)) => {
                    Ok(Caller::Certified(who, *from, issued))
                }
                Some(Caller::User(name)) => Ok(Caller::User(format!("{name} from {from}"))),
                Some(caller @ (Caller::Host(_) | Caller::Unprivileged(_) | Caller::Joining(_))) => {
                    Ok(caller)
                }
                None => Err(Status::unauthenticated(
                    "the token has expired or is not from this ATM: run `atmctl console --token`",
                )),
            },
            Self::Certificate(caller, tls) if sessions.is_current(tls) => Ok(caller.clone()),
            Self::Certificate(..) => Err(Status::unauthenticated(
                "this ATM has new certificates: connect again",
            )),
        }
    }
}

impl Web {
    pub(super) async fn serve_connection(self: Arc<Self>, stream: TcpStream, from: IpAddr) {
        let handshake = async {
            let tls = self.sessions.tls().await?;
            Some((tls.https.accept(stream).await.ok()?, tls))
        };
        let Ok(Some(((shown, stream), tls))) = timeout(READ_MAX, handshake).await else {
            return listener::count_refusal();
        };
        let certified =
            shown.and_then(|it| Some(Caller::Certified(it.identity.clone()?, from, it.into())));
        let client = Client {
            from,
            certified,
            tls,
        };
        let (web, client) = (&*self, &client);
        server::serve(stream, server::HalfClose::Cancels, |request| async move {
            let response = web.respond(request, client).await;
            response.unwrap_or_else(Failure::into_response)
        })
        .await;
    }

    async fn respond(&self, request: Request, client: &Client) -> Result<HttpResponse, Failure> {
        let path = request.uri().path().to_owned();
        if let Some(file) = file(&path) {
            return Ok(file);
        }
        if is_from_another_site(&request) {
            return Err(Status::permission_denied("another site may not use this API").into());
        }
        if let Some(method) = path.strip_prefix("/api/v1/") {
            let credential = self.credential(&request, client)?;
            let is_post = request.method() == Method::POST;
            if is_post && !credential.is_token() && !has_json(&request) {
                return Err(Failure::invalid(
                    StatusCode::UNSUPPORTED_MEDIA_TYPE,
                    "send the header `Content-Type: application/json`, as `curl --json` does",
                ));
            }
            return self.call(method, credential, request).await;
        }
        if path != "/session" {
            return Err(Status::not_found("there is no such page: try /api/v1/GetStatus").into());
        }
        if request.method() == Method::POST {
            return self.log_in(request, client).await;
        }
        if request.method() != Method::DELETE {
            return Err(Failure::wrong_method("POST, DELETE"));
        }
        if !token(&request).is_some_and(|token| self.sessions.end(token)) {
            return Err(Status::unauthenticated("there is no session with that token").into());
        }
        Ok(server::response(StatusCode::OK, JSON, "{}\n"))
    }

    /// Returns the request's token if it has one, and otherwise the connection's certificate.
    fn credential(&self, request: &Request, client: &Client) -> Result<Credential, Status> {
        if request.headers().contains_key(header::AUTHORIZATION) {
            let token = token(request).unwrap_or_default();
            return Ok(Credential::Token(token.to_owned(), client.from));
        }
        let Some(caller) = &client.certified else {
            return Err(Status::unauthenticated(
                "present a certificate (curl --cert FILE), or send `Authorization: Bearer TOKEN` \
                 with a token from `atmctl console --token`",
            ));
        };
        if !self.is_own_host(request, &client.tls) {
            return Err(Status::unauthenticated(
                "the URL must have this ATM's address, or a name from its certificate",
            ));
        }
        Ok(Credential::Certificate(
            caller.clone(),
            Arc::clone(&client.tls),
        ))
    }

    /// Exchanges a console link's ticket for a token. Without a ticket, uses the client
    /// certificate.
    async fn log_in(&self, request: Request, client: &Client) -> Result<HttpResponse, Failure> {
        let certificate = self.credential(&request, client).ok();
        let certificate = certificate.filter(|credential| !credential.is_token());
        let body = server::read_json(request, LOGIN_BYTES_MAX).await?;
        let LoginRequest { ticket } = serde_json::from_slice(&body)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let caller = match ticket {
            Some(ticket) => self.sessions.redeem(&ticket),
            None => certificate.and_then(|it| it.caller(&self.sessions).ok()),
        };
        let caller = caller.ok_or_else(|| {
            Status::unauthenticated(
                "run `atmctl console` for a new link; each works once, within five minutes",
            )
        })?;
        self.access
            .authorize(&caller, "/atm.admin.v1.AdminService/OpenConsole")?;
        let token = self.sessions.begin(caller.clone())?;
        let (who, role) = match &caller {
            Caller::Certified(who, ..) => (who.name().to_owned(), who.role),
            Caller::User(_) | Caller::Host(_) | Caller::Unprivileged(_) | Caller::Joining(_) => {
                (caller.to_string(), Role::Admin)
            }
        };
        info!(target: "audit", who, %role, from = %client.from, "opened the console");
        let session = json!({ "token": token, "role": role.to_string(), "who": who });
        Ok(server::response(
            StatusCode::OK,
            JSON,
            format!("{session}\n"),
        ))
    }

    /// Checks the `Host` header, because another site could resolve its own name to this ATM's
    /// address (DNS rebinding).
    fn is_own_host(&self, request: &Request, tls: &Tls) -> bool {
        let host = read_header(request, "host").and_then(|host| Authority::try_from(host).ok());
        let host = host
            .as_ref()
            .map_or("", |host| host.host().trim_matches(['[', ']']));
        host.parse::<IpAddr>().is_ok()
            || self
                .names()
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
            || tls.https.covers(host)
    }
}

fn file(path: &str) -> Option<HttpResponse> {
    let wanted = match path.strip_prefix('/')? {
        "" => "index.html",
        "openapi.json" => return Some(server::response(StatusCode::OK, JSON, OPENAPI)),
        name => name,
    };
    let (name, text) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let kind = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some(_) | None => "text/html; charset=utf-8",
    };
    Some(server::response(StatusCode::OK, kind, *text))
}

/// Returns true if the browser's headers indicate a cross-site request. Scripts cannot forge these
/// headers.
fn is_from_another_site(request: &Request) -> bool {
    let own = format!(
        "https://{}",
        read_header(request, "host").unwrap_or_default()
    );
    let site = read_header(request, "sec-fetch-site");
    read_header(request, "origin").is_some_and(|origin| origin != own)
        || site.is_some_and(|site| !["same-origin", "none"].contains(&site))
}

fn has_json(request: &Request) -> bool {
    let kind = read_header(request, "content-type").and_then(|kind| kind.split(';').next());
    kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(JSON))
}

fn token(request: &Request) -> Option<&str> {
    let (scheme, token) = read_header(request, "authorization")?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

fn read_header<'r>(request: &'r Request, name: &str) -> Option<&'r str> {
    let value = request.headers().get(name)?;
    Some(value.to_str().unwrap_or_default())
}
