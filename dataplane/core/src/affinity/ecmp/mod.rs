//! Decides how to forward packets for ECMP addresses, which several ATMs serve at once (ADR-0037).
//! `records` handles the log's replies.
//!
//! Invariant: a packet is forwarded in only two cases. If this ATM has joined the connection's
//! record, the packet goes to the recorded server. It goes to its hashed server if no ATM can have
//! chosen another server: the slot is not remapped, or this ATM has not confirmed the change yet.

pub(crate) mod records;
mod unmatched;

use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::Binding;
use model::connections::ecmp::{EcmpChange, Proposal};
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::recorder::Recorder;
use super::{Decision, Target, schedule};
use crate::conntrack::{Change, Connection, SyncEvent, SyncState};
use crate::flow::Flow;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::tracker::context::Context;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, Sink};
use records::{Wait, Waits};
use unmatched::UnmatchedFragments;

/// Each quota allows 2,000 connections a second, after a burst of 10,000. A rehash brings many
/// unknown connections at once, but they are indistinguishable from forged segments.
const QUOTA_INTERVAL: Duration = Duration::from_micros(500);
const QUOTA_BURST: u32 = 10_000;
/// The delay between a retransmitted SYN and the search for hashed servers to watch, which limits
/// its rate.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// The policy for the addresses that several ATMs forward.
#[derive(Debug)]
pub(crate) struct Ecmp {
    pub(super) waits: Waits,
    pub(crate) unmatched: UnmatchedFragments,
    /// Rate-limits new entries for unknown connections. Excess packets are forwarded untracked.
    pub(crate) adoptions: Limiter,
    /// Rate-limits log requests for unknown connections. Excess packets are dropped.
    pub(crate) requests: Limiter,
    /// The time of the next search for hashed servers that this ATM would like to avoid.
    pub(super) next_watching: Option<Instant>,
}

/// The reason why a connection needs a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// A connection's first packet. It goes to the recorded server if a record already exists.
    Open,
    /// A first packet that needs a different server from the one in the existing record.
    Move,
    /// A retransmitted SYN that the passive checks move from a suspect to this server.
    Trial(ServerId),
    /// A packet of a connection for which this ATM had an entry.
    Known,
    /// A segment that has no entry and does not open a connection.
    Unknown,
}

impl Ecmp {
    pub(super) fn new() -> Self {
        Self {
            waits: Waits::default(),
            unmatched: UnmatchedFragments::new(),
            adoptions: Limiter::new(QUOTA_INTERVAL, QUOTA_BURST),
            requests: Limiter::new(QUOTA_INTERVAL, QUOTA_BURST),
            next_watching: None,
        }
    }

    pub(crate) fn decide<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        recorder: &Recorder,
        flow: Flow,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        if cx.service(flow)?.per_packet {
            return Decision::per_packet(cx, flow, now);
        }
        let mut found = cx.flows.connections.find_current(flow);
        if let Some(id) = found {
            if cx.flows.connections[id].waits() {
                self.waits.note_packet(flow, segment, now);
                return Ok(Decision::Hold(id));
            }
            if cx.remove_reused_hashed(id, segment) {
                found = None;
            } else if matches!(segment.kind, SegmentKind::Syn | SegmentKind::Reset)
                && let Some(decision) =
                    schedule::challenge(cx, id, segment, now, |key| permit.last_use(key))
            {
                return Ok(decision);
            } else if segment.kind == SegmentKind::Syn {
                cx.flows
                    .connections
                    .sync_last_use(id, now, |key| permit.last_use(key));
            }
        }
        if let Some(server) = found.and_then(|id| self.observe(cx, id, segment, now)) {
            return Ok(Decision::Request(found, Intent::Trial(server)));
        }
        let (table, connections) = (&cx.routing.table, &cx.flows.connections);
        let service = table.service_of(flow.service())?;
        let begins = segment.opens && !found.is_some_and(|id| connections[id].counts_for_client());
        let entry = found.map(|id| (id, &connections[id]));
        let continues = segment.protocol == Protocol::Udp && entry.is_some();
        if begins && !continues && schedule::check_client_limit(cx, flow, now)? {
            return Ok(Decision::VerifyCount);
        }
        let keeps = |id, server| match segment.protocol {
            Protocol::Tcp => {
                !segment.opens
                    || (schedule::reuses_server(connections, id, service, server, now)
                        && !schedule::follows_change(&connections[id], service, segment, now))
            }
            Protocol::Udp => schedule::keeps_udp_flow(&connections[id], service, now),
        };
        let intent = if let Some((id, entry)) = entry.filter(|(_, it)| it.record.is_recorded()) {
            let binding = entry.binding;
            let has_joined = matches!(entry.record, SyncState::Joining | SyncState::Joined)
                || planted::is(Bug::ForwardWithoutJoin);
            match keeps(id, binding.server) {
                true if has_joined => return forward(cx, flow, Some(id), binding, segment, now),
                true if segment.opens => Intent::Open,
                true => Intent::Known,
                false => Intent::Move,
            }
        } else {
            let hashing = &service.hashing;
            // A retransmitted or forged SYN must not move a connection that is known to be alive.
            let is_alive = || {
                entry.is_some_and(|(id, entry)| {
                    let server = entry.binding.server;
                    (entry.is_open() || entry.may_be_alive() || !segment.opens)
                        && hashing.current(flow) == Some(server)
                        && keeps(id, server)
                })
            };
            // Until this ATM confirms the change, every ATM chooses the hashed server.
            let stays = |hashed_server: &ServerId| {
                let has_no_room = recorder.is_refused() && service.serves(*hashed_server);
                (!recorder.has_confirmed(hashing) && (has_no_room || is_alive()))
                    || planted::is(Bug::WatchedIsHashed)
            };
            let hashed_server = hashing.stable(flow);
            if let Some(hashed_server) =
                hashed_server.or_else(|| hashing.current(flow).filter(stays))
            {
                let id = self.hashed_entry(cx, (flow, hashed_server), found, segment, now, permit);
                return forward(cx, flow, id, hashed_server.into(), segment, now);
            }
            match (is_alive(), segment.opens) {
                (true, _) => Intent::Known,
                (false, true) => Intent::Open,
                (false, false) => Intent::Unknown,
            }
        };
        Ok(Decision::Request(found, intent))
    }

    /// Shows a segment to the passive checks. Returns the server that its connection should move
    /// to, if any. Only a record can move it, so the hashed server of a suspect is watched first.
    fn observe(
        &mut self,
        cx: &mut Context<'_>,
        id: u32,
        segment: &Segment,
        now: Instant,
    ) -> Option<ServerId> {
        let entry = Some(&cx.flows.connections[id]).filter(|it| it.is_half_open())?;
        let service = cx.service(entry.flow).ok()?;
        if !service.observes(segment.kind) {
            return None;
        }
        if segment.kind == SegmentKind::Syn {
            self.next_watching.get_or_insert(now + WATCH_DELAY);
        }
        let may_move = entry.record == SyncState::Joined && service.hashing.is_confirmed();
        cx.observe_handshake(id, segment.kind, may_move, now)
    }

    /// Finds or, if allowed, creates the entry of a connection that goes to its hashed server.
    fn hashed_entry<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, hashed_server): (Flow, ServerId),
        found: Option<u32>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<u32> {
        if let Some(id) = found {
            if cx.flows.connections[id].usable_binding() == Ok(hashed_server.into()) {
                return found;
            }
            // The entry belongs to an earlier connection, from before the hash table was committed.
            cx.flows.connections.remove(id);
        }
        if !segment.opens {
            return if segment.resets() {
                None
            } else {
                cx.adopt(flow, hashed_server, None, &mut self.adoptions, now)
            };
        }
        cx.flows.journal(Change::Opened(flow));
        cx.flows.make_room(flow.service(), cx.counters, now, permit);
        let id = cx.open_hashed(flow, hashed_server, segment, now).ok();
        if let (None, Ok(service)) = (id, cx.service_mut(flow)) {
            service.hashing.note_overflow(now);
        }
        id
    }

    /// Holds a packet, and requests its connection's record from the log. `found` is the
    /// connection's entry, if it has one. Returns the expected server, if known.
    #[cold]
    pub(crate) fn wait_for_record<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, found): (Flow, Option<u32>),
        wait: Wait,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Option<ServerId>, DropReason> {
        let (entry, now) = (found.map(|id| &cx.flows.connections[id]), packet.now);
        let recorded = entry
            .filter(|it| it.record.is_recorded())
            .map(|it| it.binding.server);
        if wait.intent == Intent::Unknown && !self.requests.take(now) {
            return Err(DropReason::RecordLimited);
        }
        match wait.intent {
            Intent::Open => cx.flows.connections.admit_pending(flow.service())?,
            Intent::Move | Intent::Trial(_) | Intent::Known | Intent::Unknown => {
                cx.flows.connections.held.admit(flow.service())?
            }
        }
        let proposal = proposal(cx, flow, wait.intent, recorded, now)?;
        let id = if let (Some(id), Some(_)) = (found, recorded) {
            cx.flows.connections.reopen_held(id, packet)?;
            cx.flows.connections.sync(id, SyncEvent::OpenRequested);
            id
        } else {
            if let Some(id) = found {
                cx.flows.connections.remove(id);
            } else {
                // Forged segments must not evict other connections.
                if wait.intent != Intent::Unknown {
                    cx.flows.make_room(flow.service(), cx.counters, now, permit);
                }
                cx.flows.connections.counts().admit_ecmp()?;
            }
            let service = cx.routing.table.service_of(flow.service())?;
            let server = proposal
                .and_then(Proposal::server)
                .or_else(|| service.hashing.current(flow));
            let binding = server.unwrap_or(Connection::NO_SERVER).into();
            let (connections, record) = (&mut cx.flows.connections, SyncState::Requested);
            connections.open((flow, binding), service.protocol, record, Some(packet), now)?
        };
        self.waits.insert(flow, wait, recorded);
        self.request(cx, flow, proposal, now, permit);
        Ok(cx.flows.connections[id].server())
    }
}

/// Builds the decision to forward a segment. `id` is the connection's entry.
fn forward(
    cx: &mut Context<'_>,
    flow: Flow,
    id: Option<u32>,
    binding: Binding,
    segment: &Segment,
    now: Instant,
) -> Result<Decision, DropReason> {
    let target = Target::new(cx.service(flow)?, segment, id, binding);
    let connections = &mut cx.flows.connections;
    match id {
        Some(id) => connections.check_sequence(id, segment.kind, segment.sequence, now),
        None => cx.note_untracked(flow, !segment.resets(), now),
    }
    Ok(Decision::Forward(target))
}

/// Returns a connection's recorded binding, or its hashed server if it has no record. Never waits.
pub(crate) fn binding(cx: &Context<'_>, flow: Flow) -> Result<Binding, DropReason> {
    let entry = cx.flows.connections.get(flow);
    if let Some(entry) = entry.filter(|entry| entry.record.is_recorded()) {
        return Ok(entry.binding);
    }
    let hashed_server = cx.service(flow)?.hashing.current(flow);
    hashed_server
        .map(Binding::from)
        .ok_or(DropReason::NoConnection)
}

/// Returns the proposal for a connection. `recorded` is the server in its record, if any. Returns
/// `None` if the proposal must wait until every ATM has confirmed the version of the hash table.
fn proposal(
    cx: &mut Context<'_>,
    flow: Flow,
    intent: Intent,
    recorded: Option<ServerId>,
    now: Instant,
) -> Result<Option<Proposal>, DropReason> {
    let service = cx.service(flow)?;
    let (hashing, hashed_server) = (&service.hashing, service.hashing.current(flow));
    match intent {
        Intent::Open | Intent::Known | Intent::Unknown if recorded.is_some() => {
            return Ok(Some(Proposal::Join));
        }
        Intent::Known => return Ok(Some(hashed_server.map_or(Proposal::Join, Proposal::Open))),
        Intent::Unknown => return Ok(Some(hashed_server.map_or(Proposal::Join, Proposal::Adopt))),
        Intent::Trial(server) if hashing.is_confirmed() => {
            return Ok(Some(Proposal::Replace(server)));
        }
        Intent::Trial(_) => return Ok(None),
        Intent::Open | Intent::Move => {}
    }
    let is_unconfirmed = !hashing.is_confirmed() && !hashing.agreed().current.is_empty();
    let stays = |hashed_server: &ServerId| {
        let may_exist = is_unconfirmed || hashing.keeps_on_hashed_server(flow, *hashed_server, now);
        hashing.stable(flow).is_some() || (may_exist && service.takes(*hashed_server))
    };
    let server = match hashed_server.filter(stays) {
        Some(hashed_server) => hashed_server,
        None if is_unconfirmed => return Ok(None),
        None => schedule::pick_server(cx, flow, now)?,
    };
    Ok(Some(if intent == Intent::Move {
        Proposal::Replace(server)
    } else {
        Proposal::Open(server)
    }))
}

/// Notifies the address's owner that a connection in a remapped slot may still lack its record.
#[cold]
pub(crate) fn postpone_hash_commit<S: Sink>(
    cx: &mut Context<'_>,
    flow: Flow,
    now: Instant,
    permit: &mut TxPermit<'_, S>,
) {
    let seen = cx.flows.connections.owners().hashing_version;
    if let Ok(service) = cx.service_mut(flow)
        && service.hashing.current(flow) != service.hashing.stable(flow)
    {
        let send = || permit.share(flow.key(), EcmpChange::Postpone, seen);
        service.hashing.note_untracked(now);
        service.hashing.report_untracked(now, send);
    }
}
