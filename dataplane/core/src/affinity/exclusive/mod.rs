//! Decides how to forward packets for addresses that a single ATM serves (ADR-0032). A packet goes
//! to the server in its entry, waits for a record, or goes to its hashed server unrecorded.
//! `records` handles the log.
//!
//! Invariant: a live connection without a record always uses its hashed server in the service's
//! `current` server set.

mod in_doubt;
pub(crate) mod records;

use std::collections::BTreeMap;
use std::time::Duration;

use conf::{Protocol, Replication};
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::{Decision, Target, schedule};
use crate::conntrack::SyncState;
use crate::flow::Flow;
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::nat::{self, NatState};
use crate::table::services::CompiledService;
use crate::tracker::context::Context;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, Sink};
use in_doubt::Abandoned;
pub(crate) use in_doubt::InDoubt;

/// At most 100 TCP connections a second are adopted, after a burst of 1,000. The limit is needed
/// because each adoption writes a record, and forged segments are indistinguishable from real ones.
const ADOPTION_INTERVAL: Duration = Duration::from_millis(10);
const ADOPTION_BURST: u32 = 1000;

/// The policy for the addresses that this ATM forwards alone.
#[derive(Debug)]
pub(crate) struct Exclusive {
    pub(crate) in_doubt: InDoubt,
    /// Committed connections that have been evicted. Each is kept until the next record for its key
    /// arrives. They remain in the replicated table, which bounds their number.
    pub(crate) evicted: BTreeMap<Flow, Binding>,
    /// The quota for connections that get an entry without a handshake.
    pub(crate) adoptions: Limiter,
    pub(crate) nat: NatState,
    /// The time of the next request to mark services as hashed.
    pub(super) next_marking: Option<Instant>,
}

/// A connection that has been admitted, and has no entry yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opening {
    pub(crate) binding: Binding,
    pub(crate) record: SyncState,
    /// Set if the first packet waits for the record.
    pub(crate) holds: bool,
    /// The existing entry with the same key, which this connection replaces.
    pub(crate) before: Option<u32>,
    /// The existing entry with the same NAT port, which this connection evicts.
    pub(crate) displaced: Option<u32>,
}

impl Exclusive {
    pub(super) fn new() -> Self {
        Self {
            in_doubt: InDoubt::new(),
            evicted: BTreeMap::new(),
            adoptions: Limiter::new(ADOPTION_INTERVAL, ADOPTION_BURST),
            nat: NatState::default(),
            next_marking: None,
        }
    }

    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(crate) fn decide<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        segment: &Segment,
        frame: &FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        let connections = &mut cx.flows.connections;
        let Some(id) = connections.find(flow) else {
            return self.decide_new(cx, flow, segment, frame, now, permit);
        };
        connections.inherit(id);
        let Ok(binding) = connections[id].usable_binding() else {
            // A pending outbound connection has sent nothing yet, so this cannot be a real reply.
            if cx.routing.table.is_outbound(flow) {
                return Err(DropReason::NoConnection);
            }
            connections.check_sequence(id, segment.kind, segment.sequence, now);
            return Ok(Decision::Hold(id));
        };
        if cx.remove_reused_hashed(id, segment) {
            return self.decide_new(cx, flow, segment, frame, now, permit);
        }
        if matches!(segment.kind, SegmentKind::Syn | SegmentKind::Reset)
            && !cx.routing.table.is_outbound(flow)
            && let Some(decision) =
                schedule::challenge(cx, id, segment, now, |key| permit.last_use(key))
        {
            return Ok(decision);
        }
        let service = cx.routing.table.service_of(flow.service())?;
        let hashed_server =
            planted::is(Bug::HashedBeforeEntry).then(|| service.hashing.current(flow));
        let binding = hashed_server.flatten().map_or(binding, Binding::from);
        if service.outbound {
            return Ok(Decision::OutboundReply(id));
        }
        let connections = &mut cx.flows.connections;
        let follows_change = schedule::follows_change(&connections[id], service, segment, now);
        connections.check_sequence(id, segment.kind, segment.sequence, now);
        let moves = match segment.protocol {
            Protocol::Tcp if segment.opens => {
                if !connections[id].counts_for_client()
                    && schedule::check_client_limit(cx, flow, now)?
                {
                    return Ok(Decision::VerifyCount);
                }
                let connections = &mut cx.flows.connections;
                connections.sync_last_use(id, now, |key| permit.last_use(key));
                follows_change
                    || !schedule::reuses_server(connections, id, service, binding.server, now)
            }
            Protocol::Tcp => false,
            Protocol::Udp if service.per_packet => return Decision::per_packet(cx, flow, now),
            Protocol::Udp => !schedule::keeps_udp_flow(&connections[id], service, now),
        };
        let mut target = Target::new(service, segment, Some(id), binding);
        target.may_offload = !moves;
        let other = if moves {
            reschedule(cx, id, now)?
        } else if service.observes(segment.kind) && cx.flows.connections[id].is_starting() {
            cx.observe_handshake(id, segment.kind, true, now)
        } else {
            None
        };
        match other {
            Some(server) => self.admit(cx, (flow, server), Some(id), frame, now, permit),
            None => Ok(Decision::Forward(target)),
        }
    }

    /// Decides how to handle a packet that matches no connection.
    fn decide_new<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        segment: &Segment,
        frame: &FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        if segment.accepts {
            let server =
                schedule::server_of_callback(&cx.routing.table, &cx.flows.connections, flow)?;
            return self.admit(cx, (flow, server), None, frame, now, permit);
        }
        if !segment.opens {
            return self.decide_unknown(cx, flow, segment, frame, now, permit);
        }
        let service = cx.service(flow)?;
        if service.outbound {
            // Only servers open connections on an outbound service.
            return Err(DropReason::NoService);
        }
        if service.per_packet {
            return Decision::per_packet(cx, flow, now);
        }
        if schedule::check_client_limit(cx, flow, now)? {
            return Ok(Decision::VerifyCount);
        }
        let server =
            if let Some(hashed_server) = self.hashed_server_of_datagram(cx, flow, frame, now) {
                cx.service_mut(flow)?.hashing.restart_scan();
                hashed_server
            } else if let Some(hashed_server) = self.hashed_server_of_syn(cx, flow, frame, now) {
                hashed_server
            } else {
                let picked = schedule::pick_server(cx, flow, now)?;
                self.server_of_retransmission(cx, flow).unwrap_or(picked)
            };
        match self.admit(cx, (flow, server), None, frame, now, permit) {
            Err(DropReason::TableFull) => self.overflow_by_hash(cx, flow, frame, now),
            decided => decided,
        }
    }

    /// Returns the server of an abandoned record, if a first packet can avoid a wait by using it.
    fn server_of_retransmission(&self, cx: &Context<'_>, flow: Flow) -> Option<ServerId> {
        let Abandoned::One(server) = self.in_doubt.abandoned(flow) else {
            return None;
        };
        let (service, sticky) = (cx.service(flow).ok()?, &cx.flows.connections.sticky);
        let is_free = sticky.server(flow).is_none_or(|it| it == server);
        (service.replication == Replication::Async && service.takes(server) && is_free)
            .then_some(server)
    }

    /// Admits a connection to `server`. It replaces `before`, a connection with the same flow key.
    fn admit<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, server): (Flow, ServerId),
        before: Option<u32>,
        frame: &FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        self.begin_marking(cx, flow, now);
        let (table, connections) = (&cx.routing.table, &cx.flows.connections);
        let service = cx.service(flow)?;
        let (binding, displaced) = self.nat.bind(table, connections, flow, server, now)?;
        // If this connection replaces or evicts another, the other's record may still be in the
        // log.
        let follows_record =
            before.is_some() || displaced.is_some_and(|id| !connections[id].record.is_local());
        let is_on_hashed_server = (!follows_record || planted::is(Bug::HashedDespiteRecord))
            && self.goes_by_hash(cx, flow, server, frame, now);
        let (record, holds) = match replication(service, binding) {
            _ if is_on_hashed_server => (SyncState::Hashed, false),
            Replication::None => (SyncState::Local, false),
            Replication::Async => {
                let may_lose = !self.in_doubt.abandoned(flow).agrees_with(server);
                (SyncState::Requested, may_lose)
            }
            Replication::Quorum => (SyncState::Requested, true),
        };
        if holds {
            connections.admit_pending(flow.service())?;
        }
        if before.is_none() {
            let has_evicted = cx.flows.make_room(flow.service(), cx.counters, now, permit);
            cx.flows.connections.admit(flow.service(), has_evicted)?;
        }
        if holds && !self.in_doubt.has_capacity_for(flow) {
            return Err(DropReason::PendingFull);
        }
        Ok(Decision::Open(Opening {
            binding,
            record,
            holds,
            before,
            displaced,
        }))
    }

    /// Returns whether a first packet may go to `server` without waiting for a record.
    fn goes_by_hash(
        &self,
        cx: &Context<'_>,
        flow: Flow,
        server: ServerId,
        frame: &FrameInfo,
        now: Instant,
    ) -> bool {
        let Ok(service) = cx.service(flow) else {
            return false;
        };
        let hashing = &service.hashing;
        let is_always_hashed = hashing.may_skip_record()
            && (hashing.stable(flow) == Some(server)
                || (planted::is(Bug::HashingIgnoresNext) && hashing.current(flow) == Some(server)));
        (is_always_hashed && self.may_go_unrecorded(cx, flow, server, frame, now))
            || self.hashed_server_of_datagram(cx, flow, frame, now) == Some(server)
    }

    /// Returns the server for a datagram that has no entry and may belong to an existing flow. A
    /// drain wins over such a flow at once, and any other change of the servers within seconds.
    fn hashed_server_of_datagram(
        &self,
        cx: &Context<'_>,
        flow: Flow,
        frame: &FrameInfo,
        now: Instant,
    ) -> Option<ServerId> {
        let hashed_server = self.healthy_hashed_server(cx, flow, frame, now)?;
        let service = cx.service(flow).ok()?;
        (service.takes(hashed_server)
            && service
                .hashing
                .keeps_on_hashed_server(flow, hashed_server, now))
        .then_some(hashed_server)
    }

    /// Like [`hashed_server_of_datagram`](Self::hashed_server_of_datagram), but regardless of
    /// drains and weights.
    fn healthy_hashed_server(
        &self,
        cx: &Context<'_>,
        flow: Flow,
        frame: &FrameInfo,
        now: Instant,
    ) -> Option<ServerId> {
        let service = cx.service(flow).ok()?;
        if service.protocol != Protocol::Udp {
            return None;
        }
        schedule::hashed_server_of_unknown(&cx.routing.table, flow, now).filter(|hashed_server| {
            service.is_healthy(*hashed_server)
                && self.may_go_unrecorded(cx, flow, *hashed_server, frame, now)
        })
    }

    /// Returns the server for a SYN that has no entry but may belong to an existing connection, as
    /// a retransmission or a forgery. Such a SYN bypasses the scheduler, but counts as a first
    /// packet.
    fn hashed_server_of_syn(
        &self,
        cx: &mut Context<'_>,
        flow: Flow,
        frame: &FrameInfo,
        now: Instant,
    ) -> Option<ServerId> {
        let hashed_server = schedule::hashed_server_of_unknown(&cx.routing.table, flow, now)?;
        if !self.may_go_unrecorded(cx, flow, hashed_server, frame, now) {
            return None;
        }
        let service = cx.routing.table.service_mut_of(flow.service()).ok()?;
        service.end_ejections(now);
        if service.protocol != Protocol::Tcp
            || !service.hashing.has_hashed()
            || !service.takes(hashed_server)
        {
            return None;
        }
        // A newly added server must get its share without waiting for the commit of the hash table.
        if !service
            .hashing
            .keeps_on_hashed_server(flow, hashed_server, now)
        {
            return None;
        }
        let is_log_slow = cx.flows.connections.backlog.is_log_slow(now);
        service.hashing.note_first_packet(is_log_slow, now);
        Some(hashed_server)
    }

    /// Returns whether a new connection may go to `hashed_server` without a record.
    fn may_go_unrecorded(
        &self,
        cx: &Context<'_>,
        flow: Flow,
        hashed_server: ServerId,
        frame: &FrameInfo,
        now: Instant,
    ) -> bool {
        let (table, connections) = (&cx.routing.table, &cx.flows.connections);
        // A NAT connection from an ATM's own host needs a record. Replies to such a host are never
        // matched to a hashed server by hash, because they may belong to health checks.
        let is_from_atm = frame.is_local() || cx.routing.is_atm_address(flow.client());
        if is_from_atm && nat::reverse_key(table, flow, hashed_server.into()).is_some() {
            return false;
        }
        (!self.in_doubt.contains(flow) || planted::is(Bug::HashedDespiteRecord))
            && table
                .server(hashed_server)
                .is_ok_and(|server| server.address != flow.client())
            && (connections.sticky.is_recorded(flow, hashed_server)
                || planted::is(Bug::HashedBeforeBinding))
            && !nat::is_taken(table, connections, flow, hashed_server, now)
    }

    /// Sends a first packet to its hashed server without an entry, because the table is full.
    #[cold]
    fn overflow_by_hash(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        frame: &FrameInfo,
        now: Instant,
    ) -> Result<Decision, DropReason> {
        let service = cx.service(flow)?;
        // Any other server would need a record, for which there is no room.
        let hashed_server = self
            .healthy_hashed_server(cx, flow, frame, now)
            .or_else(|| {
                let hashed_server = service.hashing.stable(flow);
                hashed_server.filter(|hashed_server| {
                    service.takes(*hashed_server)
                        && self.may_go_unrecorded(cx, flow, *hashed_server, frame, now)
                })
            });
        // A connection without an entry could not be counted towards its client's limit.
        let hashed_server = hashed_server
            .filter(|_| service.max_per_client.is_none() && !collides(cx, flow, hashed_server));
        let hashed_server = hashed_server.filter(|_| !planted::is(Bug::OverflowRefused));
        let hashed_server = hashed_server.ok_or(DropReason::TableFull)?;
        self.note_overflow(cx, flow, now);
        Ok(Decision::Forward(Target::untracked(hashed_server)))
    }

    /// Counts a first packet that goes to its hashed server without an entry.
    pub(crate) fn note_overflow(&mut self, cx: &mut Context<'_>, flow: Flow, now: Instant) {
        if let Ok(service) = cx.service_mut(flow) {
            service.hashing.note_overflow(now);
        }
        self.begin_marking(cx, flow, now);
        cx.note_untracked(flow, true, now);
    }

    /// Schedules requests to mark a service as hashed, if its latest first packet requires it.
    fn begin_marking(&mut self, cx: &Context<'_>, flow: Flow, now: Instant) {
        let service = cx.service(flow);
        if service.is_ok_and(|service| service.hashing.needs_mark()) {
            self.next_marking.get_or_insert(now);
        }
    }

    /// Decides how to handle a client's TCP segment that has no entry and does not open a
    /// connection.
    #[cold]
    #[inline(never)]
    fn decide_unknown<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        segment: &Segment,
        frame: &FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        let hashed_server = schedule::hashed_server_of_unknown(&cx.routing.table, flow, now);
        let hashed_server = hashed_server.or_else(|| {
            cx.flows.lost_handshakes.contains(flow, now).then_some(())?;
            cx.service(flow).ok()?.hashing.stable(flow)
        });
        let hashed_server = hashed_server.filter(|_| !collides(cx, flow, hashed_server));
        let hashed_server = hashed_server.ok_or(DropReason::NoConnection)?;
        let target = Target::new(cx.service(flow)?, segment, None, hashed_server.into());
        if !target.resets {
            let quota = &mut self.adoptions;
            if !segment.resets()
                && let Some(id) = cx.adopt(flow, hashed_server, None, quota, now)
            {
                // The previous ATM has seen its FIN. As an open connection, it would count for
                // hours because of its last ACK.
                if cx.service(flow)?.hashing.are_unknown_finished(now) {
                    let fin = SegmentKind::Fin(segment.sequence);
                    cx.flows.connections.touch(id, fin, now);
                }
                return self.decide(cx, flow, segment, frame, now, permit);
            }
            cx.note_untracked(flow, !segment.resets(), now);
        }
        Ok(Decision::Forward(target))
    }
}

/// Reschedules an existing flow. This is needed when a new TCP connection reuses the flow's ports,
/// or when a UDP flow must leave its server. Returns `None` if the flow keeps its server.
#[cold]
fn reschedule(cx: &mut Context<'_>, id: u32, now: Instant) -> Result<Option<ServerId>, DropReason> {
    let entry = &cx.flows.connections[id];
    // Do not reschedule while a sync record is in flight, or the record for the old server could be
    // logged after the record for the new one.
    if entry.record.is_requested() {
        return Ok(None);
    }
    let (flow, before) = entry.owner();
    let server = schedule::pick_server(cx, flow, now)?;
    Ok((server != before.server).then_some(server))
}

/// Returns whether replies from `hashed_server` on this connection would match another connection's
/// entry.
fn collides(cx: &Context<'_>, flow: Flow, hashed_server: Option<ServerId>) -> bool {
    let reply = hashed_server
        .and_then(|hashed_server| nat::reverse_key(&cx.routing.table, flow, hashed_server.into()));
    reply.is_some_and(|reply| cx.flows.connections.find_reverse(&reply).is_some())
}

/// Returns how a connection with this binding is replicated.
fn replication(service: &CompiledService, binding: Binding) -> Replication {
    if binding.source_port.is_some() {
        // A NAT port must be unique in the cluster, so the packet always waits for the record.
        Replication::Quorum
    } else if planted::is(Bug::ConnectionNotReplicated) {
        Replication::None
    } else {
        service.replication
    }
}
