//! Opens connections at addresses that a single ATM serves, and applies their committed records
//! (ADR-0002).

use conf::Replication;
use model::Instant;
use model::connections::ecmp::RefSet;
use model::connections::phase::Update;
use model::connections::{Binding, ConnectionChange};
use model::ids::ServerId;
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
    /// Creates the entry and the notes of an admitted connection, and returns its ID.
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
        if let Some(before) = opening
            .before
            .filter(|id| !cx.flows.connections[*id].is_void())
        {
            cx.flows.evict(before, now, permit);
            cx.counters.count_event(Event::ConnectionMoved);
        }
        if let Some(displaced) = opening.displaced.filter(|id| Some(*id) != opening.before) {
            cx.counters.count_event(cx.flows.eviction_event(displaced));
            cx.flows.evict(displaced, now, permit);
        }
        cx.flows.journal(Change::Opened(flow));
        let held = opening.holds.then_some(packet);
        let id = cx.open((flow, opening.binding), first, opening.record, held, now)?;
        cx.link(id);
        self.stick(cx, (flow, opening.binding.server), now, permit);
        let connections = &mut cx.flows.connections;
        match connections[id].record.is_local() {
            true => {}
            // Only a note overrides an older one, even where records otherwise come first.
            false if connections.noted.contains(id) => self.push_note(connections, id, now),
            false => self.note(cx, id, now, permit),
        }
        Ok(id)
    }

    /// Binds the sticky client of an open connection, if the service has any.
    pub(super) fn stick<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, server): (Flow, ServerId),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let sticky = cx.flows.connections.sticky_mut();
        let Some(key) = sticky.key_to_bind(flow, server) else {
            return;
        };
        sticky.set(key, server, true, now);
        if cx
            .service(flow)
            .is_ok_and(|it| replication(it, server.into()) != Replication::None)
        {
            self.note_client(cx, (key, server), permit);
        }
    }

    /// Returns whether a segment has revived a connection, and no successor would find it yet.
    pub(crate) fn is_unprotected(&self, cx: &Context<'_>, id: u32) -> bool {
        let entry = &cx.flows.connections[id];
        let is_in_flight = matches!(
            entry.record,
            SyncState::Requested | SyncState::CloseRequested
        );
        !entry.is_starting()
            && ((is_in_flight && !cx.flows.connections.noted.contains(id))
                || (entry.needs_note() && self.notes.awaits(id)))
    }

    /// Notes a new connection that reuses an entry, if a successor would not know that it lives.
    /// Returns whether its first packet is held.
    #[cold]
    pub(crate) fn reuse<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        id: u32,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<bool, DropReason> {
        let (entry, now) = (&cx.flows.connections[id], packet.now);
        let ((flow, binding), needs_note) = (entry.owner(), entry.needs_note());
        let is_bound = cx
            .flows
            .connections
            .sticky()
            .is_recorded(flow, binding.server);
        let needs_note = (needs_note || (!is_bound && entry.record.is_recorded()))
            && !planted::is(Bug::ReuseNotRecorded);
        let holds = needs_note && replication(cx.service(flow)?, binding) == Replication::Quorum;
        if !is_bound {
            self.stick(cx, (flow, binding.server), now, permit);
        }
        if needs_note {
            let connections = &mut cx.flows.connections;
            connections.restart_age(id, now);
            if holds {
                // The entry must not stay open without its note, or a repeated SYN would pass.
                let held = self
                    .notes
                    .admit()
                    .and_then(|()| connections.reopen_held(id, packet));
                held.inspect_err(|_| Self::abandon(connections, id))?;
            }
            cx.counters.count_event(Event::ConnectionReopened);
            self.note(cx, id, now, permit);
        }
        Ok(holds)
    }

    /// Restores a client's expired sticky assignment when a SYN matches an entry that may still be
    /// in use. The SYN is not held, because a pending entry would lose the protection of
    /// `ConnectionTimeout`.
    #[cold]
    pub(crate) fn stick_again<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, server): (Flow, ServerId),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        if cx.flows.connections.sticky().server(flow).is_none() {
            self.stick(cx, (flow, server), now, permit);
            cx.flows.connections.sticky_mut().complete_handshake(flow);
        }
    }

    /// Applies a committed open record. The owner closes one that its connection has outlived.
    pub(crate) fn apply_open(
        &mut self,
        cx: &mut Context<'_>,
        (flow, binding): (Flow, Binding),
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        if cx.routing.lacks_route_back(flow, binding) {
            cx.counters.count_event(Event::ClientUnroutable);
        }
        let (table, connections) = (&cx.routing.table, &mut cx.flows.connections);
        let is_ours = connections.owners().of(flow.service()) == ExpiryOwner::Local;
        let Some(id) = connections.find_current(flow) else {
            let first_hand = is_ours && table.stamp.is_none() && cx.gate.check_lease(now).is_ok();
            let record = (binding, RefSet::EXCLUSIVE);
            match connections.adopt(flow, table.protocol_of(flow), record, first_hand, now) {
                Some(id) => cx.link(id),
                None => cx.counters.count_event(Event::RecordIgnored),
            }
            return None;
        };
        let entry = &connections[id];
        let is_outdated = entry.binding != binding || entry.is_leaving();
        let is_closing = entry.record == SyncState::CloseRequested;
        let is_own = !matches!(entry.record, SyncState::Local | SyncState::Committed);
        if is_ours && cx.gate.lease().is_some() && is_own && (is_outdated || is_closing) {
            connections.noted.set_former(flow, Some(binding));
            connections.sync(id, SyncEvent::Opened);
            connections.sync(id, SyncEvent::CloseRequested);
            if !is_closing && let Ok(mut permit) = cx.gate.permit(now, out) {
                let _repeated_if_full = permit.write(ConnectionChange::Close(flow.key()));
            }
            return None;
        }
        // An older note of the key would override this record, so the new note ends the wait.
        if entry.waits() && !is_outdated && self.notes.awaits(id) {
            connections.sync(id, SyncEvent::Opened);
            connections.apply_update(id, Update::default(), now);
            return None;
        }
        connections.confirm(id, binding, now);
        cx.link(id);
        Some(Resolution::Release(id))
    }

    /// Applies a committed close record. The owner keeps a connection that has gone on meanwhile.
    pub(crate) fn apply_close<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        now: Instant,
        out: &mut S,
    ) {
        let connections = &mut cx.flows.connections;
        let found = connections.find_current(flow);
        // Otherwise the record closes an older connection with the same key.
        let Some(id) = found.filter(|id| connections[*id].record.is_recorded()) else {
            return;
        };
        let (entry, is_noted) = (&connections[id], connections.noted.contains(id));
        let lives = entry.is_open() || entry.may_be_alive();
        let is_ours = connections.owners().of(flow.service()) == ExpiryOwner::Local;
        let permit = cx.gate.permit(now, out).ok().filter(|_| is_ours && lives);
        if permit.is_none() && !is_noted && !entry.waits() {
            return connections.remove(id);
        }
        let is_covered = is_noted && entry.record == SyncState::CloseRequested;
        connections.noted.set_former(flow, None);
        connections.sync(id, SyncEvent::Closed);
        if self.takeover.awaits(flow.service()) {
            // A note that is yet to be collected may name another server, and must win.
            connections.noted.insert(id);
        } else if let Some(mut permit) = permit.filter(|_| !is_covered) {
            if !connections[id].waits() {
                cx.counters.count_event(Event::ConnectionReopened);
            }
            self.note(cx, id, now, &mut permit);
        }
    }

    /// Notes that the log has refused an open record. The request is repeated later, unless the
    /// connection was waiting for it.
    pub(crate) fn refuse(cx: &mut Context<'_>, id: u32) {
        let connections = &mut cx.flows.connections;
        connections.sync(id, SyncEvent::OpenRefused);
        if connections[id].waits() && !connections.noted.contains(id) {
            cx.flows
                .drop_pending(cx.counters, id, DropReason::RecordRefused);
            Self::abandon(&mut cx.flows.connections, id);
        }
        cx.flows.connections.remove_if_needless(id);
    }

    /// Abandons a connection whose first packet was not sent. The caller must have taken the held
    /// packets.
    pub(crate) fn abandon(connections: &mut Connections, id: u32) {
        connections.leave(id, connections.latest());
        // Otherwise a stray segment could revive it, and a repeated SYN would then pass at once.
        if !connections[id].record.is_recorded() {
            connections.make_void(id);
        }
        connections.remove_if_needless(id);
    }
}
