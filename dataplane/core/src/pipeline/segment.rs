//! TCP and UDP to a virtual service: known connections go on, first packets are scheduled.

use std::ops::Deref;

use conf::{ForwardingMethod, Protocol, Replication};
use model::Instant;
use model::ids::ServerId;
use model::planted::{self, Bug};

use super::path::Piece;
use super::{Forwarder, Received, protocol};
use crate::conntrack::{Flow, Record, Sign};
use crate::counters::Event;
use crate::fast_path::Direction;
use crate::gate::TxPermit;
use crate::icmp::reset;
use crate::rewrite::{self, Refusal};
use crate::table::services::Service;
use crate::{DropReason, Sink, Verdict};
use dataplane_wire::ip::Ip;
use dataplane_wire::tcp::{self, Tcp};
use dataplane_wire::udp::Udp;

/// What the transport header says that matters here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    pub(super) protocol: Protocol,
    pub(super) source_port: u16,
    pub(super) destination_port: u16,
    /// About the life of its connection.
    pub(super) sign: Sign,
    /// It may be the first packet of one.
    pub(super) opens: bool,
    /// A SYN-ACK: it accepts a connection that the other side opened.
    accepts: bool,
}

impl Segment {
    /// It ends its connection at once.
    pub(super) fn resets(&self) -> bool {
        self.sign == Sign::Reset
    }

    /// Reads the transport header of a packet that is no later fragment.
    // `super` says why.
    #[inline(always)]
    pub(super) fn of<B: Deref<Target = [u8]>>(packet: &Ip<B>) -> Result<Self, DropReason> {
        match protocol(packet.protocol()).ok_or(DropReason::UnsupportedProtocol)? {
            Protocol::Tcp => {
                let tcp = Tcp::parse(packet.payload()).map_err(DropReason::Malformed)?;
                Ok(Self {
                    protocol: Protocol::Tcp,
                    source_port: tcp.source_port,
                    destination_port: tcp.destination_port,
                    sign: sign(&tcp, packet.payload().len()),
                    opens: tcp.opens(),
                    accepts: tcp.accepts(),
                })
            }
            Protocol::Udp => {
                let whole = !packet.is_fragment();
                let udp = Udp::parse(packet.payload(), whole).map_err(DropReason::Malformed)?;
                Ok(Self {
                    protocol: Protocol::Udp,
                    source_port: udp.source_port,
                    destination_port: udp.destination_port,
                    sign: Sign::Acknowledge,
                    opens: true,
                    accepts: false,
                })
            }
        }
    }
}

impl Forwarder {
    /// The connection that a packet to a VIP is of, known or not.
    // `super` says why.
    #[inline(always)]
    pub(super) fn flow<B: Deref<Target = [u8]>>(
        &mut self,
        packet: &Ip<B>,
        segment: &Segment,
    ) -> Result<Flow, DropReason> {
        let (vip, port) = (packet.destination(), segment.destination_port);
        let client = (packet.source(), segment.source_port);
        let opens = segment.opens && segment.protocol == Protocol::Tcp;
        self.flow_between(client, (vip, port), segment.protocol, opens)
    }

    pub(super) fn segment<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let flow = self.flow(packet, segment)?;
        let Some(id) = self.connections.find(flow) else {
            return self.new_flow(frame, packet, segment, flow, now, permit);
        };
        self.connections.inherit(id);
        let Ok(binding) = self.connections.binding(id) else {
            // Nobody outside answers what has not left.
            return if self.is_outbound(flow) {
                Err(DropReason::NoConnection)
            } else {
                self.hold(id, frame, packet)
            };
        };
        let service = self.routes.service_of(flow.service())?;
        if service.outbound {
            return self.answer_from_outside(id, frame, packet, segment, now, permit);
        }
        let moves = match segment.protocol {
            Protocol::Tcp if segment.opens => {
                if !self.connections.is_live(id) && self.is_client_full(flow)? {
                    return Err(DropReason::ClientFull);
                }
                self.connections
                    .catch_up(id, now, |key| permit.last_use(key));
                !self.reuses_server(id, service, binding.server, now)
            }
            Protocol::Tcp => false,
            Protocol::Udp => service.per_packet || !service.is_healthy(binding.server),
        };
        let resets = segment.protocol == Protocol::Tcp && service.resets(binding.server);
        if moves && let Some(moved) = self.move_on(id, frame, packet, flow, now, permit) {
            return moved;
        }
        // The client lives, whatever becomes of this packet.
        self.connections.touch(id, segment.sign, now);
        if resets && !segment.resets() {
            return self.reset(id, packet, frame, now, permit);
        }
        let path = self.path(flow, binding);
        let path = path.as_ref().map_err(|reason| *reason)?;
        self.learn_way_back(id, path, frame);
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self.time_exceeded(packet, frame, now, permit);
        }
        if self.connections.fast_path.is_enabled() && !moves {
            self.offload_flow((id, Direction::ToServer), frame, packet, path);
        }
        self.transmit(frame, packet, path, Piece::WithHeader, now, permit)
    }

    /// Whether a SYN goes to the server of a known connection. A live one answers it, for the SYN
    /// may be forged (RFC 5961 §4); one that is over makes way for a new connection, which is
    /// shared out as any other if its server takes no more.
    #[cold]
    fn reuses_server(&self, id: u32, service: &Service, server: ServerId, now: Instant) -> bool {
        let entry = self.connections.get(id);
        if entry.is_some_and(|entry| entry.is_busy(now)) {
            return true;
        }
        let is_over = entry.is_some_and(|entry| entry.is_over() || entry.is_leaving());
        service.serves(server) && (!is_over || service.takes(server))
    }

    /// A new connection from the ports of an old one, or a UDP client whose server takes it no
    /// more. `None`: it stays where it is.
    #[cold]
    fn move_on<S: Sink>(
        &mut self,
        id: u32,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<Result<Verdict, DropReason>> {
        if self.routes.service_of(flow.service()).ok()?.per_packet {
            return Some(self.one_datagram(frame, packet, flow, now, permit));
        }
        let entry = self.connections.get(id)?;
        // While its record is under way, the log would have the old server after the new one.
        if entry.record == Record::Asked {
            return None;
        }
        let before = entry.binding.server;
        match self.server_for(flow, now) {
            Ok(server) if server == before => None,
            Ok(server) => Some(self.open(frame, packet, flow, server, Some(id), now, permit)),
            Err(reason) => Some(Err(reason)),
        }
    }

    /// A packet of a connection that waits for its record waits with the first one.
    #[cold]
    pub(super) fn hold(
        &mut self,
        id: u32,
        frame: Received,
        packet: &Ip<&mut [u8]>,
    ) -> Result<Verdict, DropReason> {
        let server = self.connections.get(id).map(|entry| entry.binding.server);
        self.labels.server = server;
        let held = self.connections.hold(id, packet.bytes(), frame.offload);
        held.map(|()| Verdict::Held)
    }

    /// A packet that belongs to no known connection.
    fn new_flow<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if segment.accepts {
            let server = self.server_that_connects(flow)?;
            return self.open(frame, packet, flow, server, None, now, permit);
        }
        if !segment.opens {
            return Err(DropReason::NoConnection);
        }
        let service = self.routes.service_of(flow.service())?;
        if service.outbound {
            // Nobody outside opens these.
            return Err(DropReason::NoService);
        }
        if service.per_packet {
            return self.one_datagram(frame, packet, flow, now, permit);
        }
        if self.is_client_full(flow)? {
            return Err(DropReason::ClientFull);
        }
        let server = self.server_for(flow, now)?;
        self.open(frame, packet, flow, server, None, now, permit)
    }

    /// Whether a client has all the connections to this service that it may have.
    fn is_client_full(&self, flow: Flow) -> Result<bool, DropReason> {
        let limit = self.routes.service_of(flow.service())?.max_per_client;
        Ok(limit.is_some_and(|limit| self.connections.of_client(flow) >= limit))
    }

    /// The server that opened a connection to this client in the VIP's name, as FTP servers do for
    /// a transfer in active mode: the client accepts it, and belongs to that server. One behind NAT
    /// connects from its own address, so what comes for it is no answer to it.
    fn server_that_connects(&self, flow: Flow) -> Result<ServerId, DropReason> {
        let server = self.connections.sticky.server(flow);
        let server = server.ok_or(DropReason::NoConnection)?;
        match self.routes.server(server)?.method {
            ForwardingMethod::Nat => Err(DropReason::NoConnection),
            ForwardingMethod::Tunnel | ForwardingMethod::Direct => Ok(server),
        }
    }

    /// A datagram of a service that has no connections.
    fn one_datagram<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if self.is_misplaced(packet.source(), frame) {
            return Err(DropReason::Martian);
        }
        let server = self.server_for(flow, now)?;
        let path = self.path(flow, server.into())?;
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }

    /// Ends connections that give way to a new one: two at most, so that a table that is too full
    /// empties.
    pub(super) fn make_room<S: Sink>(&mut self, now: Instant, permit: &mut TxPermit<'_, S>) {
        for _ in 0..2 {
            let Some(id) = self.connections.next_to_go(now) else {
                return;
            };
            if !self.end(id, now, permit) {
                return;
            }
            self.counters.note(Event::ConnectionDisplaced);
        }
    }

    /// Its server is down, and the service wants its clients to connect anew.
    fn reset<S: Sink>(
        &mut self,
        id: u32,
        packet: &Ip<&mut [u8]>,
        frame: Received,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        // Its end, as if the server had said so; whatever else the client sends gets the same
        // answer until the record is gone.
        self.connections.touch(id, Sign::Reset, now);
        let exit = self.back_to(packet.source(), frame, now);
        let exit = exit.ok_or(DropReason::NoNeighbour)?;
        let identification = &mut self.reply_identification;
        reset::reset(packet, exit, identification, permit).map_err(DropReason::Malformed)?;
        Ok(Verdict::Reset)
    }

    /// Opens a connection to this server, in the place of another one of the same client and ports
    /// if there is one.
    #[expect(
        clippy::too_many_arguments,
        reason = "a packet, and what was decided of it"
    )]
    fn open<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        flow: Flow,
        server: ServerId,
        before: Option<u32>,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if self.is_misplaced(packet.source(), frame) {
            return Err(DropReason::Martian);
        }
        let service = self.routes.service_of(flow.service())?;
        let protocol = service.protocol;
        let replication = if planted::is(Bug::ConnectionNotReplicated) {
            Replication::None
        } else {
            service.replication
        };
        let (binding, displaced) = self.binding(flow, server, now)?;
        // The port of a full NAT connection must be nobody else's, so its record always comes first.
        let hold = replication == Replication::Quorum || binding.source_port.is_some();
        if before.is_none() {
            self.make_room(now, permit);
            self.connections.admit(hold)?;
        }
        let path = self.path(flow, binding)?;
        let plan = match rewrite::plan(packet, frame.offload, &path.route) {
            Ok(plan) => plan,
            Err(Refusal::TooBig) => {
                return self.too_big(packet, path.route.mtu, frame, now, permit);
            }
            Err(Refusal::Drop(reason)) => return Err(reason),
        };
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self.time_exceeded(packet, frame, now, permit);
        }
        if let Some(before) = before {
            // In the log its end stands before the new beginning.
            if !self.end(before, now, permit) {
                return Err(DropReason::ReplicatorFull);
            }
            self.connections.remove(before);
            self.counters.note(Event::ConnectionMoved);
        }
        if let Some(displaced) = displaced {
            if !self.end(displaced, now, permit) {
                return Err(DropReason::ReplicatorFull);
            }
            self.connections.remove(displaced);
            self.counters.note(Event::ConnectionDisplaced);
        }
        let recorded = hold || replication != Replication::None;
        if recorded && !permit.open(flow.key(), binding) {
            return Err(DropReason::ReplicatorFull);
        }
        self.counters.note(Event::ConnectionOpened);
        let id = if hold {
            let first = (packet.bytes(), frame.offload);
            self.connections
                .open_held(flow, protocol, binding, first, now)?
        } else {
            let record = if recorded {
                Record::Asked
            } else {
                Record::Local
            };
            self.connections.open(flow, protocol, binding, record, now)
        };
        self.link(id);
        self.learn_way_back(id, &path, frame);
        let sticky = &mut self.connections.sticky;
        sticky.set(flow, server, false, true, now);
        if hold {
            return Ok(Verdict::Held);
        }
        self.send(
            packet,
            plan,
            frame.offload,
            &path,
            Piece::WithHeader,
            permit,
        )?;
        Ok(path.route.verdict())
    }

    /// The server of a new connection: the one its client belongs to, else whose turn it is.
    fn server_for(&mut self, flow: Flow, now: Instant) -> Result<ServerId, DropReason> {
        let service = self.routes.service_mut_of(flow.service())?;
        if let Some(server) = self.connections.sticky.server(flow)
            && service.is_healthy(server)
        {
            return Ok(server);
        }
        let (client, port) = (flow.client(), flow.port());
        let picked = service.picker.pick(client, port, |server| {
            self.connections.load(flow.service(), server)
        })?;
        // A server wants somebody else when it uses the VIP: a mail server takes itself for a loop.
        let is_itself = self.routes.server(picked)?.address == client;
        if !is_itself && !self.is_taken(flow, picked, now) {
            return Ok(picked);
        }
        let service = self.routes.service_mut_of(flow.service())?;
        let another = service.picker.pick_another(picked, client, port);
        Ok(another.unwrap_or(picked))
    }
}

/// What a segment of this length says about the life of a connection that is known.
fn sign(tcp: &Tcp, len: usize) -> Sign {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a segment has at most 64 KiB"
    )]
    let end = tcp.sequence.wrapping_add((len - tcp.header_len) as u32);
    if tcp.flags & tcp::RST != 0 {
        Sign::Reset
    } else if tcp.opens() {
        Sign::Open
    } else if tcp.flags & tcp::FIN != 0 {
        Sign::Finish(end)
    } else if len > tcp.header_len {
        Sign::Data(end)
    } else {
        Sign::Acknowledge
    }
}
