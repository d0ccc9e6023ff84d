//! Forwards packets to their home server without a record (ADR-0032): first packets, and packets of
//! connections that have no entry. `settle` records such connections in the background.
//!
//! Invariant: a live connection without a record is at the server that the `current` set of its
//! service gives for it.

pub(crate) mod in_doubt;

use std::time::Duration;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use model::Instant;
use model::ids::ServerId;
use model::planted::{self, Bug};

use crate::conntrack::{Flow, ReverseKey};
use crate::frame::{FrameInfo, is_stale};
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::nat;
use crate::pipeline::Forwarder;
use crate::pipeline::emitter::Piece;
use crate::transport::Segment;
use crate::{DropReason, Event, Sink, Verdict};

/// At most 100 TCP connections a second are adopted, after a burst of 1,000. Each costs a record,
/// and nothing tells a forged segment from a real one.
const ADOPTION_INTERVAL: Duration = Duration::from_millis(10);
const ADOPTION_BURST: u32 = 1000;

/// Returns a full quota of adoptions.
pub(crate) const fn adoption_quota() -> Limiter {
    Limiter::new(ADOPTION_INTERVAL, ADOPTION_BURST)
}

impl Forwarder {
    /// Returns whether a first packet may go to `server` without waiting for a record.
    pub(crate) fn goes_home(
        &self,
        flow: Flow,
        server: ServerId,
        frame: FrameInfo,
        now: Instant,
    ) -> bool {
        let Ok(service) = self.routing.table.service_of(flow.service()) else {
            return false;
        };
        let homes = &service.homes;
        let is_hashed_home = homes.may_skip_record()
            && (homes.lasting(flow) == Some(server)
                || (planted::is(Bug::HomeIgnoresNext) && homes.current(flow) == Some(server)));
        (is_hashed_home && self.may_go_unrecorded(flow, server, frame, now))
            || self.home_of_datagram(flow, frame, now) == Some(server)
    }

    /// Returns the server for a datagram that has no entry and may belong to an existing flow. Such
    /// a flow stays on its server as long as that is healthy.
    pub(crate) fn home_of_datagram(
        &self,
        flow: Flow,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<ServerId> {
        let service = self.routing.table.service_of(flow.service()).ok()?;
        if service.protocol != Protocol::Udp {
            return None;
        }
        self.home_of_unknown(flow, now).filter(|home| {
            service.is_healthy(*home) && self.may_go_unrecorded(flow, *home, frame, now)
        })
    }

    /// Returns the server for a SYN that has no entry, if it may be a repeated or forged one of an
    /// existing connection. Such a SYN is not scheduled, but counts as a first packet.
    pub(crate) fn home_of_syn(
        &mut self,
        flow: Flow,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<ServerId> {
        let home = self.home_of_unknown(flow, now)?;
        if !self.may_go_unrecorded(flow, home, frame, now) {
            return None;
        }
        let service = self.routing.table.service_mut_of(flow.service()).ok()?;
        service.end_ejections(now);
        if service.protocol != Protocol::Tcp || !service.homes.has_hashed() || !service.takes(home)
        {
            return None;
        }
        // An added server must not wait for its share until the homes can change.
        if service.homes.next(flow) != Some(home) && !service.homes.expects_repeated_syns(now) {
            return None;
        }
        let is_log_slow = self.flows.connections.backlog.is_log_slow(now);
        service.homes.note_first_packet(is_log_slow, now);
        Some(home)
    }

    /// Returns the server of a live connection that has no entry, if there may be one.
    pub(crate) fn home_of_unknown(&self, flow: Flow, now: Instant) -> Option<ServerId> {
        if planted::is(Bug::UnknownPacketRefused) {
            return None;
        }
        let service = self.routing.table.service_of(flow.service()).ok()?;
        service.homes.home_of_unknown(flow, now)
    }

    /// Returns whether nothing speaks against a new connection to `home` without a record.
    fn may_go_unrecorded(
        &self,
        flow: Flow,
        home: ServerId,
        frame: FrameInfo,
        now: Instant,
    ) -> bool {
        let (table, connections) = (&self.routing.table, &self.flows.connections);
        // A reply to an ATM's host is never matched by its home: it may be for a health check.
        let is_from_atm = frame.is_local() || self.routing.is_atm_address(flow.client());
        if is_from_atm && nat::reverse_key(table, flow, home.into()).is_some() {
            return false;
        }
        (!self.flows.in_doubt.contains(flow) || planted::is(Bug::HomeDespiteRecord))
            && table
                .server(home)
                .is_ok_and(|server| server.address != flow.client())
            && !nat::is_taken(table, connections, flow, home, now)
    }

    /// Sends a first packet to its home without an entry, because the table is full.
    #[cold]
    pub(crate) fn overflow_to_home<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let service = self.routing.table.service_of(flow.service())?;
        let home = self.home_of_datagram(flow, frame, now).or_else(|| {
            let home = service.homes.lasting(flow);
            home.filter(|home| {
                service.takes(*home) && self.may_go_unrecorded(flow, *home, frame, now)
            })
        });
        // A connection without an entry could not be counted towards its client's limit.
        let home = home.filter(|_| service.max_per_client.is_none() && !self.collides(flow, home));
        let home = home.filter(|_| !planted::is(Bug::OverflowRefused));
        let home = home.ok_or(DropReason::TableFull)?;
        self.note_overflow(flow, now);
        self.send_untracked(frame, packet, (flow, home), now, permit)
    }

    /// Counts a first packet that goes to its home without an entry.
    pub(crate) fn note_overflow(&mut self, flow: Flow, now: Instant) {
        if let Ok(service) = self.routing.table.service_mut_of(flow.service()) {
            service.homes.note_overflow(now);
        }
        self.published.may_grow = true;
        self.begin_marking(flow.service(), now);
        self.note_untracked(flow, true, now);
    }

    /// Handles a client's TCP segment that has no entry and opens no connection.
    #[cold]
    pub(crate) fn handle_unknown_segment<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let home = self.home_of_unknown(flow, now);
        let home = home.filter(|_| !self.collides(flow, home));
        let home = home.ok_or(DropReason::NoConnection)?;
        if self.routing.table.service_of(flow.service())?.resets(home) && !segment.resets() {
            self.labels.server = Some(home);
            return self
                .icmp
                .reset(&mut self.routing, packet, frame, now, permit);
        }
        if !segment.resets() && self.adopt(flow, home, None, now).is_some() {
            return self.handle_segment(frame, packet, segment, now, permit);
        }
        self.note_untracked(flow, !segment.resets(), now);
        self.send_untracked(frame, packet, (flow, home), now, permit)
    }

    /// Returns the connection without an entry to which a server's packet may belong, and its home.
    #[cold]
    pub(crate) fn find_unknown_reply(
        &self,
        reply: ReverseKey,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<(Flow, ServerId)> {
        let candidates = self.routing.table.reply_sources.candidates(reply);
        let mut matching = candidates.filter(|(flow, server)| {
            self.home_of_unknown(*flow, now) == Some(*server)
                && self.flows.connections.find(*flow).is_none()
                && self.routing.came_from_server(*server, frame)
        });
        let found = matching.next()?;
        // Two services may share a port of a home after one has gained ports. Only the client's
        // next packet then tells which VIP it uses.
        if matching.next().is_some() {
            return None;
        }
        // The replies to health checks come from the same ports.
        let is_for_client =
            !self.routing.is_atm_address(reply.peer) && !self.routing.table.is_martian(reply.peer);
        (is_for_client && self.check_service(found.0.service(), now).is_ok()).then_some(found)
    }

    /// Adopts the connection of a server's packet if that is allowed, and returns its ID.
    pub(crate) fn adopt_by_reply(
        &mut self,
        (flow, home): (Flow, ServerId),
        segment: &Segment,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<u32> {
        let is_current = !segment.resets() && !is_stale(frame.waited);
        // The client may repeat its SYN before it gets this SYN-ACK, and must keep its server.
        let syn = segment
            .accepts
            .then(|| segment.acknowledgement.wrapping_sub(1));
        // A UDP flow gets its entry from the client's next datagram, so that an exchange stays one.
        if is_current
            && segment.protocol == Protocol::Tcp
            && let Some(id) = self.adopt(flow, home, syn, now)
        {
            return Some(id);
        }
        // A server also answers forged SYNs.
        self.note_untracked(flow, is_current && !segment.accepts, now);
        None
    }

    /// Sends a server's packet to the client of a connection that has no entry.
    pub(crate) fn send_untracked_reply<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        (flow, home): (Flow, ServerId),
        piece: Piece,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let mut permit = self.permit_for((flow, home), frame, now, out)?;
        let path = self.routing.reverse_path(flow, home.into(), false, now)?;
        if piece == Piece::WithHeader && packet.ttl() <= 1 {
            let routing = &mut self.routing;
            return self
                .icmp
                .send_time_exceeded(routing, packet, frame, now, &mut permit);
        }
        self.transmit(frame, packet, &path, piece, now, &mut permit)
    }

    /// Gives an entry to a TCP connection at its home, unless the quota or the room is used up. One
    /// that is half-open after its `syn` costs no record, and so needs no quota.
    pub(crate) fn adopt(
        &mut self,
        flow: Flow,
        home: ServerId,
        syn: Option<u32>,
        now: Instant,
    ) -> Option<u32> {
        let has_room = self.flows.connections.has_room_to_spare();
        let quota = if self.is_shared(flow) {
            &mut self.shared_quotas.entries
        } else {
            &mut self.adoptions
        };
        if !has_room || (syn.is_none() && !quota.take(now)) {
            return None;
        }
        let service = self.routing.table.service_mut_of(flow.service()).ok()?;
        service.homes.restart_scan();
        let id = self.flows.connections.adopt_at_home(flow, home, syn, now);
        self.flows.link(&self.routing.table, &mut self.counters, id);
        self.counters.count_event(Event::ConnectionAdopted);
        self.counters.count_event(Event::ConnectionOpened);
        Some(id)
    }

    /// Returns whether the replies of `home` on this connection would match another one's entry.
    fn collides(&self, flow: Flow, home: Option<ServerId>) -> bool {
        let reply = home.and_then(|home| nat::reverse_key(&self.routing.table, flow, home.into()));
        reply.is_some_and(|reply| self.flows.connections.find_reverse(&reply).is_some())
    }

    /// Counts a packet without an entry. If it `shows_life`, its connection may go on.
    pub(crate) fn note_untracked(&mut self, flow: Flow, shows_life: bool, now: Instant) {
        self.counters.count_event(Event::PacketUntracked);
        let shows_life = shows_life && !planted::is(Bug::UntrackedForgotten);
        if shows_life && let Ok(service) = self.routing.table.service_mut_of(flow.service()) {
            service.homes.note_untracked(now);
        }
    }

    fn send_untracked<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        (flow, home): (Flow, ServerId),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let path = self.path_to_server(flow, home.into())?;
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self
                .icmp
                .send_time_exceeded(&mut self.routing, packet, frame, now, permit);
        }
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }
}
