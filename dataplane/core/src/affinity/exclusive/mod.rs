//! Decides how to forward packets for addresses that a single ATM serves. A packet goes to the
//! server in its entry, waits for its note (ADR-0066), or goes to its hashed server (ADR-0032).
//! `opening` decides on new connections, `notes` tells the voters, and `records` follows the log.
//!
//! Invariant: a live connection without a note or a record always uses its hashed server in the
//! service's `current` server set.

mod by_kernel;
mod checkpoint;
mod notes;
mod opening;
mod records;
mod takeover;
mod without_notes;

use std::time::Duration;

use conf::{Protocol, Replication};
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::{Decision, Target, schedule};
use crate::flow::Flow;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::nat::{self, NatState};
use crate::table::services::CompiledService;
use crate::tracker::context::Context;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, Sink};
pub(crate) use by_kernel::KernelNote;
use checkpoint::Checkpoints;
use notes::Notes;
use opening::Choice;
pub(crate) use opening::Opening;
use takeover::Takeover;

/// At most 100 TCP connections a second are adopted, after a burst of 1,000. The limit is needed
/// because each adoption writes a record, and forged segments are indistinguishable from real ones.
const ADOPTION_INTERVAL: Duration = Duration::from_millis(10);
const ADOPTION_BURST: u32 = 1000;

/// The policy for the addresses that this ATM forwards alone.
#[derive(Debug)]
pub(crate) struct Exclusive {
    pub(crate) notes: Notes,
    pub(crate) checkpoints: Checkpoints,
    takeover: Takeover,
    /// The quota for connections that get an entry without a handshake.
    pub(crate) adoptions: Limiter,
    pub(crate) nat: NatState,
    /// The time of the next request to mark services as hashed.
    pub(super) next_marking: Option<Instant>,
}

impl Exclusive {
    pub(super) fn new() -> Self {
        Self {
            notes: Notes::default(),
            checkpoints: Checkpoints::default(),
            takeover: Takeover::default(),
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
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        let (connections, now) = (&mut cx.flows.connections, packet.now);
        let Some(id) = connections.find(flow) else {
            return self.decide_new(cx, (flow, None), segment, packet, permit);
        };
        connections.inherit(id);
        if connections[id].is_void() {
            return self.decide_new(cx, (flow, Some(id)), segment, packet, permit);
        }
        let Ok(binding) = connections[id].usable_binding() else {
            // A pending outbound connection has sent nothing yet, so this cannot be a real reply.
            if cx.routing.table.is_outbound(flow) {
                return Err(DropReason::NoConnection);
            }
            connections.check_sequence(id, segment.kind, segment.sequence, now);
            return Ok(Decision::Hold(id));
        };
        if cx.remove_reused_hashed(id, segment) {
            return self.decide_new(cx, (flow, None), segment, packet, permit);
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
        let Some(server) = other else {
            return Ok(Decision::Forward(target));
        };
        // The connection that this one replaces may have a note or a record.
        let is_hashed =
            planted::is(Bug::HashedDespiteRecord) && opening::is_hashed(cx, (flow, server), packet);
        self.admit(
            cx,
            (flow, Choice { server, is_hashed }),
            Some(id),
            now,
            permit,
        )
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
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        let now = packet.now;
        let hashed_server = schedule::hashed_server_of_unknown(&cx.routing.table, flow, now);
        let hashed_server = hashed_server.or_else(|| {
            cx.flows.lost_handshakes.contains(flow, now).then_some(())?;
            cx.service(flow).ok()?.hashing.stable(flow)
        });
        let hashed_server = hashed_server.filter(|it| !collides(cx, flow, *it));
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
                return self.decide(cx, flow, segment, packet, permit);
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
    let (flow, before) = cx.flows.connections[id].owner();
    let server = schedule::pick_server(cx, flow, now)?;
    Ok((server != before.server).then_some(server))
}

/// Returns whether replies from `hashed_server` on this connection would match another connection's
/// entry.
pub(crate) fn collides(cx: &Context<'_>, flow: Flow, hashed_server: ServerId) -> bool {
    let reply = nat::reverse_key(&cx.routing.table, flow, hashed_server.into());
    reply.is_some_and(|reply| cx.flows.connections.find_reverse(&reply).is_some())
}

/// Returns how a connection with this binding is replicated.
fn replication(service: &CompiledService, binding: Binding) -> Replication {
    if binding.source_port.is_some() {
        // A NAT port must be unique in the cluster, so the packet always waits for its note.
        Replication::Quorum
    } else if planted::is(Bug::ConnectionNotReplicated) {
        Replication::None
    } else {
        service.replication
    }
}
