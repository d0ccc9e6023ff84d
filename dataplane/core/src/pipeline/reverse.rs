//! The reverse path: packets from servers behind NAT, which leave with the VIP as their source.
//!
//! A packet is left to the host if it matches neither a tracked connection nor an untracked one on
//! its hashed server. These servers may have other traffic, which this host's kernel routes.

use conf::Protocol;
use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use super::Pipeline;
use super::emitter::Piece;
use crate::affinity::exclusive::records::record_reuse;
use crate::affinity::schedule;
use crate::flow::{Direction, Flow, ReverseKey};
use crate::fragments::part::{FragmentInfo, FragmentKind};
use crate::fragments::{DatagramKey, LaterFragment};
use crate::frame::{FrameInfo, is_stale};
use crate::gate::TxPermit;
use crate::tracker::FragmentTarget;
use crate::transport::{Segment, SegmentKind};
use crate::{DropReason, Sink, Verdict, nat};

impl Pipeline {
    /// Handles a packet that may come from a server behind NAT. Returns `None` if it matches no
    /// connection and opens none.
    pub(crate) fn handle_reverse<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        if packet.protocol() == icmp::protocol(packet) {
            // An ICMP error never needs fragments (RFC 1812 §4.3.2.3), but an echo request may.
            if packet.is_fragment() {
                return None;
            }
            let Ok(Icmp::Error(quote)) = Icmp::parse(packet) else {
                return None;
            };
            let key = nat::quoted_key(&quote)?;
            let id = self.flows.connections.find_reverse(&key);
            let (flow, server) = match id {
                Some(id) => {
                    let entry = &self.flows.connections[id];
                    (entry.flow, entry.binding.server)
                }
                None => self.find_unknown_reply(key, frame, now)?,
            };
            if !self.routing.came_from_server(server, frame) {
                return None;
            }
            // Skip the sender check if the error comes from the server itself, whose address may be
            // a VIP or lie in a blocked network.
            if packet.source() != quote.destination
                && let Err(reason) = self.routing.check_sender(packet)
            {
                return Some(Err(reason));
            }
            let result =
                self.forward_reverse_error((flow, server), &quote, frame, packet, now, out);
            return Some(self.relay.relay_if_fenced(
                &self.routing.ifaces,
                result,
                frame,
                packet,
                now,
                out,
            ));
        }
        let part = FragmentInfo::locate(packet);
        let (id, segment) = match part.map(|(key, part)| (key, part.place())) {
            Some((_, Err(_suspect))) => return None,
            Some((key, Ok(FragmentKind::Later))) => {
                let Some(FragmentTarget { flow, server }) = self.flows.fragments.decision(key, now)
                else {
                    return self.hold_early_fragment(key, frame, packet, now);
                };
                let Some(id) = self.flows.connections.find(flow) else {
                    let Some(hashed_server) = server else {
                        return Some(Err(DropReason::NoConnection));
                    };
                    if !self.routing.came_from_server(hashed_server, frame) {
                        return None;
                    }
                    let (to, piece) = ((flow, hashed_server), Piece::Later);
                    let sent = self.send_untracked_reply(frame, packet, to, piece, now, out);
                    let (relay, ifaces) = (&mut self.relay, &self.routing.ifaces);
                    return Some(relay.relay_if_fenced(ifaces, sent, frame, packet, now, out));
                };
                (id, None)
            }
            None | Some((_, Ok(FragmentKind::Whole | FragmentKind::First))) => {
                let segment = Segment::parse(packet).ok()?;
                let peer = ReverseKey {
                    protocol: segment.protocol,
                    server: packet.source(),
                    server_port: segment.source_port,
                    peer: packet.destination(),
                    peer_port: segment.destination_port,
                };
                let mut found = self.flows.connections.find_reverse(&peer);
                if found.is_none()
                    && let Some(result) = self.handle_probe_reply(peer, frame, packet, now, out)
                {
                    return Some(result);
                }
                if found.is_none()
                    && segment.kind != SegmentKind::Syn
                    && let Some(unknown) = self.find_unknown_reply(peer, frame, now)
                {
                    found = self.adopt_by_reply(unknown, &segment, frame, now);
                    if found.is_none() {
                        let key = part.map(|(key, _)| key);
                        return Some(self.forward_untracked(unknown, key, frame, packet, now, out));
                    }
                }
                let Some(id) = found else {
                    let key = part.map(|(key, _)| key);
                    if let Some(relayed) =
                        self.relay_early_reply(&peer, key, frame, packet, now, out)
                    {
                        return Some(relayed);
                    }
                    let opened = self.try_outbound(frame, packet, &segment, now, out)?;
                    if let (Some((key, _)), Ok(Verdict::Held)) = (part, &opened) {
                        let id = self.flows.connections.find_reverse(&peer)?;
                        let flow = self.flows.connections[id].flow;
                        self.flows.fragments.first(key, flow.into(), true, now);
                    }
                    return Some(self.relay.relay_if_fenced(
                        &self.routing.ifaces,
                        opened,
                        frame,
                        packet,
                        now,
                        out,
                    ));
                };
                (id, Some(segment))
            }
        };
        self.flows.connections.inherit(id);
        let entry = &self.flows.connections[id];
        let flow = entry.flow;
        if !self.routing.came_from_server(entry.binding.server, frame) {
            return None;
        }
        let result = self.forward_reverse(id, segment, frame, packet, now, out);
        let result =
            self.relay
                .relay_if_fenced(&self.routing.ifaces, result, frame, packet, now, out);
        if let (Some((key, _)), Some(_), Ok(Verdict::Transmit | Verdict::Relayed)) =
            (part, segment, &result)
        {
            for mut part in self.flows.fragments.first(key, flow.into(), false, now) {
                let labels = self.flows.flow_labels(flow);
                let sent = Ip::parse_mut(&mut part)
                    .map_err(DropReason::Malformed)
                    .and_then(|mut part| {
                        self.forward_reverse(id, None, frame, &mut part, now, out)
                    });
                match sent {
                    Ok(_sent) => self.counters.count_held_released(labels),
                    Err(reason) => self.counters.count_held_dropped(reason, labels),
                }
            }
        }
        self.flows.count_lost_fragments(&mut self.counters);
        Some(result)
    }

    /// Returns the untracked connection that a server's packet may belong to, and its hashed
    /// server.
    #[cold]
    fn find_unknown_reply(
        &self,
        reply: ReverseKey,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<(Flow, ServerId)> {
        let candidates = self.routing.table.reply_sources.candidates(reply);
        let mut matching = candidates.filter(|(flow, server)| {
            schedule::hashed_server_of_unknown(&self.routing.table, *flow, now) == Some(*server)
                && self.flows.connections.find(*flow).is_none()
                && self.routing.came_from_server(*server, frame)
        });
        let found = matching.next()?;
        // After a service gains ports, two services may use the same port on a hashed server. Only
        // the client's next packet then shows which VIP it uses.
        if matching.next().is_some() {
            return None;
        }
        // Exclude replies to the ATMs' health checks, which come from the same server ports.
        let is_for_client =
            !self.routing.is_atm_address(reply.peer) && !self.routing.table.is_martian(reply.peer);
        (is_for_client
            && self
                .gate
                .check_service(&self.routing.table, found.0.service(), now)
                .is_ok())
        .then_some(found)
    }

    /// Adopts the connection of a server's packet if that is allowed, and returns its ID.
    fn adopt_by_reply(
        &mut self,
        (flow, hashed_server): (Flow, ServerId),
        segment: &Segment,
        frame: FrameInfo,
        now: Instant,
    ) -> Option<u32> {
        let is_current = !segment.resets() && !is_stale(frame.waited);
        // The client may retransmit its SYN before this SYN-ACK arrives, and that SYN must reach
        // the same server.
        let syn = segment
            .accepts
            .then(|| segment.acknowledgement.wrapping_sub(1));
        // Adopt only TCP here. A UDP flow is adopted at the client's next datagram, so that it
        // still counts as an exchange.
        if is_current
            && segment.protocol == Protocol::Tcp
            && let Some(id) = self.adopt(flow, hashed_server, syn, now)
        {
            return Some(id);
        }
        // A SYN-ACK does not prove that the client is real: servers also answer forged SYNs.
        self.context()
            .note_untracked(flow, is_current && !segment.accepts, now);
        None
    }

    /// Sends a server's packet to the client of a connection that has no entry.
    fn send_untracked_reply<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        (flow, hashed_server): (Flow, ServerId),
        piece: Piece,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let mut permit = self.permit_for((flow, hashed_server), frame, now, out)?;
        let path = self
            .routing
            .reverse_path(flow, hashed_server.into(), false, now)?;
        if piece == Piece::WithHeader && packet.ttl() <= 1 {
            let routing = &mut self.routing;
            return self
                .icmp
                .send_time_exceeded(routing, packet, frame, now, &mut permit);
        }
        self.transmit(frame, packet, &path, piece, now, &mut permit)
    }

    /// Forwards a reply on a connection that has no entry. If it is the first fragment of
    /// `datagram`, the others follow it.
    #[cold]
    fn forward_untracked<S: Sink>(
        &mut self,
        (flow, hashed_server): (Flow, ServerId),
        datagram: Option<DatagramKey>,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let to = (flow, hashed_server);
        let verdict = self.send_untracked_reply(frame, packet, to, Piece::WithHeader, now, out)?;
        if let (Some(key), Verdict::Transmit) = (datagram, verdict) {
            let server = Some(hashed_server);
            let target = FragmentTarget { flow, server };
            for mut part in self.flows.fragments.first(key, target, false, now) {
                let sent = Ip::parse_mut(&mut part)
                    .map_err(DropReason::Malformed)
                    .and_then(|mut part| {
                        self.send_untracked_reply(frame, &mut part, to, Piece::Later, now, out)
                    });
                match sent {
                    Ok(_sent) => self.counters.count_held_released(self.labels),
                    Err(reason) => self.counters.count_held_dropped(reason, self.labels),
                }
            }
            self.flows.count_lost_fragments(&mut self.counters);
        }
        Ok(verdict)
    }

    /// Relays a server's reply that reaches a backup with no sync record of the connection. The
    /// host firewall stops the kernel from routing such a reply. If the reply is the first fragment
    /// of `datagram` and comes from a hashed server, later fragments are relayed too.
    #[cold]
    fn relay_early_reply<S: Sink>(
        &mut self,
        peer: &ReverseKey,
        datagram: Option<DatagramKey>,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        let fenced = self
            .gate
            .check_reverse_path(&self.routing.table, peer.peer, now)
            .err()?;
        let table = &self.routing.table;
        let hashed = table
            .reply_sources
            .candidates(*peer)
            .find(|(_, hashed_server)| self.routing.came_from_server(*hashed_server, frame));
        let is_reply = (hashed.is_some()
            || table.serves_port(peer.server, peer.protocol, peer.server_port))
            && !self.routing.is_atm_address(peer.peer)
            && !self.routing.is_spoofed(peer.server, frame);
        self.routing
            .ifaces
            .get(frame.iface)
            .atms
            .relay_to(frame.link.source, packet.destination())?;
        is_reply.then(|| {
            if let (Some(key), Some((flow, hashed_server))) = (datagram, hashed) {
                let server = Some(hashed_server);
                let target = FragmentTarget { flow, server };
                // There are no held fragments to release, because this ATM has no lease.
                self.flows.fragments.first(key, target, false, now);
                self.flows.count_lost_fragments(&mut self.counters);
            }
            self.relay
                .relay_packet(&self.routing.ifaces, frame, packet, fenced, now, out)
        })
    }

    /// Holds a fragment that arrived before the first fragment of its datagram, unless it is
    /// clearly meant for this host. The host's kernel receives a copy in either case.
    fn hold_early_fragment(
        &mut self,
        key: DatagramKey,
        frame: FrameInfo,
        packet: &Ip<&mut [u8]>,
        now: Instant,
    ) -> Option<Result<Verdict, DropReason>> {
        if !self.routing.table.is_behind_nat(packet.source())
            || self.routing.is_spoofed(packet.source(), frame)
            || self.routing.is_atm_address(packet.destination())
            || self
                .gate
                .check_reverse_path(&self.routing.table, packet.destination(), now)
                .is_err()
        {
            return None;
        }
        let kept = self.flows.fragments.later(key, packet.bytes(), now);
        self.flows.count_lost_fragments(&mut self.counters);
        match kept {
            LaterFragment::Held => Some(Ok(Verdict::Held)),
            LaterFragment::Follow(_) | LaterFragment::Full(_) => None,
        }
    }

    fn forward_reverse<S: Sink>(
        &mut self,
        id: u32,
        segment: Option<Segment>,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let (flow, Binding { server, .. }) = self.flows.connections[id].owner();
        let mut permit = self.permit_for((flow, server), frame, now, out)?;
        let outbound = self.routing.table.is_outbound(flow);
        let Ok(binding) = self.flows.connections[id].usable_binding() else {
            // While an outbound connection is pending, the server's subsequent packets are also
            // held.
            return if outbound {
                self.hold(id, frame, packet)
            } else {
                Err(DropReason::AlreadyHeld)
            };
        };
        match segment {
            Some(segment) if outbound => {
                let connections = &mut self.flows.connections;
                connections.check_sequence(id, segment.kind, segment.sequence, now);
                connections.touch(id, segment.kind, now);
            }
            Some(segment) => self.flows.touch_reverse(id, &segment, now),
            None => {}
        }
        let is_local = self.flows.connections[id].is_local;
        let path = self.routing.reverse_path(flow, binding, is_local, now)?;
        let piece = if segment.is_some() {
            Piece::WithHeader
        } else {
            Piece::Later
        };
        // Later fragments never trigger an ICMP error (RFC 1812 §4.3.2.7).
        if piece == Piece::WithHeader && packet.ttl() <= 1 {
            return self.icmp.send_time_exceeded(
                &mut self.routing,
                packet,
                frame,
                now,
                &mut permit,
            );
        }
        if outbound && piece == Piece::WithHeader && self.flows.connections[id].is_starting() {
            let cx = &mut self.context();
            if record_reuse(cx, id, true, frame, packet, now, &mut permit)? {
                return Ok(Verdict::Held);
            }
        }
        if piece == Piece::WithHeader && !outbound {
            self.offer(id, Direction::ToClient, frame, packet);
        }
        self.transmit(frame, packet, &path, piece, now, &mut permit)
    }

    /// Forwards an ICMP error from the server's side to the client, and translates the quoted
    /// packet back.
    fn forward_reverse_error<S: Sink>(
        &mut self,
        (flow, server): (Flow, ServerId),
        quote: &Quote,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let mut permit = self.permit_for((flow, server), frame, now, out)?;
        let connections = &self.flows.connections;
        let (binding, is_local) = match connections.find(flow) {
            Some(id) => (connections[id].usable_binding()?, connections[id].is_local),
            None => (server.into(), false),
        };
        let reply = nat::reverse_translation(&self.routing.table, flow, binding)?;
        let ends = (self.routing.vip_of(flow)?, flow.client());
        let egress = self.routing.egress_to_client(ends, is_local, now)?;
        // Rewrite the source too, because the router that sent the error may have a private
        // address.
        let translation = Some((reply, reply.reversed()));
        self.emitter
            .send_error(quote, packet, frame, egress, translation, &mut permit)
    }

    /// Labels a server's frame, checks the lease and the frame's age, and returns a permit to send.
    pub(super) fn permit_for<'a, S: Sink>(
        &mut self,
        (flow, server): (Flow, ServerId),
        frame: FrameInfo,
        now: Instant,
        out: &'a mut S,
    ) -> Result<TxPermit<'a, S>, DropReason> {
        self.labels.service = Some(flow.service());
        self.labels.server = Some(server);
        self.gate
            .check_service(&self.routing.table, flow.service(), now)?;
        let permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        Ok(permit)
    }
}
