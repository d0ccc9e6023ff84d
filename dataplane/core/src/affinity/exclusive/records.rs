//! Requests and applies sync records for addresses that a single ATM serves (ADR-0002).

use conf::Replication;
use model::Instant;
use model::connections::ecmp::RefSet;
use model::connections::sticky::StickyKey;
use model::connections::{Binding, ConnectionChange};
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

use super::{Exclusive, Opening, replication};
use crate::affinity::Resolution;
use crate::conntrack::{Change, Connections, ExpiryOwner, SyncEvent, SyncState};
use crate::flow::Flow;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{DropReason, Event, Sink};

impl Exclusive {
    /// Requests the records of an admitted connection, and returns the ID of its new entry.
    #[inline(always)]
    pub(crate) fn open<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, opening): (Flow, &Opening),
        first: &Segment,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<u32, DropReason> {
        let now = packet.now;
        if let Some(before) = opening.before {
            // The old connection's close record must precede the new open record in the log.
            self.evict(cx, before, now, permit)?;
            cx.counters.count_event(Event::ConnectionMoved);
        }
        if let Some(displaced) = opening.displaced {
            let event = cx.flows.eviction_event(displaced);
            self.evict(cx, displaced, now, permit)?;
            cx.counters.count_event(event);
        }
        let mut record = opening.record;
        if record == SyncState::Requested {
            // The recorder makes up for a missing record when the bypass has ended.
            let may_skip = cx.routing.table.roles.bypasses_log && !opening.holds;
            if (may_skip && !self.in_doubt.has_capacity_for(flow))
                || !request_open(cx, flow, opening.binding, permit)
            {
                record = may_skip
                    .then_some(SyncState::Local)
                    .ok_or(DropReason::ReplicatorFull)?;
            }
        }
        if record == SyncState::Hashed {
            cx.flows.journal(Change::Hashed(flow));
        }
        let held = opening.holds.then_some(packet);
        let id = cx.open((flow, opening.binding), first, record, held, now)?;
        cx.link(id);
        Ok(id)
    }

    /// Applies a committed open record.
    pub(crate) fn apply_open(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        binding: Binding,
        now: Instant,
    ) -> Option<Resolution> {
        if cx.routing.lacks_route_back(flow, binding) {
            cx.counters.count_event(Event::ClientUnroutable);
        }
        self.evicted.remove(&flow);
        let is_closing = self.in_doubt.apply_open(flow, now);
        let (table, connections) = (&cx.routing.table, &mut cx.flows.connections);
        let Some(id) = connections.find_current(flow) else {
            let is_ours = connections.owners().of(flow.service()) == ExpiryOwner::Local;
            let first_hand = is_ours && cx.gate.check_lease(now).is_ok();
            let record = (binding, RefSet::EXCLUSIVE);
            let id = connections.adopt(flow, table.protocol_of(flow), record, first_hand, now);
            if let Some(id) = id.filter(|_| is_closing && is_ours) {
                connections.leave(id, now);
            }
            bind_client(cx, flow, binding, id.is_some(), now);
            match id {
                Some(id) => cx.link(id),
                None => cx.counters.count_event(Event::RecordIgnored),
            }
            return None;
        };
        if is_closing && connections[id].waits() {
            // The connection keeps waiting, because its own record follows the close record.
            connections.sync(id, SyncEvent::RecordedWhilePending);
            connections.set_binding(id, binding);
            cx.link(id);
            return None;
        }
        cx.flows
            .drop_if_rebound(table, cx.counters, id, flow, binding);
        cx.flows.connections.confirm(id, binding, now);
        cx.link(id);
        let is_open = cx.flows.connections[id].keeps_client();
        bind_client(cx, flow, binding, is_open, now);
        Some(Resolution::Release(id))
    }

    /// Applies a committed close record. If the connection has carried traffic since the record was
    /// requested, it is replicated again instead of being removed.
    pub(crate) fn apply_close<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        now: Instant,
        out: &mut S,
    ) {
        self.evicted.remove(&flow);
        self.in_doubt.apply_close(flow, now);
        let Some(id) = cx.flows.connections.find_current(flow) else {
            return;
        };
        let entry = &cx.flows.connections[id];
        let (binding, record) = (entry.binding, entry.record);
        let lives = entry.is_open() || entry.may_be_alive();
        if record.relies_on_hashing() {
            // The record closes an older connection with the same key.
            return;
        }
        if entry.waits() {
            // The record closes an older connection with the same key.
            return cx.flows.connections.reopened(id);
        }
        let is_ours = cx.flows.connections.owners().of(flow.service()) == ExpiryOwner::Local;
        if is_ours && let Ok(mut permit) = cx.gate.permit(now, out) {
            if record == SyncState::Requested {
                return;
            }
            if lives {
                if permit.open(flow.key(), binding) {
                    cx.counters.count_event(Event::ConnectionReopened);
                    cx.flows.connections.reopened(id);
                } else {
                    cx.flows.connections.sync(id, SyncEvent::OpenRefused);
                }
                return;
            }
        }
        cx.flows.connections.remove(id);
    }

    /// Abandons an open record. If the connection was waiting for the record, it is dropped. If it
    /// is on its hashed server, the request is retried. Otherwise it continues unreplicated.
    pub(crate) fn refuse(&mut self, cx: &mut Context<'_>, id: u32, now: Instant) {
        let connections = &mut cx.flows.connections;
        let entry = &connections[id];
        if entry.waits() {
            cx.flows
                .drop_pending(cx.counters, id, DropReason::RecordRefused);
            self.abandon(&mut cx.flows.connections, id);
            cx.flows.connections.counts_mut().backlog.note_refusal(now);
        } else if entry.record.is_requested() {
            self.in_doubt
                .note_abandoned(entry.flow, entry.binding.server, now);
            connections.sync(id, SyncEvent::OpenRefused);
            if connections[id].record == SyncState::Local && connections[id].is_leaving() {
                connections.remove(id);
            }
        }
    }

    /// Abandons a pending connection. If an earlier connection with the same key is still
    /// committed, the entry stays until that connection is closed. The caller must have taken the
    /// held packets.
    pub(crate) fn abandon(&mut self, connections: &mut Connections, id: u32) {
        let ((flow, binding), record) = (connections[id].owner(), connections[id].record);
        if record.is_recorded() && connections.owners().of(flow.service()) == ExpiryOwner::Local {
            connections.leave(id, connections.latest());
        } else {
            connections.abandon_keeping_record(id);
        }
        self.in_doubt
            .note_abandoned(flow, binding.server, connections.latest());
    }

    /// Abandons the close records in flight for services whose epoch has ended. Restores the
    /// entries of evicted connections, because the next ATM still has them and may use them.
    pub(crate) fn end_epoch(
        &mut self,
        cx: &mut Context<'_>,
        is_over: impl Fn(VirtualServiceId) -> bool,
        now: Instant,
    ) {
        self.in_doubt.end_epoch(&is_over);
        for (flow, binding) in std::mem::take(&mut self.evicted) {
            if !is_over(flow.service()) {
                self.evicted.insert(flow, binding);
                continue;
            }
            let connections = &mut cx.flows.connections;
            let (protocol, record) = (
                cx.routing.table.protocol_of(flow),
                (binding, RefSet::EXCLUSIVE),
            );
            if connections.find(flow).is_none()
                && let Some(id) = connections.adopt(flow, protocol, record, false, now)
            {
                cx.link(id);
            }
        }
    }

    /// Ends a connection and removes it at once, so that a new one can take its key or port.
    pub(crate) fn evict<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        id: u32,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        let entry = &cx.flows.connections[id];
        let ((flow, binding), record) = (entry.owner(), entry.record);
        if !cx.flows.end(id, now, permit) {
            return Err(DropReason::ReplicatorFull);
        }
        if !record.is_local() {
            self.in_doubt.note_evicted(flow, now);
            if record.is_recorded() {
                self.evicted.insert(flow, binding);
            }
        }
        cx.flows.connections.remove(id);
        Ok(())
    }
}

/// Requests records for a new connection that reuses an existing entry. They are needed if the old
/// connection's close is in flight or committed, or if the sticky assignment has expired.
///
/// `was_open` is true if the entry was open before this packet. Returns whether the packet is held.
#[cold]
pub(crate) fn record_reuse<S: Sink>(
    cx: &mut Context<'_>,
    id: u32,
    was_open: bool,
    packet: &Packet<'_>,
    permit: &mut TxPermit<'_, S>,
) -> Result<bool, DropReason> {
    let connections = &mut cx.flows.connections;
    let entry = &connections[id];
    let ((flow, binding), record) = (entry.owner(), entry.record);
    if record.relies_on_hashing() {
        return Ok(false);
    }
    // If the log is stuck, the update follows in the background: serving the client comes first.
    let must_reopen = entry.is_recorded_as_closed()
        && !was_open
        && !connections.counts().backlog.is_log_slow(packet.now)
        && !planted::is(Bug::ReuseNotRecorded);
    let must_stick = !was_open && !connections.sticky().is_recorded(flow, binding.server);
    if must_stick {
        connections
            .sticky_mut()
            .set(flow, binding.server, false, true, packet.now);
    } else if record == SyncState::Committed && !must_reopen {
        return Ok(false);
    }
    match replication(cx.routing.table.service_of(flow.service())?, binding) {
        Replication::Quorum => {}
        Replication::Async if must_stick => {
            let _best_effort = request_open(cx, flow, binding, permit);
            return Ok(false);
        }
        Replication::Async | Replication::None => return Ok(false),
    }
    connections.held.admit(flow.service())?;
    if !request_open(cx, flow, binding, permit) {
        return Err(DropReason::ReplicatorFull);
    }
    cx.counters.count_event(Event::ConnectionReopened);
    cx.flows.connections.reopen_held(id, packet)?;
    Ok(true)
}

/// Restores a client's expired sticky assignment when a SYN matches an entry that may still be in
/// use. The SYN is not held for the record, because a pending entry would lose the protection of
/// `ConnectionTimeout`.
#[cold]
pub(crate) fn stick_again<S: Sink>(
    cx: &mut Context<'_>,
    flow: Flow,
    binding: Binding,
    now: Instant,
    permit: &mut TxPermit<'_, S>,
) -> Result<(), DropReason> {
    let sticky = cx.flows.connections.sticky_mut();
    if sticky.server(flow).is_none() && !sticky.is_recorded(flow, binding.server) {
        sticky.set(flow, binding.server, false, true, now);
        sticky.complete_handshake(flow);
        let service = cx.service(flow)?;
        if replication(service, binding) != Replication::None {
            let _best_effort = request_open(cx, flow, binding, permit);
        }
    }
    Ok(())
}

/// Requests the record of a new connection, after any that its sticky client lacks. Returns false
/// if the queue is full.
fn request_open<S: Sink>(
    cx: &Context<'_>,
    flow: Flow,
    binding: Binding,
    permit: &mut TxPermit<'_, S>,
) -> bool {
    let (sticky, server) = (cx.flows.connections.sticky(), binding.server);
    if let (Some(key), Ok(service)) = (sticky.key_to_bind(flow, server), cx.service(flow))
        && service.hashing.agreed().has_client_servers()
    {
        if !service.hashing.clients.contains(key.client) {
            // A service that has just joined a sticky group still has stored servers of its own.
            let own = StickyKey {
                service: service.id,
                ..key
            };
            let _repeated_if_full =
                permit.change_client(ConnectionChange::ClientServer(own, Some(server)));
        }
        if !sticky.is_recorded(flow, server)
            && !permit.change_client(ConnectionChange::Stick(key, server))
        {
            return false;
        }
    }
    permit.open(flow.key(), binding)
}

/// Binds a sticky client if the replicated state has done so for this committed open record.
fn bind_client(cx: &mut Context<'_>, flow: Flow, binding: Binding, is_open: bool, now: Instant) {
    let has_hashing = cx
        .service(flow)
        .is_ok_and(|it| it.hashing.agreed().has_client_servers());
    if !has_hashing || planted::is(Bug::LateRecordBinds) {
        let sticky = cx.flows.connections.sticky_mut();
        sticky.set(flow, binding.server, true, is_open, now);
    }
}
