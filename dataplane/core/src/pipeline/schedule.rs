//! Chooses the server of a new connection, by stickiness first and by the scheduler otherwise.

use conf::ForwardingMethod;
use model::Instant;
use model::ids::ServerId;

use crate::DropReason;
use crate::conntrack::{Connections, Flow};
use crate::nat;
use crate::table::services::{CompiledService, ServiceTable};

/// The server of a new connection: the one its client belongs to, else whose turn it is.
pub(super) fn pick_server(
    table: &mut ServiceTable,
    connections: &Connections,
    flow: Flow,
    now: Instant,
) -> Result<ServerId, DropReason> {
    let service = table.service_mut_of(flow.service())?;
    if let Some(server) = connections.sticky.server(flow)
        && service.is_healthy(server)
    {
        return Ok(server);
    }
    let (client, port) = (flow.client(), flow.port());
    let picked = service.picker.pick(client, port, |server| {
        connections.load(flow.service(), server)
    })?;
    // A server wants somebody else when it uses the VIP: a mail server takes itself for a loop.
    let is_itself = table.server(picked)?.address == client;
    if !is_itself && !nat::is_taken(table, connections, flow, picked, now) {
        return Ok(picked);
    }
    let service = table.service_mut_of(flow.service())?;
    let another = service.picker.pick_another(picked, client, port);
    Ok(another.unwrap_or(picked))
}

/// Whether a SYN goes to the server of a known connection. A live one answers it, for the SYN
/// may be forged (RFC 5961 §4); one that is over makes way for a new connection, which is
/// shared out as any other if its server takes no more.
#[cold]
pub(super) fn reuses_server(
    connections: &Connections,
    id: u32,
    service: &CompiledService,
    server: ServerId,
    now: Instant,
) -> bool {
    let entry = connections.get(id);
    if entry.is_some_and(|entry| entry.is_busy(now)) {
        return true;
    }
    let is_over = entry.is_some_and(|entry| entry.is_over() || entry.is_leaving());
    service.serves(server) && (!is_over || service.takes(server))
}

/// Whether a client has all the connections to this service that it may have.
pub(super) fn is_client_full(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
) -> Result<bool, DropReason> {
    let limit = table.service_of(flow.service())?.max_per_client;
    Ok(limit.is_some_and(|limit| connections.client_count(flow) >= limit))
}

/// The server that opened a connection to this client in the VIP's name, as FTP servers do for
/// a transfer in active mode: the client accepts it, and belongs to that server. One behind NAT
/// connects from its own address, so what comes for it is no answer to it.
pub(super) fn server_of_callback(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
) -> Result<ServerId, DropReason> {
    let server = connections.sticky.server(flow);
    let server = server.ok_or(DropReason::NoConnection)?;
    match table.server(server)?.method {
        ForwardingMethod::Nat => Err(DropReason::NoConnection),
        ForwardingMethod::Tunnel | ForwardingMethod::Direct => Ok(server),
    }
}
