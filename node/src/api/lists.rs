//! Streams this ATM's connections and the sticky clients in pages.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use dataplane_core::{Listed, Progress};
use futures_util::{StreamExt, stream};
use model::Prefix;
use model::connections::sticky::StickyKey;
use model::connections::{Binding, ConnectionKey};
use model::ha::ownership::AddressRole;
use model::ids::{ServerId, VirtualServiceId};
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::{clients, convert, errors};
use crate::cluster::Node;

/// The number of entries per response message. Looking up this many connections blocks the
/// dataplane for about 50 microseconds.
pub(super) const PAGE: usize = 1000;

/// The number of entries that the engine scans between two batches, in about 50 microseconds.
const SCAN_STEP: usize = 4096;

/// The response stream of a streaming call.
pub(super) type Pages<T> = stream::BoxStream<'static, Result<T, Status>>;

/// An empty name matches all.
pub(super) struct EntryFilter {
    pub(super) service: String,
    pub(super) server: String,
    pub(super) clients: Option<Prefix>,
    pub(super) translated: Option<SocketAddr>,
    limit: usize,
}

impl EntryFilter {
    pub(super) fn new(
        state: &State,
        (service, server): (String, &str),
        client: &str,
        limit: u64,
    ) -> Result<Self, Status> {
        let server = convert::server_name(state, server);
        convert::known_service(state, &service)?;
        convert::known_server(state, &server)?;
        let clients = clients::client_filter(client)?;
        let limit = match limit {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        Ok(Self {
            service,
            server,
            clients,
            translated: None,
            limit,
        })
    }

    pub(super) fn with_translated(self, text: &str) -> Result<Self, Status> {
        let translated = (!text.is_empty()).then(|| text.parse()).transpose();
        let invalid = |_| errors::invalid_field("translated", "an address with a port");
        let translated = translated.map_err(invalid)?;
        Ok(Self { translated, ..self })
    }

    fn offer(&self, state: &State, service: VirtualServiceId, server: ServerId) -> bool {
        let is_service = || state.services().get(&service).map(|entry| &entry.name);
        let is_server = || state.servers().get(&server).map(|entry| &entry.name);
        (self.service.is_empty() || is_service() == Some(&self.service))
            && (self.server.is_empty() || is_server() == Some(&self.server))
    }
}

/// Lists the connections that this ATM forwards or, with `local`, the records in its replica.
pub(super) async fn list_connections(
    node: &Arc<Node>,
    request: v1::ListConnectionsRequest,
) -> Result<Pages<v1::ListConnectionsResponse>, Status> {
    let (state, _) = node.state_machine.state();
    let (service, server) = (request.service, &request.server);
    let wanted = EntryFilter::new(&state, (service, server), &request.client, request.limit)?;
    let wanted = wanted.with_translated(&request.translated)?;
    let is_wanted = |(key, binding): &(ConnectionKey, Binding)| {
        let translated = || {
            state
                .servers()
                .get(&binding.server)?
                .translated(binding.source_port)
        };
        wanted.clients.is_none_or(|it| it.contains(key.client))
            && wanted.offer(&state, key.service, binding.server)
            && wanted.translated.is_none_or(|it| translated() == Some(it))
    };
    // A witness has no engine to scan, so it lists its sync records when it responds in place of
    // the forwarding ATMs.
    let mut found = if request.local || node.is_portless {
        state.connections().iter().filter(is_wanted).collect()
    } else {
        sorted(scan_engine(node, &state, |it| is_wanted(&(it.key, it.binding))).await?).await?
    };
    if !request.states.is_empty() {
        found = in_states(node, &found, &request.states).await?;
    }
    let (token, limit) = (&request.page_token, wanted.limit);
    let total = found.len() as u64;
    let empty = v1::ListConnectionsResponse {
        next_page_token: paginate(&mut found, token, limit, ConnectionKey::rank)?,
        total,
        atms: vec![node.local.name.clone()],
        ..Default::default()
    };
    let first = stream::iter([Ok(empty.clone())]);
    let pages: Vec<Vec<_>> = found.chunks(PAGE).map(<[_]>::to_vec).collect();
    let shared = Arc::new((Arc::clone(node), state));
    let pages = stream::iter(pages).then(move |page| {
        let (shared, mut response) = (Arc::clone(&shared), empty.clone());
        async move {
            let (node, state) = &*shared;
            let mut progress = progress(node, &page).await.into_iter();
            response.connections.extend(page.iter().filter_map(|entry| {
                connection(state, &node.local.name, entry, progress.next().flatten())
            }));
            Ok(response)
        }
    });
    Ok(first.chain(pages).boxed())
}

/// Returns the engine's connections to the addresses that this ATM serves. Includes unrecorded
/// connections.
pub(super) async fn scan_engine(
    node: &Node,
    state: &State,
    is_wanted: impl Fn(&Listed) -> bool,
) -> Result<Vec<Listed>, Status> {
    let (lease, services) = (node.own_lease(state), state.services().iter());
    let served: BTreeSet<VirtualServiceId> = services
        .filter(|(_, it)| state.leases().address_role(it.vip, lease) != AddressRole::None)
        .map(|(id, _)| *id)
        .collect();
    let (mut found, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let engine = &node.engine;
        let step = engine.read(move |forwarder, _| forwarder.list_connections(from, SCAN_STEP));
        let (mut entries, rest) = step.await.map_err(|it| errors::try_again(it.to_string()))?;
        entries.retain(|entry| served.contains(&entry.key.service) && is_wanted(entry));
        found.append(&mut entries);
        next = rest;
    }
    Ok(found)
}

async fn sorted(found: Vec<Listed>) -> Result<Vec<(ConnectionKey, Binding)>, Status> {
    // Sort on another thread, because sorting a million keys would block other calls.
    let sorting = tokio::task::spawn_blocking(move || {
        let mut found = Vec::from_iter(found.into_iter().map(|it| (it.key, it.binding)));
        found.sort_by_cached_key(|(key, _)| key.rank());
        found.dedup_by_key(|(key, _)| *key);
        found
    });
    let sorted = sorting.await;
    sorted.map_err(|_ended| errors::try_again("this ATM is shutting down"))
}

/// Returns the connections of `found` that are in one of `states`.
async fn in_states(
    node: &Node,
    found: &[(ConnectionKey, Binding)],
    states: &[String],
) -> Result<Vec<(ConnectionKey, Binding)>, Status> {
    let is_known = |state: &String| proto::CONNECTION_STATES.contains(&state.as_str());
    if !states.iter().all(is_known) {
        let why = format!("each is one of {}", proto::CONNECTION_STATES.join(", "));
        return Err(errors::invalid_field("states", &why));
    }
    if !node.is_forwarding() {
        let why = "only a forwarding ATM knows the states of connections, and none could be asked";
        return Err(Status::failed_precondition(why));
    }
    let mut kept = Vec::new();
    for page in found.chunks(PAGE) {
        let known = progress(node, page).await;
        for (entry, progress) in page.iter().zip(known) {
            if progress.is_some_and(|it| states.iter().any(|state| state == it.state)) {
                kept.push(*entry);
            }
        }
    }
    Ok(kept)
}

/// Queries the dataplane for the state of the given connections. Returns an empty list on a backup,
/// which sees no packets.
async fn progress(node: &Node, page: &[(ConnectionKey, Binding)]) -> Vec<Option<Progress>> {
    if !node.is_forwarding() {
        return Vec::new();
    }
    let keys = page.iter().map(|(key, _)| *key).collect();
    node.engine.progress(keys).await.unwrap_or_default()
}

/// Lists the sticky clients with their servers.
pub(super) fn list_sticky_clients(
    node: &Node,
    request: v1::ListStickyClientsRequest,
) -> Result<Pages<v1::ListStickyClientsResponse>, Status> {
    let (state, _) = node.state_machine.state();
    let (service, server) = (request.service, &request.server);
    let wanted = EntryFilter::new(&state, (service, server), &request.client, request.limit)?;
    let all = state.sticky().iter().filter_map(|(key, server)| {
        let network = state.sticky_rules().get(key.service)?.network(key.client);
        let is_wanted = wanted.clients.is_none_or(|clients| {
            clients.contains(key.client) || network.contains(clients.address())
        });
        let service = state.services().get(&key.service)?;
        let known = state.servers().get(&server)?;
        let place = ConnectionKey {
            client: key.client,
            service: key.service,
            port: 0,
            vip_port: 0,
        };
        let mut group = state.sticky_rules().group(key.service).iter();
        (is_wanted && group.any(|it| wanted.offer(&state, *it, server))).then(|| {
            (
                place,
                v1::StickyClient {
                    client: network.to_string(),
                    vip: SocketAddr::new(service.vip, service.ports.first()).to_string(),
                    service: service.name.clone(),
                    server: known.name.clone(),
                },
            )
        })
    });
    let mut found: Vec<_> = all.collect();
    let total = found.len() as u64;
    let rank = |ConnectionKey {
                    service, client, ..
                }| StickyKey { service, client }.rank();
    let token = paginate(&mut found, &request.page_token, wanted.limit, rank)?;
    let found: Vec<_> = found.into_iter().map(|(_, client)| client).collect();
    let page = move |clients| {
        Ok(v1::ListStickyClientsResponse {
            clients,
            total,
            next_page_token: token.clone(),
        })
    };
    let pages: Vec<_> = found.chunks(PAGE).map(<[_]>::to_vec).collect();
    let pages = std::iter::once(Vec::new()).chain(pages);
    Ok(stream::iter(pages.map(page)).boxed())
}

/// Keeps the first `limit` entries after `token`, and returns the token of the next page. A token
/// names a key, not a position, so insertions and removals do not shift the pages.
fn paginate<T, R: Ord>(
    found: &mut Vec<(ConnectionKey, T)>,
    token: &str,
    limit: usize,
    rank: impl Fn(ConnectionKey) -> R,
) -> Result<String, Status> {
    if !token.is_empty() {
        let bad =
            |_| errors::invalid_field("page_token", "take the `next_page_token` of an answer");
        let (client, port, service, vip_port) = serde_json::from_str(token).map_err(bad)?;
        let last = rank(ConnectionKey {
            client,
            port,
            service: VirtualServiceId(service),
            vip_port,
        });
        found.drain(..found.partition_point(|(key, _)| rank(*key) <= last));
    }
    let has_more = found.len() > limit;
    found.truncate(limit);
    Ok(found
        .last()
        .filter(|_| has_more)
        .map_or_else(String::new, |(key, _)| page_token(key)))
}

/// Returns the token of the page that follows `key`.
pub(super) fn page_token(key: &ConnectionKey) -> String {
    serde_json::json!([key.client, key.port, key.service.0, key.vip_port]).to_string()
}

/// Converts a connection for the API. Returns `None` if its service or server was just removed.
fn connection(
    state: &State,
    atm: &str,
    (key, binding): &(ConnectionKey, Binding),
    progress: Option<Progress>,
) -> Option<v1::Connection> {
    let service = state.services().get(&key.service)?;
    let server = state.servers().get(&binding.server)?;
    let translated = server.translated(binding.source_port);
    Some(v1::Connection {
        translated: translated.map_or_else(String::new, |it| it.to_string()),
        protocol: service.protocol.as_str().into(),
        client: SocketAddr::new(key.client, key.port).to_string(),
        vip: SocketAddr::new(service.vip, key.vip_port).to_string(),
        service: service.name.clone(),
        server: server.name.clone(),
        server_port: (server.port)
            .or(service
                .server_port
                .filter(|_| server.method == conf::ForwardingMethod::Nat))
            .map_or(0, u32::from),
        state: progress.map_or("", |progress| progress.state).into(),
        idle_ms: progress.map_or(0, |progress| convert::millis(progress.idle)),
        atms: Vec::from_iter(progress.map(|_| atm.to_owned())),
        service_id: key.service.0.into(),
        age_ms: progress.map_or(0, |progress| convert::millis(progress.age)),
    })
}
