//! Chooses the server for a new connection, using the client's sticky assignment or the scheduler.

use conf::ForwardingMethod;
use model::Instant;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::Decision;
use crate::conntrack::{Admission, Connection, Connections};
use crate::flow::Flow;
use crate::table::services::{CompiledService, ServiceTable};
use crate::tracker::context::Context;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, FiveTuple, nat};

/// Returns a sticky client's server if it is healthy, and otherwise the scheduler's choice.
pub(super) fn pick_server(
    cx: &mut Context<'_>,
    flow: Flow,
    now: Instant,
) -> Result<ServerId, DropReason> {
    let by_hash = cx.note_first_packet(flow, now)?.by_hash;
    pick_by(cx, flow, by_hash, now)
}

/// Like [`pick_server`], for a first packet that has been counted.
pub(super) fn pick_by(
    cx: &mut Context<'_>,
    flow: Flow,
    by_hash: bool,
    now: Instant,
) -> Result<ServerId, DropReason> {
    let (table, connections) = (&mut cx.routing.table, &cx.flows.connections);
    let service = table.service_mut_of(flow.service())?;
    service.end_ejections(now);
    if planted::is(Bug::HashingIgnoresNext)
        && by_hash
        && let Some(hashed_server) = service.hashing.current(flow)
    {
        return Ok(hashed_server);
    }
    if let Some(server) = connections.sticky().server(flow)
        && service.is_healthy(server)
    {
        return Ok(server);
    }
    let (client, port) = (flow.client(), flow.port());
    let load = |server| connections.counts().loads.live(flow.service(), server);
    let picked = service.pick(((client, port), by_hash), load, now)?;
    // Avoid connecting a server to itself through the VIP: a mail server would report a loop.
    let is_itself = table.server(picked)?.address == client;
    let is_taken = nat::is_taken(table, connections, flow, picked, now)
        || nat::may_be_taken(table, connections, flow, picked, now);
    if !is_itself && !is_taken {
        return Ok(picked);
    }
    let service = table.service_mut_of(flow.service())?;
    let another = service.picker(by_hash).pick_another(picked, client, port);
    let another = another.filter(|it| service.takes(*it) && service.has_room(*it, load(*it)));
    Ok(another.unwrap_or(picked))
}

/// Returns whether a SYN that matches an existing connection should go to the same server.
///
/// An open connection keeps a healthy server, because the SYN may be forged (RFC 5961 §4). If the
/// connection is known to be closed, two more conditions apply: the server must accept new
/// connections, and the client must not have become sticky to another server.
#[cold]
pub(super) fn reuses_server(
    connections: &Connections,
    id: u32,
    service: &CompiledService,
    server: ServerId,
    now: Instant,
) -> bool {
    let entry = &connections[id];
    // An inherited entry only looks busy, because its timer has begun with the takeover.
    if entry.is_busy(now) && !entry.is_inherited() {
        return true;
    }
    // A removed server is not known to be down. If it is, the client's next SYN leaves it.
    if entry.may_have_foreign_syn(now) && !service.offers(server) {
        return true;
    }
    let is_over = (entry.is_over() && !entry.may_be_alive()) || entry.is_leaving();
    let sticky = connections.sticky().server(entry.flow);
    let has_moved = sticky.is_some_and(|sticky| sticky != server && service.is_healthy(sticky));
    let load = connections.counts().loads.live(service.id, server);
    let takes = service.takes(server) && (sticky.is_some() || service.has_room(server, load));
    service.serves(server) && (!is_over || (takes && !has_moved))
}

/// Challenges a SYN whose connection should be scheduled, unless the entry's connection is still
/// alive (ADR-0016). Also takes a client's RST that answers the ATM. Returns `None` for all other
/// segments.
#[cold]
pub(super) fn challenge(
    cx: &mut Context<'_>,
    id: u32,
    segment: &Segment,
    now: Instant,
    last_use: impl Fn(&FiveTuple) -> Option<Instant>,
) -> Option<Decision> {
    let connections = &mut cx.flows.connections;
    if segment.resets() {
        let is_answer = connections.accept_answer(id, segment.sequence, now);
        return is_answer.then_some(Decision::Challenge(None));
    }
    let (flow, binding) = connections[id].owner();
    let service = cx.routing.table.service_of(flow.service()).ok()?;
    // A new connection would be hashed to the same server, so the kernel forwards such a SYN too.
    let stays = connections[id].is_hashed()
        && service.hashing.opens_by_hash(now)
        && service.hashing.stable(flow) == Some(binding.server);
    let would_move = !service.takes(binding.server) || (now < service.reschedules_until && !stays);
    if !would_move || !service.serves(binding.server) {
        return None;
    }
    connections.sync_last_use(id, now, last_use);
    let is_doubtful = connections[id].is_doubtful(segment.sequence, now);
    is_doubtful.then(|| Decision::Challenge(Some(connections.challenge(id, segment.sequence, now))))
}

/// Returns whether a segment opens a new connection on the ports of a closed one, soon after a
/// change of the servers or their weights, or after a challenge. Call this before checking its
/// sequence number.
#[inline]
pub(super) fn follows_change(
    entry: &Connection,
    service: &CompiledService,
    segment: &Segment,
    now: Instant,
) -> bool {
    segment.kind == SegmentKind::Syn
        && (entry.may_move_after_challenge(now)
            || (now < service.reschedules_until
                && entry.is_reused_after_pause(segment.sequence, now)))
}

/// Returns whether a datagram that matches an existing flow should go to the same server. After a
/// finished exchange it may begin a new flow, so the server must then take new connections.
#[inline]
pub(super) fn keeps_udp_flow(entry: &Connection, service: &CompiledService, now: Instant) -> bool {
    match entry.is_finished_exchange(now) {
        true => service.takes(entry.binding.server),
        false => service.is_healthy(entry.binding.server),
    }
}

/// Enforces `max-per-client=` for a new connection. Returns true if the client's count must be
/// verified first, and fails with `ClientFull` if it has been.
#[inline]
pub(super) fn check_client_limit(
    cx: &Context<'_>,
    flow: Flow,
    now: Instant,
) -> Result<bool, DropReason> {
    let limit = cx.service(flow)?.max_per_client;
    let clients = &cx.flows.connections.counts().clients;
    match limit.map(|limit| clients.admission(flow, limit, now)) {
        None | Some(Admission::Admit) => Ok(false),
        Some(Admission::Verify) => Ok(true),
        Some(Admission::Refuse) => Err(DropReason::ClientFull),
    }
}

/// Returns the server that should receive a client's SYN-ACK: the client's sticky server.
///
/// Servers may connect to a client from the VIP, as in active-mode FTP. A server behind NAT
/// connects from its own address instead, so a SYN-ACK for the VIP is never meant for it.
pub(super) fn server_of_callback(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
) -> Result<ServerId, DropReason> {
    let server = connections.sticky().server(flow);
    let server = server.ok_or(DropReason::NoConnection)?;
    match table.server(server)?.method {
        ForwardingMethod::Nat => Err(DropReason::NoConnection),
        ForwardingMethod::Tunnel | ForwardingMethod::Direct => Ok(server),
    }
}

/// Returns the hashed server of a flow without an entry, if the flow could be a live connection.
pub(crate) fn hashed_server_of_unknown(
    table: &ServiceTable,
    flow: Flow,
    now: Instant,
) -> Option<ServerId> {
    if planted::is(Bug::UnknownPacketRefused) {
        return None;
    }
    let service = table.service_of(flow.service()).ok()?;
    service.hashing.hashed_server_of_unknown(flow, now)
}
