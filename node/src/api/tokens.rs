//! Creates, lists and revokes join tokens, and admits hosts on the leader (ADR-0038).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use model::access::joining::{Applicant, HostRole, JoinToken, Place, last_member};
use model::access::{init_token, server_file};
use model::command::Control;
use model::config::noted_addresses;
use model::health::{ClusterEvent, EventKind};
use model::server::Resolved;
use proto::admin::v1;
use sha2::{Digest as _, Sha256};
use tonic::Status;
use tracing::info;
use trust::{Authority, JoinSerial, Keys};

use super::commit::{author, await_linearizable, commit, commit_change, require_group};
use super::relay::voter_names;
use super::{Api, config, errors};
use crate::cluster::Node;
use crate::cluster_file::{ClusterFile, ClusterFileError, KnownHosts, peer_address};

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Repeated joins within this time produce only one event, so that a token holder cannot flood the
/// event log.
const REPEAT_MS: u64 = 3600 * 1000;

const LATE: &str = "no quorum committed it in time; it may still take effect: see `atmctl events`";

/// Returns this ATM's certificates if they include the CA.
pub(super) fn issuing_keys(node: &Node) -> Result<Arc<Keys>, Status> {
    let name = &node.local.name;
    let why = match node.channels.keyring().now() {
        Some(keys) if keys.authority().is_some() => return Ok(keys),
        Some(_) => format!("{name} does not have the certificate authority: ask another ATM"),
        None => format!("{name} has no certificates: create them with `atmctl pki init`"),
    };
    Err(Status::failed_precondition(why))
}

/// Records a token. The response lacks the secret, because the leader may not have the CA.
pub(super) async fn create_token(
    node: &Node,
    request: v1::CreateTokenRequest,
) -> Result<v1::CreateTokenResponse, Status> {
    let role = request.role.parse::<HostRole>();
    let role = role.map_err(|why| errors::invalid_field("role", why))?;
    let ttl_ms = match request.ttl_ms {
        0 => DAY_MS,
        ttl_ms if (1000..=365 * DAY_MS).contains(&ttl_ms) => ttl_ms,
        _ => return Err(errors::invalid_field("ttl_ms", "from 1 s to 365 days")),
    };
    if !request.pool.is_empty() {
        if role != HostRole::Server {
            return Err(errors::invalid_field("pool", "only servers have one"));
        }
        let current = node.read(|state| state.current().cloned());
        let current = current.ok_or_else(no_version)?;
        let found = last_member(&current.file, &request.pool);
        found.map_err(|why| errors::invalid_field("pool", &why))?;
    }
    let id = getrandom::u32().map_err(|error| Status::internal(error.to_string()))?;
    let (id, at_ms) = (format!("{id:08x}"), node.unix_ms());
    let token = JoinToken {
        role,
        pool: request.pool,
        until_ms: at_ms + ttl_ms,
        by: author(node, &request.comment)?,
        at_ms,
    };
    let details = Some(describe((&id, &token)));
    let (is_new, _) = commit_change(node, Control::AddToken { id, token }, LATE).await?;
    if !is_new {
        return Err(errors::try_again("the random ID is in use"));
    }
    Ok(v1::CreateTokenResponse {
        details,
        ..Default::default()
    })
}

/// Adds the token's secret to a response from [`create_token`]. Runs on the ATM that the
/// administrator called.
pub(super) fn add_secret(node: &Node, authority: &Authority, to: &mut v1::CreateTokenResponse) {
    if let Some(details) = &to.details {
        to.token = authority.token(&details.role, &details.id).reveal();
        // An ATM that is being removed finds its address only among the members.
        let members = node.state_machine.members();
        let own = members.get(&node.id.0).map_or("", |atm| &atm.address);
        to.endpoint = node.channels.find(&node.local.name, own);
    }
}

pub(super) async fn list_tokens(node: &Node) -> Result<v1::ListTokensResponse, Status> {
    await_linearizable(node).await?;
    let mut tokens: Vec<_> = node.read(|state| state.tokens().iter().map(describe).collect());
    tokens.retain(|token| token.expires_unix_ms > node.unix_ms());
    tokens.sort_by_key(|token| token.expires_unix_ms);
    Ok(v1::ListTokensResponse { tokens })
}

/// Fails unless `id` is a well-formed token ID. The error never includes `id`.
pub(super) fn check_id(id: &str) -> Result<(), Status> {
    if id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let why = "8 hexadecimal digits, as `atmctl token list` prints them";
    Err(errors::invalid_field("id", why))
}

pub(super) async fn revoke_token(
    node: &Node,
    request: v1::RevokeTokenRequest,
) -> Result<v1::RevokeTokenResponse, Status> {
    let revocation = Control::RevokeToken {
        id: request.id.clone(),
        by: author(node, &request.comment)?,
        at_ms: node.unix_ms(),
    };
    let (was_known, _) = commit_change(node, revocation, LATE).await?;
    let why = format!("no token {}: see `atmctl token list`", request.id);
    let revoked = was_known.then_some(v1::RevokeTokenResponse {});
    revoked.ok_or_else(|| Status::not_found(why))
}

/// Decides whether to issue a certificate to a host, and adds a new host to the configuration. The
/// call is idempotent, because a retry finds the host already listed.
pub(super) async fn admit_host(
    api: &Api,
    request: v1::AdmitHostRequest,
) -> Result<v1::AdmitHostResponse, Status> {
    let node = &api.node;
    let parse = |text: &String| {
        let address = text.parse::<IpAddr>();
        address.map_err(|_| errors::invalid_field("address", "not an IP address"))
    };
    let addresses: Result<Vec<IpAddr>, Status> = request.addresses.iter().map(parse).collect();
    let addresses = addresses?;
    let applicant = Applicant {
        name: Some(request.name.as_str()).filter(|name| !name.is_empty()),
        host_name: &request.host_name,
        address: parse(&request.address)?,
        addresses: &addresses,
        promotes_server: request.promotes_server,
    };
    require_group(node)?;
    // A deposed leader may not know that the token has been revoked.
    await_linearizable(node).await?;
    let token = valid_token(node, &request)?;
    let (id, from) = (&request.token_id, applicant.address);
    let serial = JoinSerial::new(id, from).to_string();
    if node.read(|state| state.revoked().contains_key(&serial)) {
        return Err(Status::unauthenticated(format!(
            "the certificate that {from} got with the token {id} is revoked: get a new token with \
             `atmctl token create` on an ATM"
        )));
    }
    let _turn = api.admission_turn.lock().await;
    let (number, file) = node
        .read(|state| {
            let current = state.current()?;
            let version = state.versions().get(&current.number)?;
            Some((
                current.number,
                ClusterFile::in_force(version, &current.file),
            ))
        })
        .ok_or_else(no_version)?;
    let place = applicant.place(&token, &file.resolved(), &file.source);
    let place = place.map_err(Status::failed_precondition)?;
    let mut attempt = String::new();
    if token.is_of_init() {
        attempt = format!(" (attempt {:.16})", request.attempt);
        let mut members = node.state_machine.members().into_values();
        let is_member = members.any(|atm| atm.name == place.name);
        node.read(|state| init_token::check_use(state.events(), id, &place, &attempt, is_member))
            .map_err(|why| {
                Status::failed_precondition(format!(
                    "a token of `atmctl init` {why}: get another with `atmctl token create` on an ATM"
                ))
            })?;
    }
    let outcome = match token.role {
        HostRole::Server => api.servers.agent_outcome(place.address),
        HostRole::Atm | HostRole::Witness => {
            voter_names(node).contains(&place.name).then(String::new)
        }
    };
    if !request.dry_run {
        check_claim(&applicant, &place, outcome.is_some())?;
    }
    let (mut with_host, mut added_version) = (None, 0);
    if let Some(added) = &place.added {
        with_host = Some(check_addition(node, &file, added, &place).await?);
        if !request.dry_run {
            let version = v1::ApplyConfigRequest {
                source: added.clone(),
                expected_version: number.0,
                from_version: number.0,
                comment: format!("a new {} joins", token.role),
                ..Default::default()
            };
            added_version = config::apply_config(api, version).await?.version;
        }
    }
    if !request.dry_run {
        let key = match token.role {
            HostRole::Atm => "the CA's key".to_owned(),
            HostRole::Witness | HostRole::Server => format!("the certificate {serial}"),
        };
        // Truncate the host name, which at up to 253 bytes may not fit into an event.
        let name: String = place.name.chars().take(64).collect();
        let text = format!(
            "{id}, by the {} {name} at {from}{attempt}, for {key}",
            token.role
        );
        record_use(node, text).await?;
    }
    let with_host = with_host.as_ref().unwrap_or(&file);
    let source = match token.role {
        HostRole::Server => server_file::for_server(&with_host.resolved(), &place.name),
        HostRole::Atm | HostRole::Witness if from == place.address => with_host.source.clone(),
        HostRole::Atm | HostRole::Witness => server_file::for_stranger(&with_host.resolved()),
    };
    let source = note_addresses(source, added_version.max(number.0), with_host);
    let pools = with_host.config.server_pools.iter();
    let is_in_pool = pools
        .flat_map(|it| &it.servers)
        .any(|it| it.server == place.name);
    let atms = file.atms().into_iter();
    let atms = atms.filter(|(name, _)| !file.has_witness(name));
    Ok(v1::AdmitHostResponse {
        server: server_at(&file.resolved(), place.address).unwrap_or_default(),
        atms: atms
            .map(|(_, at)| peer_address(at, node.peer_port))
            .collect(),
        name: place.name,
        address: place.address.to_string(),
        source,
        added_version,
        lacks_pool: token.role == HostRole::Server && !is_in_pool,
        has_joined: outcome.is_some(),
        error: outcome.unwrap_or_default(),
    })
}

/// Adds the addresses that `file` has for the names in `source`, and for no others.
fn note_addresses(source: String, version: u64, file: &ClusterFile) -> String {
    let words = conf::words(&source).into_iter().flatten();
    let names = words.map(|it| it.trim_end_matches('.').to_ascii_lowercase());
    let hosts = BTreeMap::from_iter(names.filter_map(|it| file.hosts.get_key_value(&it)));
    match hosts.is_empty() {
        true => source,
        false => noted_addresses::append(&source, version, hosts.into_iter()),
    }
}

/// Hashes the text by which a host marks its retries, so that a reader of the events cannot pose as
/// that host.
pub(super) fn hash_attempt(attempt: &str) -> String {
    let hash = Sha256::digest(attempt);
    String::from_iter(hash.iter().take(8).map(|byte| format!("{byte:02x}")))
}

/// Records a token's use in the event log and in the audit log, which is retained longer. `text`
/// includes the certificate's serial number, which is needed to revoke it if it is stolen.
async fn record_use(node: &Node, text: String) -> Result<(), Status> {
    let (at_ms, kind) = (node.unix_ms(), EventKind::TokenUsed);
    let is_same = |old: &ClusterEvent| {
        old.kind == kind && old.text == text && old.at_ms.abs_diff(at_ms) < REPEAT_MS
    };
    if node.read(|state| state.events().since(0).any(is_same)) {
        return Ok(());
    }
    info!(target: "audit", token = text, "a token was used");
    let used = Control::Note { at_ms, kind, text };
    commit(node, used, LATE).await.map(drop)
}

fn valid_token(node: &Node, request: &v1::AdmitHostRequest) -> Result<JoinToken, Status> {
    check_id(&request.token_id)?;
    let token = node.read(|state| state.tokens().get(&request.token_id).cloned());
    let why = match token.filter(|token| token.role.as_str() == request.role) {
        Some(token) if token.until_ms > node.unix_ms() => return Ok(token),
        Some(_) => "has expired",
        None => "was revoked, or has expired",
    };
    Err(Status::unauthenticated(format!(
        "the token {} {why}: get a new one with `atmctl token create` on an ATM",
        request.token_id
    )))
}

/// Fails if the applicant is not calling from the address of `place`, or if `place` is taken.
fn check_claim(applicant: &Applicant<'_>, place: &Place, is_held: bool) -> Result<(), Status> {
    let Place { name, address, .. } = place;
    let why = if applicant.address != *address {
        format!(
            "{name} must call from {address}, not from {}: name an ATM by an address that it \
             reaches from there without NAT, or copy a certificate from `atmctl pki issue`",
            applicant.address
        )
    } else if is_held {
        format!("{name} has already joined")
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(why))
}

/// Checks that the configuration `added` can be applied and lists the host at its address.
async fn check_addition(
    node: &Node,
    current: &ClusterFile,
    added: &str,
    place: &Place,
) -> Result<ClusterFile, Status> {
    let Place { name, address, .. } = place;
    let refuse = |why| Status::failed_precondition(format!("{name} cannot be added: {why}"));
    if node.read(|state| state.confirmed_commit().is_some()) {
        let why = "the version in force awaits `atmctl config confirm`";
        return Err(refuse(why.to_owned()));
    }
    let known = KnownHosts {
        last: current.hosts.clone(),
        are_kept: true,
    };
    let parsed = ClusterFile::parse("the new version", added.to_owned(), &known).await;
    let file = parsed.map(|it| it.file).map_err(|error| match error {
        // The host must not see the lines of the configuration.
        ClusterFileError::Invalid { logged, .. } => refuse(logged),
        ClusterFileError::Read { .. }
        | ClusterFileError::Unresolved(_)
        | ClusterFileError::Local { .. } => refuse(error.to_string()),
    })?;
    let mut atms = file.atms().into_iter();
    match atms.find(|(atm, at)| atm == name && at != address) {
        Some((_, other)) => Err(refuse(format!(
            "that name resolves to {other}, not {address}"
        ))),
        None => Ok(file),
    }
}

fn server_at(version: &Resolved<'_>, address: IpAddr) -> Option<String> {
    let mut servers = version.config.servers.iter();
    let server = servers.find(|server| version.address(&server.host) == Some(address))?;
    Some(server.name.clone())
}

fn describe((id, token): (&String, &JoinToken)) -> v1::JoinToken {
    v1::JoinToken {
        id: id.clone(),
        role: token.role.to_string(),
        pool: token.pool.clone(),
        expires_unix_ms: token.until_ms,
        created_by: token.by.clone(),
    }
}

fn no_version() -> Status {
    errors::try_again("the cluster has no configuration yet")
}
