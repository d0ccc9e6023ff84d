//! Decides how a connection opens: at which server, and whether its first packet waits for a note.

use conf::{Protocol, Replication};
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::{Exclusive, collides, replication};
use crate::affinity::{Decision, Target, schedule};
use crate::conntrack::SyncState;
use crate::flow::Flow;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{DropReason, Sink, nat};

/// The server of a new connection.
#[derive(Clone, Copy)]
pub(super) struct Choice {
    pub(super) server: ServerId,
    /// Set if any ATM would find this server by hash, so that it needs no note.
    pub(super) is_hashed: bool,
}

/// A connection that has been admitted, and has no entry yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opening {
    pub(crate) binding: Binding,
    pub(crate) record: SyncState,
    /// Set if the first packet waits for its note.
    pub(crate) holds: bool,
    /// The existing entry with the same key, which this connection replaces.
    pub(crate) before: Option<u32>,
    /// The existing entry with the same NAT port, which this connection evicts.
    pub(crate) displaced: Option<u32>,
}

impl Exclusive {
    /// Decides how to handle a packet that matches no connection, but perhaps a void tombstone.
    pub(super) fn decide_new<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, tombstone): (Flow, Option<u32>),
        segment: &Segment,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        let now = packet.now;
        if segment.accepts {
            let server =
                schedule::server_of_callback(&cx.routing.table, &cx.flows.connections, flow)?;
            let is_hashed = cx.service(flow)?.hashing.opens_by_hash(now)
                && is_hashed(cx, (flow, server), packet);
            return self.admit(
                cx,
                (flow, Choice { server, is_hashed }),
                tombstone,
                now,
                permit,
            );
        }
        if !segment.opens {
            tombstone.map_or(Ok(()), |_| Err(DropReason::NoConnection))?;
            return self.decide_unknown(cx, flow, segment, packet, permit);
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
        let choice = Self::choose(cx, flow, packet)?;
        match self.admit(cx, (flow, choice), tombstone, now, permit) {
            Err(DropReason::TableFull) => self.overflow_by_hash(cx, flow, packet),
            decided => decided,
        }
    }

    /// Chooses the server for a client's first packet.
    fn choose(cx: &mut Context<'_>, flow: Flow, packet: &Packet<'_>) -> Result<Choice, DropReason> {
        let now = packet.now;
        cx.service_mut(flow)?.end_ejections(now);
        // The packet may belong to a connection without an entry: a UDP flow, or one whose SYN is
        // repeated or forged. A drain wins over that at once, and any other change within seconds.
        let service = cx.service(flow)?;
        let (hashing, is_udp) = (&service.hashing, service.protocol == Protocol::Udp);
        let unknown = schedule::hashed_server_of_unknown(&cx.routing.table, flow, now);
        let unknown = unknown.filter(|server| {
            (is_udp || hashing.has_hashed())
                && service.takes(*server)
                && hashing.keeps_on_hashed_server(flow, *server, now)
                && may_go_unnoted(cx, (flow, *server), packet)
        });
        if let Some(server) = unknown.filter(|_| is_udp) {
            cx.service_mut(flow)?.hashing.restart_scan();
            let is_hashed = true;
            return Ok(Choice { server, is_hashed });
        }
        let scheduling = cx.note_first_packet(flow, now)?;
        let server = match unknown {
            Some(server) => server,
            None => schedule::pick_by(cx, flow, scheduling.by_hash, now)?,
        };
        let is_hashed = scheduling.may_skip_note && is_hashed(cx, (flow, server), packet);
        Ok(Choice { server, is_hashed })
    }

    /// Admits a connection. It replaces `before`, a connection with the same flow key.
    pub(super) fn admit<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        (flow, Choice { server, is_hashed }): (Flow, Choice),
        before: Option<u32>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Decision, DropReason> {
        self.begin_marking(cx, flow, now);
        let (table, connections) = (&cx.routing.table, &cx.flows.connections);
        let (binding, displaced) = self.nat.bind(table, connections, flow, server, now)?;
        // A successor would go by the note or the record of a connection that this one evicts.
        let is_contradicted = [before, displaced].into_iter().flatten().any(|id| {
            let bug = match connections[id].record == SyncState::Noted {
                true => Bug::HashedDespiteNote,
                false => Bug::HashedDespiteRecord,
            };
            !connections.is_unshared(id) && !planted::is(bug)
        });
        let (record, holds) = match replication(cx.service(flow)?, binding) {
            _ if is_hashed && !is_contradicted => (SyncState::Hashed, false),
            Replication::None => (SyncState::Local, false),
            Replication::Async => (SyncState::Noted, false),
            Replication::Quorum => (SyncState::Noted, !planted::is(Bug::NoteNotAwaited)),
        };
        if record == SyncState::Noted {
            self.notes.admit()?;
        }
        if holds {
            connections.admit_pending(flow.service())?;
        }
        if before.is_none() {
            let has_evicted = cx.flows.make_room(flow.service(), cx.counters, now, permit);
            let counts = cx.flows.connections.counts();
            counts.admit(flow.service(), has_evicted)?;
        }
        Ok(Decision::Open(Opening {
            binding,
            record,
            holds,
            before,
            displaced,
        }))
    }

    /// Sends a first packet to its hashed server without an entry, because the table is full. Any
    /// other server would need a note, for which there is no room.
    #[cold]
    fn overflow_by_hash(
        &mut self,
        cx: &mut Context<'_>,
        flow: Flow,
        packet: &Packet<'_>,
    ) -> Result<Decision, DropReason> {
        let (service, now) = (cx.service(flow)?, packet.now);
        // A datagram may belong to an existing flow, which keeps a drained server.
        let of_flow = schedule::hashed_server_of_unknown(&cx.routing.table, flow, now)
            .filter(|it| service.protocol == Protocol::Udp && service.is_healthy(*it));
        let stable = service.hashing.stable(flow).filter(|it| service.takes(*it));
        // A connection without an entry could not be counted towards its client's limit.
        let server = of_flow.or(stable).filter(|server| {
            service.max_per_client.is_none()
                && may_go_unnoted(cx, (flow, *server), packet)
                && !collides(cx, flow, *server)
                && !planted::is(Bug::OverflowRefused)
        });
        let server = server.ok_or(DropReason::TableFull)?;
        self.note_overflow(cx, flow, now);
        Ok(Decision::Forward(Target::untracked(server)))
    }
}

/// Returns whether both hash tables give a new connection this server, and it may go there
/// without a note.
pub(super) fn is_hashed(
    cx: &Context<'_>,
    (flow, server): (Flow, ServerId),
    packet: &Packet<'_>,
) -> bool {
    let is_stable = cx.service(flow).is_ok_and(|it| {
        it.hashing.stable(flow) == Some(server)
            || (planted::is(Bug::HashingIgnoresNext) && it.hashing.current(flow) == Some(server))
    });
    is_stable && may_go_unnoted(cx, (flow, server), packet)
}

/// Returns whether a new connection may go to its hashed server without a note.
fn may_go_unnoted(cx: &Context<'_>, (flow, server): (Flow, ServerId), packet: &Packet<'_>) -> bool {
    let (table, connections) = (&cx.routing.table, &cx.flows.connections);
    // A NAT connection from an ATM's own host needs a note. Replies to such a host are never
    // matched to a hashed server by hash, because they may belong to health checks.
    let is_from_atm = packet.frame.is_local() || cx.routing.is_atm_address(flow.client());
    if is_from_atm && nat::reverse_key(table, flow, server.into()).is_some() {
        return false;
    }
    let is_other = |address| address != flow.client();
    table.server(server).is_ok_and(|it| is_other(it.address))
        && connections.sticky().key(flow).is_none()
        && !nat::is_taken(table, connections, flow, server, packet.now)
}
