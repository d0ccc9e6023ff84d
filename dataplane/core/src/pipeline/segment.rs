//! Forwards TCP and UDP packets for a virtual service, and opens connections for new flows.

use std::net::IpAddr;
use std::ops::Deref;

use conf::{Protocol, Replication};
use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::Forwarder;
use super::emitter::Piece;
use crate::affinity::schedule;
use crate::conntrack::{Flow, SegmentKind, SyncState};
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::offload::fast_path::Direction;
use crate::rewrite::{self, PlanError};
use crate::table::services::CompiledService;
use crate::transport::Segment;
use crate::{DropReason, Event, Sink, Verdict};

impl Forwarder {
    /// Returns the flow key of a packet for a VIP, whether or not the connection exists.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(crate) fn packet_flow<B: Deref<Target = [u8]>>(
        &mut self,
        packet: &Ip<B>,
        segment: &Segment,
    ) -> Result<Flow, DropReason> {
        let (vip, port) = (packet.destination(), segment.destination_port);
        let client = (packet.source(), segment.source_port);
        let opens = segment.opens && segment.protocol == Protocol::Tcp;
        self.lookup_flow(client, (vip, port), segment.protocol, opens)
    }

    pub(crate) fn handle_segment<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let flow = self.packet_flow(packet, segment)?;
        // The remote host of an outbound connection may route its replies through any interface.
        if self.routing.is_spoofed(packet.source(), frame) && !self.routing.table.is_outbound(flow)
        {
            return Err(DropReason::Martian);
        }
        if self.routing.table.restricts_clients {
            self.check_allowed(flow, segment.kind == SegmentKind::Syn)?;
        }
        if self.is_shared(flow) {
            return self.handle_shared(frame, packet, segment, flow, now, permit);
        }
        let Some(id) = self.flows.connections.find(flow) else {
            return self.new_flow(frame, packet, segment, flow, now, permit);
        };
        self.flows.connections.inherit(id);
        let Ok(binding) = self.flows.connections[id].usable_binding() else {
            // A pending outbound connection has sent nothing yet, so this cannot be a real reply.
            return if self.routing.table.is_outbound(flow) {
                Err(DropReason::NoConnection)
            } else {
                self.flows
                    .connections
                    .check_sequence(id, segment.kind, segment.sequence, now);
                self.hold(id, frame, packet)
            };
        };
        if self.remove_reused_home(id, segment) {
            return self.new_flow(frame, packet, segment, flow, now, permit);
        }
        let service = self.routing.table.service_of(flow.service())?;
        let home = planted::is(Bug::HomeBeforeEntry).then(|| service.homes.current(flow));
        let binding = home.flatten().map_or(binding, Binding::from);
        if service.outbound {
            return self.forward_outbound_reply(id, frame, packet, segment, now, permit);
        }
        self.flows
            .connections
            .check_sequence(id, segment.kind, segment.sequence, now);
        let moves = match segment.protocol {
            Protocol::Tcp if segment.opens => {
                if !self.flows.connections[id].is_live()
                    && schedule::is_client_full(&self.routing.table, &self.flows.connections, flow)?
                {
                    return Err(DropReason::ClientFull);
                }
                self.flows
                    .connections
                    .sync_last_use(id, now, |key| permit.last_use(key));
                !schedule::reuses_server(&self.flows.connections, id, service, binding.server, now)
            }
            Protocol::Tcp => false,
            Protocol::Udp => service.per_packet || !service.is_healthy(binding.server),
        };
        let resets = segment.protocol == Protocol::Tcp && service.resets(binding.server);
        let max_per_client = service.max_per_client;
        if service.observes(segment.kind)
            && !moves
            && self.flows.connections[id].is_starting()
            && let Some(other) = self.observe_handshake(id, segment.kind, true, now)
        {
            return self.open(frame, packet, flow, other, Some(id), now, permit);
        }
        if moves && let Some(moved) = self.reschedule(id, frame, packet, flow, now, permit) {
            return moved;
        }
        let was_open = self.flows.connections[id].is_open();
        // Refresh the connection even if this packet is later dropped, because the client is alive.
        if segment.opens || !self.flows.connections[id].was_reset_since(frame.waited, now) {
            self.touch_by_client(id, segment, now);
        }
        if let Some(limit) = max_per_client {
            let connections = &mut self.flows.connections;
            connections.check_half_close(id, segment.acknowledgement, limit, now)?;
        }
        if resets && !segment.resets() {
            // The server is down, so mark the connection as reset. Further segments get an RST
            // until the entry expires.
            self.flows.connections.touch(id, SegmentKind::Reset, now);
            return self
                .icmp
                .reset(&mut self.routing, packet, frame, now, permit);
        }
        let path = self.path_to_server(flow, binding);
        let path = path.as_ref().map_err(|reason| *reason)?;
        if frame.is_local() {
            self.flows.connections.set_local(id);
        }
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self
                .icmp
                .send_time_exceeded(&mut self.routing, packet, frame, now, permit);
        }
        if self.flows.connections[id].is_starting()
            || (segment.kind == SegmentKind::Syn
                && self.flows.connections[id].record.is_in_flight())
        {
            if self.record_reuse(id, was_open, frame, packet, now, permit)? {
                return Ok(Verdict::Held);
            }
        } else if segment.kind == SegmentKind::Syn {
            self.stick_again(flow, binding, now, permit)?;
        }
        if self.flows.connections.fast_path.is_enabled() && !moves {
            self.offload_flow((id, Direction::ToServer), frame, packet, path);
        }
        self.transmit(frame, packet, path, Piece::WithHeader, now, permit)
    }

    /// Enforces `allow=`. A client outside the ranges may only continue a connection that has an
    /// entry. Its other packets must not go to a home either, for nothing shows that they are old.
    #[inline(never)]
    pub(crate) fn check_allowed(&self, flow: Flow, is_syn: bool) -> Result<(), DropReason> {
        let service = self.routing.table.service_of(flow.service())?;
        let lists = [&service.allow, &service.former_allow];
        let [is_allowed, was_allowed] = lists.map(|it| it.is_empty() || it.contains(flow.client()));
        if is_allowed && (was_allowed || service.ports.contains(flow.vip_port())) {
            return Ok(());
        }
        let continues = !is_syn && !service.per_packet;
        if continues && self.flows.connections.find(flow).is_some() {
            return Ok(());
        }
        Err(DropReason::ClientNotAllowed)
    }

    /// Removes the entry of a closed connection that was never recorded, if `segment` begins a new
    /// one with its key. Returns whether it did.
    #[inline(always)]
    pub(crate) fn remove_reused_home(&mut self, id: u32, segment: &Segment) -> bool {
        let connections = &mut self.flows.connections;
        let is_reused =
            segment.kind == SegmentKind::Syn && connections[id].is_reused_home(segment.sequence);
        if is_reused {
            connections.remove(id);
            self.counters.count_event(Event::ConnectionClosed);
        }
        is_reused
    }

    /// Updates a connection's state and idle time for a segment of its client.
    #[inline(always)]
    pub(crate) fn touch_by_client(&mut self, id: u32, segment: &Segment, now: Instant) {
        let connections = &mut self.flows.connections;
        if !connections[id].misses_handshake(segment.kind, segment.sequence) {
            connections.touch(id, segment.kind, now);
        }
    }

    /// Assigns an expired sticky client again, for a SYN on an entry that may still be in use. The
    /// SYN does not wait for the record, because a pending entry would lose its guaranteed time.
    #[cold]
    fn stick_again<S: Sink>(
        &mut self,
        flow: Flow,
        binding: Binding,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        let sticky = &mut self.flows.connections.sticky;
        if sticky.server(flow).is_none() && !sticky.is_recorded(flow, binding.server) {
            sticky.set(flow, binding.server, false, true, now);
            sticky.complete_handshake(flow);
            let service = self.routing.table.service_of(flow.service())?;
            if replication(service, binding) != Replication::None {
                let _best_effort = permit.open(flow.key(), binding);
            }
        }
        Ok(())
    }

    /// Gives a connection that begins on an existing entry the same records as a new one: the old
    /// connection's close record may be in flight, and its sticky client may have expired. Returns
    /// whether the packet is held. `was_open` is the entry's state before this packet.
    #[cold]
    pub(crate) fn record_reuse<S: Sink>(
        &mut self,
        id: u32,
        was_open: bool,
        frame: FrameInfo,
        packet: &Ip<&mut [u8]>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<bool, DropReason> {
        let connections = &mut self.flows.connections;
        let entry = &connections[id];
        let ((flow, binding), record) = (entry.owner(), entry.record);
        if record.relies_on_home() {
            return Ok(false);
        }
        let must_stick = !was_open && !connections.sticky.is_recorded(flow, binding.server);
        if must_stick {
            connections
                .sticky
                .set(flow, binding.server, false, true, now);
        } else if record == SyncState::Committed {
            return Ok(false);
        }
        match replication(self.routing.table.service_of(flow.service())?, binding) {
            Replication::Quorum => {}
            Replication::Async if must_stick => {
                let _best_effort = permit.open(flow.key(), binding);
                return Ok(false);
            }
            Replication::Async | Replication::None => return Ok(false),
        }
        connections.held.admit()?;
        if !permit.open(flow.key(), binding) {
            return Err(DropReason::ReplicatorFull);
        }
        self.counters.count_event(Event::ConnectionReopened);
        connections.reopen_held(id, (packet.bytes(), frame.offload), now)?;
        Ok(true)
    }

    /// Schedules an existing flow again: for a new TCP connection that reuses its ports, or for a
    /// UDP client whose server is out of rotation. Returns `None` if the flow keeps its server.
    #[cold]
    fn reschedule<S: Sink>(
        &mut self,
        id: u32,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<Result<Verdict, DropReason>> {
        if self
            .routing
            .table
            .service_of(flow.service())
            .ok()?
            .per_packet
        {
            return Some(self.forward_datagram(frame, packet, flow, now, permit));
        }
        let entry = &self.flows.connections[id];
        // Do not reschedule while a sync record is in flight, or the record for the old server
        // could be logged after the record for the new one.
        if entry.record.is_requested() {
            return None;
        }
        let before = entry.binding.server;
        match schedule::pick_server(&mut self.routing.table, &self.flows.connections, flow, now) {
            Ok(server) if server == before => None,
            Ok(server) => Some(self.open(frame, packet, flow, server, Some(id), now, permit)),
            Err(reason) => Some(Err(reason)),
        }
    }

    /// Queues a packet behind the first packet of a pending connection.
    #[cold]
    pub(crate) fn hold(
        &mut self,
        id: u32,
        frame: FrameInfo,
        packet: &Ip<&mut [u8]>,
    ) -> Result<Verdict, DropReason> {
        let server = self.flows.connections[id].server();
        self.labels.server = server;
        let held = self
            .flows
            .connections
            .hold(id, packet.bytes(), frame.offload);
        held.map(|()| Verdict::Held)
    }

    /// Handles a packet that matches no connection.
    fn new_flow<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if segment.accepts {
            let server =
                schedule::server_of_callback(&self.routing.table, &self.flows.connections, flow)?;
            return self.open(frame, packet, flow, server, None, now, permit);
        }
        if !segment.opens {
            return self.handle_unknown_segment(frame, packet, segment, flow, now, permit);
        }
        let service = self.routing.table.service_of(flow.service())?;
        if service.outbound {
            // Only servers open connections on an outbound service.
            return Err(DropReason::NoService);
        }
        if service.per_packet {
            return self.forward_datagram(frame, packet, flow, now, permit);
        }
        if schedule::is_client_full(&self.routing.table, &self.flows.connections, flow)? {
            return Err(DropReason::ClientFull);
        }
        let server = if let Some(home) = self.home_of_datagram(flow, frame, now) {
            let service = self.routing.table.service_mut_of(flow.service())?;
            service.homes.restart_scan();
            home
        } else if let Some(home) = self.home_of_syn(flow, frame, now) {
            home
        } else {
            schedule::pick_server(&mut self.routing.table, &self.flows.connections, flow, now)?
        };
        let opened = self.open(frame, packet, flow, server, None, now, permit);
        if opened == Err(DropReason::TableFull) {
            return self.overflow_to_home(frame, packet, flow, now, permit);
        }
        opened
    }

    /// Schedules and sends one datagram of a `per-packet` service.
    pub(crate) fn forward_datagram<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let server =
            schedule::pick_server(&mut self.routing.table, &self.flows.connections, flow, now)?;
        let path = self.path_to_server(flow, server.into())?;
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }

    /// Opens a connection to `server`. It replaces `before`, a connection with the same flow key.
    #[expect(
        clippy::too_many_arguments,
        reason = "a packet, and what was decided of it"
    )]
    fn open<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        server: ServerId,
        before: Option<u32>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        self.begin_marking(flow.service(), now);
        let service = self.routing.table.service_of(flow.service())?;
        let protocol = service.protocol;
        let (binding, displaced) = self.nat.bind(
            &self.routing.table,
            &self.flows.connections,
            flow,
            server,
            now,
        )?;
        // The record of a connection that this one replaces or displaces may still be in the log.
        let displaced_entry = displaced.map(|id| &self.flows.connections[id]);
        let follows_record =
            before.is_some() || displaced_entry.is_some_and(|entry| !entry.record.is_local());
        let is_at_home = (!follows_record || planted::is(Bug::HomeDespiteRecord))
            && self.goes_home(flow, server, frame, now);
        let replication = if is_at_home {
            Replication::None
        } else {
            replication(service, binding)
        };
        let hold = replication == Replication::Quorum;
        if before.is_none() {
            self.flows.make_room(&mut self.counters, now, permit);
            self.flows.connections.admit(hold)?;
        }
        if hold && !self.flows.in_doubt.has_room_for(flow) {
            return Err(DropReason::PendingFull);
        }
        let path = self.path_to_server(flow, binding)?;
        let plan = match rewrite::plan(packet, frame.offload, &path.egress) {
            Ok(plan) => plan,
            Err(PlanError::TooBig) => {
                return self.icmp.send_too_big(
                    &mut self.routing,
                    packet,
                    path.egress.mtu,
                    frame,
                    now,
                    permit,
                );
            }
            Err(PlanError::Drop(reason)) => return Err(reason),
        };
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self
                .icmp
                .send_time_exceeded(&mut self.routing, packet, frame, now, permit);
        }
        if let Some(before) = before {
            // The old connection's close record must precede the new open record in the log.
            self.flows.evict(before, now, permit)?;
            self.counters.count_event(Event::ConnectionMoved);
        }
        if let Some(displaced) = displaced {
            self.flows.evict(displaced, now, permit)?;
            self.counters.count_event(Event::ConnectionDisplaced);
        }
        let recorded = replication != Replication::None;
        if recorded && !permit.open(flow.key(), binding) {
            return Err(DropReason::ReplicatorFull);
        }
        self.counters.count_event(Event::ConnectionOpened);
        let id = if hold {
            let first = (packet.bytes(), frame.offload);
            self.flows.connections.open(
                (flow, binding),
                protocol,
                SyncState::Requested,
                Some(first),
                now,
            )?
        } else {
            let record = if is_at_home {
                self.counters.count_event(Event::ConnectionAtHome);
                self.published.may_grow = true;
                SyncState::Home
            } else if recorded {
                SyncState::Requested
            } else {
                SyncState::Local
            };
            self.flows
                .connections
                .open((flow, binding), protocol, record, None, now)?
        };
        if let Ok(first) = Segment::parse(packet) {
            self.flows
                .connections
                .set_initial_sequence(id, first.sequence);
        }
        self.flows.link(&self.routing.table, &mut self.counters, id);
        if frame.is_local() {
            self.flows.connections.set_local(id);
        }
        let sticky = &mut self.flows.connections.sticky;
        sticky.set(flow, server, false, true, now);
        if hold {
            return Ok(Verdict::Held);
        }
        self.emitter.send(
            packet,
            plan,
            frame.offload,
            &path,
            Piece::WithHeader,
            permit,
        )?;
        Ok(path.egress.verdict())
    }

    /// Returns the flow key for a client and a VIP port, and labels the frame with its service.
    /// `opens` is set if the packet requests a new connection.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(crate) fn lookup_flow(
        &mut self,
        client: (IpAddr, u16),
        vip: (IpAddr, u16),
        protocol: Protocol,
        opens: bool,
    ) -> Result<Flow, DropReason> {
        let service = self.routing.table.find_service(vip.0, protocol, vip.1);
        let service = service.and_then(|at| self.routing.table.service(at));
        let mut flow = service.map(|service| Flow::new(client.0, client.1, service.id, vip.1));
        if self.routing.table.has_former_ports() && !opens {
            flow = self
                .flows
                .former_flow(&self.routing.table, client, vip, protocol, flow);
        }
        let flow = flow?;
        self.labels.service = Some(flow.service());
        Ok(flow)
    }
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
