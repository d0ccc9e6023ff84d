//! The path of a client's TCP or UDP packet: look up its flow, let a policy decide, track the
//! segment, and emit it.

use std::net::IpAddr;

use conf::Protocol;

use super::Pipeline;
use super::emitter::Piece;
use crate::affinity::Decision;
use crate::affinity::ecmp::records::Wait;
use crate::affinity::ecmp::{self, Intent};
use crate::affinity::exclusive::Opening;
use crate::conntrack::{Connection, Ending};
use crate::flow::{Direction, Flow};
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::neighbour::UNRESOLVED;
use crate::rewrite;
use crate::transport::{Segment, SegmentKind};
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict};

impl Pipeline {
    /// Returns the flow key of a packet for a VIP, whether or not the connection exists.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(super) fn packet_flow(
        &mut self,
        packet: &Packet<'_>,
        segment: &Segment,
    ) -> Result<Flow, DropReason> {
        let (vip, port) = (packet.destination(), segment.destination_port);
        let client = (packet.source(), segment.source_port);
        let opens = segment.opens && segment.protocol == Protocol::Tcp;
        self.lookup_flow(client, (vip, port), segment.protocol, opens)
    }

    pub(super) fn handle_segment<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let Packet { frame, now, .. } = *packet;
        let flow = self.packet_flow(packet, segment)?;
        // The remote host of an outbound connection may route its replies through any interface.
        let (client, vip) = (packet.source(), packet.destination());
        if self.routing.is_spoofed_client(client, vip, frame)
            && !self.routing.table.is_outbound(flow)
        {
            return Err(DropReason::Martian);
        }
        if self.is_probe(flow) {
            return Ok(self.handle_probe(flow, packet, segment, permit));
        }
        let is_syn = segment.kind == SegmentKind::Syn;
        if self.routing.table.restricts_clients {
            self.check_allowed(flow, is_syn)?;
        }
        let is_ecmp = self.is_ecmp(flow);
        let (affinity, cx) = &mut self.split();
        let (ecmp, exclusive) = (&mut affinity.ecmp, &mut affinity.exclusive);
        let decision = match is_ecmp {
            true => ecmp.decide(cx, &affinity.recorder, flow, segment, now, permit),
            false => exclusive.decide(cx, flow, segment, packet, permit),
        };
        let target = match decision.as_ref().map_err(|reason| *reason)? {
            Decision::Forward(target) => target,
            Decision::Open(new) => return self.open((flow, new), packet, segment, permit),
            &Decision::Request(id, intent) => {
                let wait = Wait::new(intent, frame, segment, now);
                let held = ecmp.wait_for_record(cx, (flow, id), wait, packet, permit);
                if held.is_err() && matches!(intent, Intent::Known | Intent::Unknown) {
                    ecmp::postpone_hash_commit(cx, flow, now, permit);
                }
                self.labels.server = held?;
                return Ok(Verdict::Held);
            }
            &Decision::Hold(id) => return self.hold(id, packet),
            Decision::Challenge(None) => return Ok(Verdict::Challenge),
            &Decision::Challenge(Some(number)) => {
                let routing = &mut self.routing;
                return self.icmp.challenge(routing, packet, number, permit);
            }
            Decision::VerifyCount => return self.verify_count(flow, packet, permit),
            &Decision::OutboundReply(id) => {
                return self.forward_outbound_reply(id, packet, segment, permit);
            }
        };

        let mut was_open = false;
        if let Some(id) = target.id {
            was_open = self.flows.connections[id].is_open();
            // Refresh the connection even if this packet is dropped, because the client is alive.
            self.context().track(id, segment, frame.waited, now);
            let connections = &mut self.flows.connections;
            if let Some(limit) = target.max_per_client {
                connections.check_half_close(id, segment.acknowledgement, limit, now)?;
            }
            if target.resets {
                connections.log_end(id, Ending::ResetByAtm);
                // Further segments get an RST until the entry expires.
                connections.touch(id, SegmentKind::Reset, now);
            }
        }

        let exclusive_id = target.id.filter(|_| !is_ecmp);
        if target.resets {
            self.labels.server = exclusive_id.is_none().then_some(target.binding.server);
            return self.reset_both((flow, target.binding), packet, permit);
        }
        let path = self.path_to_server(flow, target.binding);
        let path = path.as_ref().map_err(|reason| *reason)?;
        if let Some(id) = exclusive_id.filter(|_| frame.is_local()) {
            self.flows.connections.set_local(id);
        }
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self.time_exceeded(packet, permit);
        }
        if let Some(id) = exclusive_id {
            let (affinity, cx) = &mut self.split();
            let is_reused = !was_open && cx.flows.connections[id].is_starting();
            if is_reused || (is_syn && affinity.exclusive.is_unprotected(cx, id)) {
                if affinity.exclusive.reuse(cx, id, packet, permit)? {
                    return Ok(Verdict::Held);
                }
            } else if is_syn {
                affinity
                    .exclusive
                    .stick_again(cx, (flow, target.binding.server), now, permit);
            }
        }
        if let Some(id) = target.id.filter(|_| target.may_offload) {
            self.offer(id, Direction::ToServer, packet);
        }
        self.transmit(packet, path, Piece::WithHeader, permit)
    }

    /// Enforces `allow=`. A client outside the ranges may only continue a connection that has an
    /// entry. Its other packets are not sent to a hashed server, because they may belong to new
    /// connections.
    #[inline(never)]
    pub(super) fn check_allowed(&self, flow: Flow, is_syn: bool) -> Result<(), DropReason> {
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

    /// Asks the sender of a SYN about its other connections. It will retransmit the SYN.
    #[cold]
    fn verify_count<S: Sink>(
        &mut self,
        flow: Flow,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let routing = &mut self.routing;
        let routed = routing.reply_hop(packet).ok();
        // Too few frames can wait for an unresolved neighbour, so these go back as the SYN came.
        let is_direct = routing.came_directly(packet.frame);
        let back = is_direct.then(|| routing.ifaces.hop(packet.frame.sender()));
        let hop = routed.filter(|it| it.to != UNRESOLVED).or(back);
        let hop = hop.ok_or(DropReason::NoNeighbour)?;
        let (lists, connections) = (&self.flows.socket_lists, &mut self.flows.connections);
        let is_listed = |entry: &Connection| lists.confirms(&routing.table, entry, packet.now);
        for (other, number) in connections.next_questions(flow, is_listed, packet.now) {
            let ports = (other.vip_port(), other.port());
            self.icmp.ask(packet, ports, number, hop, permit);
        }
        Ok(Verdict::Challenge)
    }

    /// Queues a packet behind the first packet of a pending connection.
    #[cold]
    pub(super) fn hold(&mut self, id: u32, packet: &Packet<'_>) -> Outcome {
        self.labels.server = self.flows.connections[id].server();
        self.flows.connections.hold(id, packet)?;
        Ok(Verdict::Held)
    }

    /// Opens a connection, unless its first packet cannot be sent. That is checked first, because a
    /// held packet cannot trigger an ICMP error.
    #[inline(never)]
    fn open<S: Sink>(
        &mut self,
        (flow, opening): (Flow, &Opening),
        packet: &mut Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let path = self.path_to_server(flow, opening.binding)?;
        if let Err(error) = rewrite::plan(packet, packet.frame.offload, &path.egress) {
            return self.bounce(packet, error, path.egress.mtu, permit);
        }
        if path.translation.is_some() && packet.ttl() <= 1 {
            return self.time_exceeded(packet, permit);
        }
        let (affinity, cx) = &mut self.split();
        let exclusive = &mut affinity.exclusive;
        let id = exclusive.open(cx, (flow, opening), segment, packet, permit)?;
        if packet.frame.is_local() {
            self.flows.connections.set_local(id);
        }
        match opening.holds {
            true => Ok(Verdict::Held),
            false => self.transmit(packet, &path, Piece::WithHeader, permit),
        }
    }

    /// Returns the flow key for a client and a VIP port, and labels the frame with its service.
    /// `opens` is set if the packet requests a new connection.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(super) fn lookup_flow(
        &mut self,
        client: (IpAddr, u16),
        vip: (IpAddr, u16),
        protocol: Protocol,
        opens: bool,
    ) -> Result<Flow, DropReason> {
        let service = self.routing.table.find_service(vip.0, protocol, vip.1);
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
