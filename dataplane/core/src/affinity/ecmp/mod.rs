//! Forwards the packets of addresses that several ATMs forward at once (ADR-0037).
//! `shared_records` handles the replies of the log.
//!
//! Invariant: a packet leaves by a record that this ATM has joined, or for its home if it has no
//! record and its slot is not watched. An entry without a record never decides on the server.

pub(crate) mod records;
pub(crate) mod unmatched;

use std::time::Duration;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;
use model::planted::{self, Bug};
use model::sharing::{SharedChange, Wish};

use crate::affinity::ecmp::records::Wait;
use crate::affinity::schedule;
use crate::conntrack::{Connection, Flow, SegmentKind, SyncState};
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::offload::fast_path::Direction;
use crate::pipeline::Forwarder;
use crate::pipeline::emitter::Piece;
use crate::transport::Segment;
use crate::{DropReason, Event, Sink, Verdict};

/// Each quota allows 2,000 connections a second, after a burst of 10,000. A rehash brings many
/// unknown connections at once, but nothing tells them from forged segments.
const QUOTA_INTERVAL: Duration = Duration::from_micros(500);
const QUOTA_BURST: u32 = 10_000;
/// For this long after a change, a SYN may repeat one that went home through another ATM. A client
/// repeats its SYN after 1 and 3 s (RFC 6298 §2.1, §5.5).
const SYN_REPEATS: Duration = Duration::from_secs(4);
/// The least time between two requests to postpone the `Settle` of a service.
const POSTPONE_INTERVAL: Duration = Duration::from_secs(1);

/// The quotas for connections of which this ATM has seen no first packet.
#[derive(Debug)]
pub(crate) struct Quotas {
    /// For entries at their homes. A packet beyond it is forwarded untracked.
    pub(crate) entries: Limiter,
    /// For requests to the log. A packet beyond it is dropped.
    pub(crate) records: Limiter,
}

impl Quotas {
    pub(crate) const fn new() -> Self {
        Self {
            entries: Limiter::new(QUOTA_INTERVAL, QUOTA_BURST),
            records: Limiter::new(QUOTA_INTERVAL, QUOTA_BURST),
        }
    }
}

/// The reason why a connection needs a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// A first packet, which follows the record if there is one.
    Open,
    /// A first packet that should not go to the server of its record.
    Move,
    /// A packet of a connection for which this ATM had an entry.
    Known,
    /// A segment that opens nothing and has no entry.
    Unknown,
}

impl Forwarder {
    pub(crate) fn handle_shared<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if self.routing.table.service_of(flow.service())?.per_packet {
            return self.forward_datagram(frame, packet, flow, now, permit);
        }
        let mut found = self.flows.connections.find_current(flow);
        if let Some(id) = found {
            if self.flows.connections[id].usable_binding().is_err() {
                self.flows.waits.note_packet(flow, segment, now);
                return self.hold(id, frame, packet);
            }
            if self.remove_reused_home(id, segment) {
                found = None;
            } else if segment.kind == SegmentKind::Syn {
                self.flows
                    .connections
                    .sync_last_use(id, now, |key| permit.last_use(key));
            }
        }
        let (table, connections) = (&self.routing.table, &self.flows.connections);
        let service = table.service_of(flow.service())?;
        let begins = segment.opens && !found.is_some_and(|id| connections[id].is_live());
        let entry = found.map(|id| (id, &connections[id]));
        let continues = segment.protocol == Protocol::Udp && entry.is_some();
        if begins && !continues && schedule::is_client_full(table, connections, flow)? {
            return Err(DropReason::ClientFull);
        }
        let keeps = |id, server| match segment.protocol {
            Protocol::Tcp => {
                !segment.opens || schedule::reuses_server(connections, id, service, server, now)
            }
            Protocol::Udp => service.is_healthy(server),
        };
        let intent = if let Some((id, entry)) = entry.filter(|(_, it)| it.record.is_recorded()) {
            let binding = entry.binding;
            let has_joined =
                entry.record == SyncState::Joined || planted::is(Bug::ForwardWithoutJoin);
            match keeps(id, binding.server) {
                true if has_joined => {
                    let to = (flow, Some(id), binding);
                    return self.send_shared(frame, packet, segment, to, now, permit);
                }
                true if segment.opens => Intent::Open,
                true => Intent::Known,
                false => Intent::Move,
            }
        } else {
            let homes = &service.homes;
            let home = if planted::is(Bug::WatchedGoesHome) {
                homes.current(flow)
            } else {
                homes.lasting(flow)
            };
            if let Some(home) = home {
                let id = self.track_at_home(flow, found, home, segment, now, permit);
                return self.send_shared(
                    frame,
                    packet,
                    segment,
                    (flow, id, home.into()),
                    now,
                    permit,
                );
            }
            // A repeated or forged SYN must not move a connection that this ATM knows to be alive.
            let is_alive = entry.is_some_and(|(id, entry)| {
                let server = entry.binding.server;
                (entry.is_open() || entry.may_be_alive() || !segment.opens)
                    && homes.current(flow) == Some(server)
                    && keeps(id, server)
            });
            match (is_alive, segment.opens) {
                (true, _) => Intent::Known,
                (false, true) => Intent::Open,
                (false, false) => Intent::Unknown,
            }
        };
        let wait = Wait::new(intent, frame, segment, now);
        let held = self.wait_for_record(flow, found, wait, packet, now, permit);
        if held.is_err() && matches!(intent, Intent::Known | Intent::Unknown) {
            self.postpone_settle(flow, now, permit);
        }
        held.map(|()| Verdict::Held)
    }

    /// Returns the binding of a connection without waiting: that of its record, or else its home.
    pub(crate) fn shared_binding(&self, flow: Flow) -> Result<Binding, DropReason> {
        let connections = &self.flows.connections;
        let entry = connections.get(flow);
        if let Some(entry) = entry.filter(|entry| entry.record.is_recorded()) {
            return Ok(entry.binding);
        }
        let home = self
            .routing
            .table
            .service_of(flow.service())?
            .homes
            .current(flow);
        home.map(Binding::from).ok_or(DropReason::NoConnection)
    }

    /// Returns the wish for a connection whose record, if it has one, names `recorded`. Returns
    /// `None` if the wish must wait until every ATM has the version of the homes.
    pub(crate) fn wish(
        &mut self,
        flow: Flow,
        intent: Intent,
        recorded: Option<ServerId>,
        now: Instant,
    ) -> Result<Option<Wish>, DropReason> {
        let service = self.routing.table.service_of(flow.service())?;
        let (homes, home) = (&service.homes, service.homes.current(flow));
        match intent {
            Intent::Open | Intent::Known | Intent::Unknown if recorded.is_some() => {
                return Ok(Some(Wish::Join));
            }
            Intent::Known => return Ok(Some(home.map_or(Wish::Join, Wish::Open))),
            Intent::Unknown => return Ok(Some(home.map_or(Wish::Join, Wish::Adopt))),
            Intent::Open | Intent::Move => {}
        }
        let is_recent = homes
            .known_since()
            .is_none_or(|since| now < since + SYN_REPEATS);
        let stays = |home: &ServerId| match service.protocol {
            _ if homes.next(flow) == Some(*home) => true,
            Protocol::Tcp => is_recent && service.takes(*home),
            Protocol::Udp => service.is_healthy(*home),
        };
        let server = match home.filter(stays) {
            Some(home) => home,
            None if homes.known_since().is_none() && !homes.agreed().current.is_empty() => {
                return Ok(None);
            }
            None => {
                schedule::pick_server(&mut self.routing.table, &self.flows.connections, flow, now)?
            }
        };
        Ok(Some(if intent == Intent::Move {
            Wish::Replace(server)
        } else {
            Wish::Open(server)
        }))
    }

    /// Tells the address's holder that a connection in a watched slot may still lack its record.
    #[cold]
    pub(crate) fn postpone_settle<S: Sink>(
        &mut self,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let seen = self.flows.connections.duties.homes_version;
        if let Ok(service) = self.routing.table.service_mut_of(flow.service())
            && service.homes.current(flow) != service.homes.lasting(flow)
            && service
                .homes
                .last_postponed()
                .is_none_or(|last| now >= last + POSTPONE_INTERVAL)
            && permit.share(flow.key(), SharedChange::Postpone, seen)
        {
            service.homes.postpone(now);
        }
    }

    /// Returns the entry of a connection in a slot that is not watched. It makes one if it may.
    fn track_at_home<S: Sink>(
        &mut self,
        flow: Flow,
        found: Option<u32>,
        home: ServerId,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<u32> {
        if let Some(id) = found {
            if self.flows.connections[id].usable_binding() == Ok(home.into()) {
                return found;
            }
            // The entry is of an earlier connection, from before the homes were settled.
            self.flows.connections.remove(id);
        }
        if !segment.opens {
            return if segment.resets() {
                None
            } else {
                self.adopt(flow, home, None, now)
            };
        }
        let homes = &mut self
            .routing
            .table
            .service_mut_of(flow.service())
            .ok()?
            .homes;
        homes.note_first_packet(false, now);
        self.published.may_grow = true;
        self.flows.make_room(&mut self.counters, now, permit);
        let connections = &mut self.flows.connections;
        connections.admit(false).ok()?;
        let id = connections
            .open(
                (flow, home.into()),
                segment.protocol,
                SyncState::Home,
                None,
                now,
            )
            .ok()?;
        connections.set_initial_sequence(id, segment.sequence);
        self.counters.count_event(Event::ConnectionOpened);
        self.counters.count_event(Event::ConnectionAtHome);
        Some(id)
    }

    /// Sends a packet to its server, and updates its entry if it has one.
    fn send_shared<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        (flow, id, binding): (Flow, Option<u32>, Binding),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let service = self.routing.table.service_of(flow.service())?;
        let resets = segment.protocol == Protocol::Tcp
            && service.resets(binding.server)
            && !segment.resets();
        let max_per_client = service.max_per_client;
        if let Some(id) = id {
            let connections = &mut self.flows.connections;
            connections.check_sequence(id, segment.kind, segment.sequence, now);
            if segment.opens || !connections[id].was_reset_since(frame.waited, now) {
                self.touch_by_client(id, segment, now);
            }
            let connections = &mut self.flows.connections;
            if let Some(limit) = max_per_client {
                connections.check_half_close(id, segment.acknowledgement, limit, now)?;
            }
            if resets {
                connections.touch(id, SegmentKind::Reset, now);
            }
        } else {
            self.counters.count_event(Event::PacketUntracked);
        }
        if resets {
            self.labels.server = Some(binding.server);
            return self
                .icmp
                .reset(&mut self.routing, packet, frame, now, permit);
        }
        let path = self.path_to_server(flow, binding)?;
        if let Some(id) = id
            && self.flows.connections.fast_path.is_enabled()
        {
            self.offload_flow((id, Direction::ToServer), frame, packet, &path);
        }
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }

    /// Holds a packet, and asks the log for its connection's record. `found` is its entry.
    #[cold]
    fn wait_for_record<S: Sink>(
        &mut self,
        flow: Flow,
        found: Option<u32>,
        wait: Wait,
        packet: &Ip<&mut [u8]>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        let entry = found.map(|id| &self.flows.connections[id]);
        let recorded = entry
            .filter(|it| it.record.is_recorded())
            .map(|it| it.binding.server);
        if wait.intent == Intent::Unknown && !self.shared_quotas.records.take(now) {
            return Err(DropReason::RecordLimited);
        }
        self.flows.connections.held.admit()?;
        let wish = self.wish(flow, wait.intent, recorded, now)?;
        let first = (packet.bytes(), wait.frame.offload);
        let id = if let (Some(id), Some(_)) = (found, recorded) {
            self.flows.connections.reopen_held(id, first, now)?;
            id
        } else {
            if let Some(id) = found {
                self.flows.connections.remove(id);
            } else {
                // Forged segments must not evict other connections.
                if wait.intent != Intent::Unknown {
                    self.flows.make_room(&mut self.counters, now, permit);
                }
                self.flows.connections.admit_shared()?;
            }
            let service = self.routing.table.service_of(flow.service())?;
            let server = wish
                .and_then(Wish::server)
                .or_else(|| service.homes.current(flow));
            let binding = server.unwrap_or(Connection::NO_SERVER).into();
            self.flows.connections.open(
                (flow, binding),
                service.protocol,
                SyncState::Requested,
                Some(first),
                now,
            )?
        };
        self.labels.server = self.flows.connections[id].server();
        self.flows.waits.insert(flow, wait, recorded);
        self.request(flow, wish, now, permit);
        Ok(())
    }
}
