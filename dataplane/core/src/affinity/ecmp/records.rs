//! Asks the log for the records of shared addresses, and applies its replies (ADR-0037).
//!
//! Invariant: only the reply to the latest request for a key gives the right to forward. An earlier
//! one may be followed in the log by this ATM's own request to leave.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::{Binding, ConnectionChange};
use model::ids::ServerId;
use model::sharing::{Outcome, SharedChange, Users, Wish};

use crate::affinity::ecmp::Intent;
use crate::conntrack::{Duty, Flow, SegmentKind, SyncState};
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::pipeline::{FlowLabels, Forwarder};
use crate::transport::Segment;
use crate::{DropReason, Event, Sink};

/// The time after which a request that could not be made, or was refused, is decided again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The most requests for one held packet. Two changes of the homes in a row need three.
const REQUESTS_MAX: u8 = 8;
/// A SYN that has waited longer may have been repeated, and the copy may have gone home through an
/// ATM that lagged. This is well below a client's first timeout of 1 s (RFC 6298 §2.1).
const SYN_AGE_MAX: Duration = Duration::from_millis(250);
/// The number of connections decided again per call, which takes about 100 µs.
const RETRY_SLICE: usize = 256;

/// The state of a connection whose packets are held.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) intent: Intent,
    /// The first held frame.
    pub(crate) frame: FrameInfo,
    /// The sequence number of the first packet, unless the connection may have begun earlier.
    begins: Option<u32>,
    /// The arrival of the latest held packet.
    heard: Instant,
    /// The server of the record that the connection had when it began to wait.
    recorded: Option<ServerId>,
    /// The ticket of the request that is in flight.
    ticket: Option<u16>,
    requests: u8,
}

impl Wait {
    pub(crate) fn new(intent: Intent, frame: FrameInfo, segment: &Segment, now: Instant) -> Self {
        let begins = matches!(intent, Intent::Open | Intent::Move);
        Self {
            intent,
            frame,
            begins: begins.then_some(segment.sequence),
            heard: now,
            recorded: None,
            ticket: None,
            requests: 0,
        }
    }
}

/// The pending connections of shared addresses. The pool of held packets bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    by_flow: BTreeMap<Flow, Wait>,
    /// The connections to decide again, each with its time. The times ascend.
    retries: VecDeque<(Instant, Flow)>,
    last_ticket: u16,
}

impl Waits {
    pub(crate) fn insert(&mut self, flow: Flow, wait: Wait, recorded: Option<ServerId>) {
        self.by_flow.insert(flow, Wait { recorded, ..wait });
    }

    /// Returns whether the connection was waiting.
    pub(crate) fn remove(&mut self, flow: Flow) -> bool {
        self.by_flow.remove(&flow).is_some()
    }

    /// Notes a further packet of a pending connection.
    pub(crate) fn note_packet(&mut self, flow: Flow, segment: &Segment, now: Instant) {
        let Some(wait) = self.by_flow.get_mut(&flow) else {
            return;
        };
        wait.heard = now;
        if segment.protocol == Protocol::Tcp && segment.kind != SegmentKind::Syn {
            // The client is past its handshake, so the held SYN is not that of a new connection.
            (wait.begins, wait.intent) = (None, Intent::Known);
        }
    }

    /// Gives up the request in flight, if any, and returns whether the connection is waiting.
    pub(crate) fn retry(&mut self, flow: Flow, now: Instant) -> bool {
        let Some(wait) = self.by_flow.get_mut(&flow) else {
            return false;
        };
        wait.ticket = None;
        self.retries.push_back((now + RETRY_INTERVAL, flow));
        true
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.retries.front().map(|(due, _)| *due)
    }
}

impl Forwarder {
    /// Asks for the record of a pending connection. Without a wish or room in the queue, the
    /// connection is decided again later.
    pub(crate) fn request<S: Sink>(
        &mut self,
        flow: Flow,
        wish: Option<Wish>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let (waits, seen) = (
            &mut self.flows.waits,
            self.flows.connections.duties.homes_version,
        );
        let ticket = waits.last_ticket.wrapping_add(1);
        if let (Some(wait), Some(wish)) = (waits.by_flow.get_mut(&flow), wish)
            && permit.share(flow.key(), SharedChange::Take { wish, ticket }, seen)
        {
            (wait.ticket, wait.requests) = (Some(ticket), wait.requests + 1);
            waits.last_ticket = ticket;
        } else {
            waits.retry(flow, now);
        }
    }

    /// Decides again on the next slice of the pending connections that are due.
    pub(crate) fn retry_waits(&mut self, now: Instant, out: &mut impl Sink) {
        for _ in 0..RETRY_SLICE {
            let waits = &mut self.flows.waits;
            let Some(&(_, flow)) = waits.retries.front().filter(|(due, _)| *due <= now) else {
                return;
            };
            waits.retries.pop_front();
            if waits
                .by_flow
                .get(&flow)
                .is_some_and(|wait| wait.ticket.is_none())
            {
                self.decide_again(flow, false, now, out);
            }
        }
    }

    /// Makes a new request for a pending connection, or gives it up. If it `has_no_record` and
    /// cannot get one, its client is refused.
    fn decide_again(&mut self, flow: Flow, has_no_record: bool, now: Instant, out: &mut impl Sink) {
        let connections = &self.flows.connections;
        let (Some(id), Some(&wait)) = (connections.find(flow), self.flows.waits.by_flow.get(&flow))
        else {
            return;
        };
        let entry = &connections[id];
        let recorded = entry.record.is_recorded().then_some(entry.binding.server);
        // A record that has replaced the old one is that of the new connection.
        let is_replaced = wait.intent == Intent::Move && recorded != wait.recorded;
        let intent = if is_replaced {
            Intent::Open
        } else {
            wait.intent
        };
        let mut permit = match self.gate.permit(now, out) {
            Ok(permit) => permit,
            Err(fenced) => return self.flows.forget_held(&mut self.counters, id, fenced),
        };
        let reason = match self.wish(flow, intent, recorded, now) {
            Ok(Some(Wish::Join)) if has_no_record => DropReason::NoConnection,
            Ok(_) if wait.requests >= REQUESTS_MAX => DropReason::RecordRefused,
            Ok(Some(Wish::Open(server)))
                if now > wait.heard + SYN_AGE_MAX && self.leaves_tcp_home(flow, server) =>
            {
                DropReason::HoldExpired
            }
            Ok(wish) => return self.request(flow, wish, now, &mut permit),
            Err(reason) => reason,
        };
        if matches!(reason, DropReason::NoConnection | DropReason::NoServer) {
            self.refuse_held(id, flow, (wait.frame, reason), now, &mut permit);
        } else if wait.begins.is_none() {
            self.postpone_settle(flow, now, &mut permit);
        }
        self.flows.forget_held(&mut self.counters, id, reason);
    }

    /// Returns whether a TCP connection has a home other than `server`.
    fn leaves_tcp_home(&self, flow: Flow, server: ServerId) -> bool {
        let service = self.routing.table.service_of(flow.service());
        service.is_ok_and(|service| {
            let home = service.homes.current(flow);
            service.protocol == Protocol::Tcp && home.is_some_and(|home| home != server)
        })
    }

    /// Drops the first held packet of a connection, and rejects it as if it had just arrived.
    fn refuse_held<S: Sink>(
        &mut self,
        id: u32,
        flow: Flow,
        (frame, reason): (FrameInfo, DropReason),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let mut bytes = Vec::new();
        if self.flows.connections.next_held(id, &mut bytes).is_none() {
            return;
        }
        self.labels = FlowLabels {
            service: Some(flow.service()),
            server: None,
        };
        self.counters.count_held_dropped(reason, self.labels);
        if let Ok(packet) = Ip::parse_mut(&mut bytes)
            && let Ok(segment) = Segment::parse(&packet)
        {
            self.refuse_sender(&packet, &segment, frame, now, permit);
        }
    }

    /// Applies a committed change if it concerns a shared address. Otherwise it returns the change
    /// that the rules for a single ATM must apply.
    #[inline]
    pub(crate) fn apply_if_shared(
        &mut self,
        change: ConnectionChange,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<ConnectionChange> {
        let duty = self.flows.connections.duties.of(change.service());
        match (change, duty) {
            (ConnectionChange::Shared(key, SharedChange::Record(binding, users)), Duty::All) => {
                let flow = Flow::from_key(&key);
                match self.flows.connections.find_current(flow) {
                    Some(id) => self.flows.connections.entries[id].users = users,
                    None => self.apply_record(flow, (binding, users), now),
                }
                return Some(ConnectionChange::Open(key, binding));
            }
            (ConnectionChange::Shared(key, change), _) => {
                self.apply_shared(Flow::from_key(&key), change, now, out);
            }
            (ConnectionChange::Open(key, binding), Duty::Shared { .. }) => {
                self.apply_record(Flow::from_key(&key), (binding, Users::UNSHARED), now);
            }
            (ConnectionChange::Close(key), Duty::Shared { .. }) => {
                self.apply_end(Flow::from_key(&key))
            }
            (change, _) => return Some(change),
        }
        None
    }

    fn apply_shared(
        &mut self,
        flow: Flow,
        change: SharedChange,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let own = self.flows.connections.duties.slot(flow.service());
        match change {
            SharedChange::Record(binding, users) => self.apply_record(flow, (binding, users), now),
            SharedChange::Reply {
                slot,
                ticket,
                outcome,
            } => {
                let wait = self.flows.waits.by_flow.get(&flow).copied();
                if let Some(wait) = wait.filter(|it| own == Some(slot) && it.ticket == Some(ticket))
                {
                    self.apply_reply(flow, wait, outcome, now, out);
                }
            }
            SharedChange::Contest => {
                if let Some(slot) = own {
                    self.yield_record(flow, slot, now, out);
                }
            }
            SharedChange::Postpone => {
                if let Ok(service) = self.routing.table.service_mut_of(flow.service()) {
                    service.homes.postpone(now);
                }
            }
            SharedChange::Take { .. } | SharedChange::Leave { .. } => {}
        }
    }

    fn apply_record(&mut self, flow: Flow, record: (Binding, Users), now: Instant) {
        let connections = &mut self.flows.connections;
        let protocol = self.routing.table.protocol_of(flow);
        if let Some(id) = connections.find_current(flow) {
            connections.apply_shared(id, record, now);
        } else if connections
            .adopt_shared(flow, protocol, record, now)
            .is_none()
        {
            self.counters.count_event(Event::RecordIgnored);
        }
    }

    fn apply_end(&mut self, flow: Flow) {
        let connections = &mut self.flows.connections;
        let Some(id) = connections.find_current(flow) else {
            return;
        };
        match &connections[id] {
            entry if !entry.record.is_recorded() => {}
            entry if entry.waits() => connections.reopened(id),
            _ => connections.remove(id),
        }
    }

    fn apply_reply(
        &mut self,
        flow: Flow,
        wait: Wait,
        outcome: Outcome,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let connections = &mut self.flows.connections;
        let Some(id) = connections.find(flow) else {
            return;
        };
        let entry = Some(&connections[id]).filter(|entry| entry.record == SyncState::Reopening);
        match (outcome, entry.map(|entry| entry.binding.server)) {
            (Outcome::Granted, Some(server)) => {
                let is_new = wait.recorded != Some(server);
                connections.grant(id, wait.begins.filter(|_| is_new), now);
                self.flows.waits.remove(flow);
                match (is_new, wait.intent) {
                    (true, Intent::Open) => self.counters.count_event(Event::ConnectionOpened),
                    (true, Intent::Move) => {
                        self.counters.count_event(Event::ConnectionMoved);
                        self.counters.count_event(Event::ConnectionOpened);
                    }
                    (false, _) | (true, Intent::Known | Intent::Unknown) => {
                        self.counters.count_event(Event::ConnectionJoined);
                    }
                }
                let permit = self.gate.permit(now, out);
                let (routing, emitter) = (&mut self.routing, &mut self.emitter);
                self.flows
                    .release(routing, emitter, &mut self.counters, id, now, permit);
            }
            (Outcome::Retry, _) | (Outcome::Granted, None) => {
                self.flows.waits.retry(flow, now);
            }
            (Outcome::NoRecord, _) => self.decide_again(flow, true, now, out),
            (Outcome::Refused, _) => {
                self.flows
                    .forget_held(&mut self.counters, id, DropReason::RecordRefused);
                if let (None, Ok(mut permit)) = (wait.begins, self.gate.permit(now, out)) {
                    self.postpone_settle(flow, now, &mut permit);
                }
            }
        }
    }

    /// Leaves a record that another ATM wants to replace, unless its TCP connection is busy.
    fn yield_record(&mut self, flow: Flow, slot: u8, now: Instant, out: &mut impl Sink) {
        let connections = &mut self.flows.connections;
        let found = connections.find_current(flow);
        let Some(id) = found.filter(|id| connections[*id].is_used_by(slot)) else {
            return;
        };
        connections.sync_last_use(id, now, |key| out.last_use(key));
        let is_tcp = self.routing.table.protocol_of(flow) == Protocol::Tcp;
        let entry = &connections[id];
        let stays = entry.waits() || entry.is_leaving() || (is_tcp && entry.is_busy(now));
        if !stays && let Ok(mut permit) = self.gate.permit(now, out) {
            self.flows.end(id, now, &mut permit);
        }
    }
}
