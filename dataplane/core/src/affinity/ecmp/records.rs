//! Requests records for ECMP addresses from the log, and applies the replies (ADR-0037).
//!
//! Invariant: only the reply to the latest request for a key permits forwarding. A reply to an
//! earlier request is not enough, because this ATM may since have asked to leave the record.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::connections::ecmp::{EcmpChange, Outcome, Proposal, RefSet};
use model::ids::ServerId;

use super::{Ecmp, Intent, postpone_hash_commit, proposal};
use crate::affinity::Resolution;
use crate::conntrack::{SyncEvent, SyncState};
use crate::flow::Flow;
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::tracker::context::Context;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, Event, Sink};

/// The delay before retrying a request that was refused or could not be made.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of requests per held packet. A packet needs three requests if the hash table
/// changes twice while it waits.
const REQUESTS_MAX: u8 = 8;
/// The maximum age at which a held SYN may still be assigned a server other than its hashed server.
/// An older SYN may have been retransmitted, and a lagging ATM may have sent the copy to its hashed
/// server. The limit is well below a client's first timeout of 1 s (RFC 6298 §2.1).
const SYN_AGE_MAX: Duration = Duration::from_millis(250);
/// The number of connections retried per call, which takes about 100 µs.
pub(crate) const RETRY_SLICE: usize = 256;

/// The state of a connection whose packets are held.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) intent: Intent,
    /// The first held frame.
    pub(crate) frame: FrameInfo,
    /// The sequence number of the first packet, or `None` if the connection may have begun earlier.
    begins: Option<u32>,
    /// The arrival time of the latest held packet.
    heard: Instant,
    /// The server in the connection's record when the wait began.
    recorded: Option<ServerId>,
    /// The ticket of the request that is in flight.
    ticket: Option<u16>,
    requests: u8,
    /// Set if a held first packet has waited for another ATM to confirm the hash table.
    has_awaited_others: bool,
}

impl Wait {
    pub(crate) fn new(intent: Intent, frame: FrameInfo, segment: &Segment, now: Instant) -> Self {
        let begins = matches!(intent, Intent::Open | Intent::Move | Intent::Trial(_));
        Self {
            intent,
            frame,
            begins: begins.then_some(segment.sequence),
            heard: now,
            recorded: None,
            ticket: None,
            requests: 0,
            has_awaited_others: false,
        }
    }
}

/// The pending connections of ECMP addresses. The pool of held packets bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    by_flow: BTreeMap<Flow, Wait>,
    /// The connections to retry, sorted by due time.
    retries: VecDeque<(Instant, Flow)>,
    last_ticket: u16,
}

impl Waits {
    pub(crate) fn insert(&mut self, flow: Flow, wait: Wait, recorded: Option<ServerId>) {
        self.by_flow.insert(flow, Wait { recorded, ..wait });
    }

    /// Removes a connection, and returns whether it was waiting.
    pub(crate) fn remove(&mut self, flow: Flow) -> bool {
        self.by_flow.remove(&flow).is_some()
    }

    /// Returns whether a lagging ATM may have sent a copy of a held packet to its hashed server.
    pub(crate) fn may_be_hashed(&self, flow: Flow) -> bool {
        let wait = self.by_flow.get(&flow);
        wait.is_some_and(|it| it.has_awaited_others)
    }

    /// Records another packet of a pending connection.
    pub(crate) fn note_packet(&mut self, flow: Flow, segment: &Segment, now: Instant) {
        let Some(wait) = self.by_flow.get_mut(&flow) else {
            return;
        };
        wait.heard = now;
        if segment.protocol == Protocol::Tcp && segment.kind != SegmentKind::Syn {
            // The client is past its handshake, so the held SYN does not open a new connection.
            (wait.begins, wait.intent) = (None, Intent::Known);
        }
    }

    /// Abandons the request in flight, if any, and returns whether the connection is waiting.
    pub(crate) fn retry(&mut self, flow: Flow, now: Instant) -> bool {
        let Some(wait) = self.by_flow.get_mut(&flow) else {
            return false;
        };
        wait.ticket = None;
        self.retries.push_back((now + RETRY_INTERVAL, flow));
        true
    }

    /// Returns a ticket for a request that holds no packet.
    pub(crate) const fn take_ticket(&mut self) -> u16 {
        self.last_ticket = self.last_ticket.wrapping_add(1);
        self.last_ticket
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.retries.front().map(|(due, _)| *due)
    }
}

impl Ecmp {
    /// Requests the record of a pending connection. Retries later if there is no proposal yet, or
    /// if the queue is full.
    pub(super) fn request<S: Sink>(
        &mut self,
        cx: &Context<'_>,
        flow: Flow,
        proposal: Option<Proposal>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let (waits, seen) = (
            &mut self.waits,
            cx.flows.connections.owners().hashing_version,
        );
        let ticket = waits.last_ticket.wrapping_add(1);
        let Some(wait) = waits.by_flow.get_mut(&flow) else {
            return;
        };
        wait.has_awaited_others |= proposal.is_none();
        if let Some(proposal) = proposal
            && permit.share(flow.key(), EcmpChange::Acquire { proposal, ticket }, seen)
        {
            (wait.ticket, wait.requests) = (Some(ticket), wait.requests + 1);
            waits.last_ticket = ticket;
        } else {
            waits.retry(flow, now);
        }
    }

    /// Retries the pending connections that are due, until one is resolved. Each retry decrements
    /// `budget`.
    pub(crate) fn retry_waits(
        &mut self,
        cx: &mut Context<'_>,
        budget: &mut usize,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        while *budget > 0 && self.waits.poll_timeout()? <= now {
            *budget -= 1;
            let (_, flow) = self.waits.retries.pop_front()?;
            let wait = self.waits.by_flow.get(&flow);
            if wait.is_some_and(|wait| wait.ticket.is_none())
                && let Some(resolution) = self.decide_again(cx, flow, false, now, out)
            {
                return Some(resolution);
            }
        }
        None
    }

    /// Makes a new request for a pending connection, or abandons the connection. Refuses the client
    /// if no server is available, or if the connection needs an existing record and `has_no_record`
    /// says that there is none.
    fn decide_again(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        has_no_record: bool,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        let connections = &cx.flows.connections;
        let (id, wait) = (connections.find(flow)?, *self.waits.by_flow.get(&flow)?);
        let entry = &connections[id];
        let recorded = entry.record.is_recorded().then_some(entry.binding.server);
        // If the old record has been replaced, the replacement belongs to the new connection.
        let moves = matches!(wait.intent, Intent::Move | Intent::Trial(_));
        let is_replaced = moves && recorded != wait.recorded;
        let intent = if is_replaced {
            Intent::Open
        } else {
            wait.intent
        };
        let mut permit = match cx.gate.permit(now, out) {
            Ok(permit) => permit,
            Err(fenced) => return Some(Resolution::Drop(id, fenced)),
        };
        let reason = match proposal(cx, flow, intent, recorded, now) {
            Ok(Some(Proposal::Join)) if has_no_record => DropReason::NoConnection,
            Ok(_) if wait.requests >= REQUESTS_MAX => DropReason::RecordRefused,
            Ok(Some(Proposal::Open(server)))
                if now > wait.heard + SYN_AGE_MAX && leaves_hashed_server(cx, flow, server) =>
            {
                DropReason::HoldExpired
            }
            Ok(proposal) => {
                self.request(cx, flow, proposal, now, &mut permit);
                return None;
            }
            Err(reason) => reason,
        };
        if matches!(
            reason,
            DropReason::NoConnection | DropReason::NoServer | DropReason::ServersFull
        ) {
            return Some(Resolution::Refuse(id, wait.frame, reason));
        }
        if wait.begins.is_none() {
            postpone_hash_commit(cx, flow, now, &mut permit);
        }
        Some(Resolution::Drop(id, reason))
    }

    pub(crate) fn apply(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        change: EcmpChange,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        let own = cx.flows.connections.owners().slot(flow.service());
        match change {
            EcmpChange::Record(binding, users) => apply_record(cx, flow, (binding, users), now),
            EcmpChange::Reply {
                slot,
                ticket,
                outcome,
            } => {
                let wait = self.waits.by_flow.get(&flow).copied();
                if let Some(wait) = wait.filter(|it| own == Some(slot) && it.ticket == Some(ticket))
                {
                    return self.apply_reply(cx, flow, wait, outcome, now, out);
                }
            }
            EcmpChange::Contest => {
                if let Some(slot) = own {
                    yield_record(cx, flow, slot, now, out);
                }
            }
            EcmpChange::Postpone => {
                if let Ok(service) = cx.service_mut(flow) {
                    service.hashing.postpone(now);
                }
            }
            EcmpChange::Acquire { .. } | EcmpChange::Release { .. } => {}
        }
        None
    }

    fn apply_reply(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        wait: Wait,
        outcome: Outcome,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<Resolution> {
        let connections = &mut cx.flows.connections;
        let id = connections.find(flow)?;
        let entry = Some(&connections[id]).filter(|entry| entry.record == SyncState::Reopening);
        match (outcome, entry.map(|entry| entry.binding.server)) {
            (Outcome::Granted, Some(server)) => {
                let is_new = wait.recorded != Some(server);
                connections.grant(id, wait.begins.filter(|_| is_new), now);
                self.waits.remove(flow);
                match (is_new, wait.intent) {
                    (true, Intent::Open) => cx.count_opened(flow, server),
                    (true, Intent::Move | Intent::Trial(_)) => {
                        cx.counters.count_event(Event::ConnectionMoved);
                        cx.count_opened(flow, server);
                    }
                    (false, _) | (true, Intent::Known | Intent::Unknown) => {
                        cx.counters.count_event(Event::ConnectionJoined);
                    }
                }
                Some(Resolution::Release(id))
            }
            (Outcome::Retry, _) | (Outcome::Granted, None) => {
                self.waits.retry(flow, now);
                None
            }
            (Outcome::NoRecord, _) => self.decide_again(cx, flow, true, now, out),
            (Outcome::Refused, _) => {
                if let (None, Ok(mut permit)) = (wait.begins, cx.gate.permit(now, out)) {
                    postpone_hash_commit(cx, flow, now, &mut permit);
                }
                Some(Resolution::Drop(id, DropReason::RecordRefused))
            }
        }
    }
}

pub(crate) fn apply_record(
    cx: &mut Context<'_>,
    flow: Flow,
    record: (Binding, RefSet),
    now: Instant,
) {
    let connections = &mut cx.flows.connections;
    let protocol = cx.routing.table.protocol_of(flow);
    if let Some(id) = connections.find_current(flow) {
        connections.apply_ecmp(id, record, now);
    } else if connections
        .adopt(flow, protocol, record, false, now)
        .is_none()
    {
        cx.counters.count_event(Event::RecordIgnored);
    }
}

pub(crate) fn apply_end(cx: &mut Context<'_>, flow: Flow) {
    let connections = &mut cx.flows.connections;
    let Some(id) = connections.find_current(flow) else {
        return;
    };
    match &connections[id] {
        entry if !entry.record.is_recorded() => {}
        entry if entry.waits() => connections.reopened(id),
        entry if entry.record == SyncState::Joining => connections.sync(id, SyncEvent::OpenRefused),
        _ => connections.remove(id),
    }
}

/// Returns whether a TCP connection has a hashed server other than `server`.
fn leaves_hashed_server(cx: &Context<'_>, flow: Flow, server: ServerId) -> bool {
    let service = cx.service(flow);
    service.is_ok_and(|service| {
        let hashed_server = service.hashing.current(flow);
        service.protocol == Protocol::Tcp
            && hashed_server.is_some_and(|hashed_server| hashed_server != server)
    })
}

/// Removes this ATM from the users of a record so that another ATM can replace the record. Does
/// nothing for a busy TCP connection.
fn yield_record(cx: &mut Context<'_>, flow: Flow, slot: u8, now: Instant, out: &mut impl Sink) {
    let connections = &mut cx.flows.connections;
    let found = connections.find_current(flow);
    let Some(id) = found.filter(|id| connections[*id].is_used_by(slot)) else {
        return;
    };
    connections.sync_last_use(id, now, |key| out.last_use(key));
    let is_tcp = cx.routing.table.protocol_of(flow) == Protocol::Tcp;
    let entry = &connections[id];
    let stays = entry.waits() || entry.is_leaving() || (is_tcp && entry.is_busy(now));
    if !stays && let Ok(mut permit) = cx.gate.permit(now, out) {
        cx.flows.end(id, now, &mut permit);
    }
}
