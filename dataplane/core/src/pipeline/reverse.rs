//! What servers behind NAT send to clients: it passes here and leaves in the VIP's name.
//!
//! What belongs to no connection is the host's: such servers may have other business, and their gateway is this host's kernel.

use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;
use model::Instant;

use super::Forwarder;
use super::emitter::Piece;
use super::fragments::Decision;
use crate::conntrack::{Flow, Peer};
use crate::fast_path::Direction;
use crate::fragments::part::{Part, Place};
use crate::fragments::{Key, Later};
use crate::frame::{Received, is_stale};
use crate::gate::TxPermit;
use crate::nat;
use crate::transport::Segment;
use crate::{DropReason, Sink, Verdict};

impl Forwarder {
    /// A packet from a server behind NAT, or to a source address of full NAT; `None`: it is of no connection.
    pub(super) fn answer<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        if packet.protocol() == icmp::protocol(packet) && !packet.is_fragment() {
            let Ok(Icmp::Error(quote)) = Icmp::parse(packet) else {
                return None;
            };
            let id = nat::quoted_peer(&self.flows.connections, &quote)?;
            if !self
                .routing
                .is_from(self.flows.connections.get(id)?.binding.server, frame)
            {
                return None;
            }
            let answered = self.error_of_server(id, &quote, frame, packet, now, out);
            return Some(self.relay.or_pass_on(
                &self.routing.ifaces,
                answered,
                frame,
                packet,
                now,
                out,
            ));
        }
        let part = Part::locate(packet);
        let (id, segment) = match part.map(|(key, part)| (key, part.place())) {
            Some((_, Err(_suspect))) => return None,
            Some((key, Ok(Place::Later))) => {
                let Some(Decision { flow, .. }) = self.flows.fragments.decision(key, now) else {
                    return self.early_part(key, frame, packet, now);
                };
                let Some(id) = self.flows.connections.find(flow) else {
                    return Some(Err(DropReason::NoConnection));
                };
                (id, None)
            }
            None | Some((_, Ok(Place::Whole | Place::First))) => {
                let segment = Segment::of(packet).ok()?;
                let peer = Peer {
                    protocol: segment.protocol,
                    server: packet.source(),
                    server_port: segment.source_port,
                    peer: packet.destination(),
                    peer_port: segment.destination_port,
                };
                let Some(id) = self.flows.connections.find_peer(&peer) else {
                    if let Some(relayed) = self.early_answer(&peer, frame, packet, now, out) {
                        return Some(relayed);
                    }
                    let opened = self.call_outside(frame, packet, &segment, now, out)?;
                    if let (Some((key, _)), Ok(Verdict::Held)) = (part, &opened) {
                        let id = self.flows.connections.find_peer(&peer)?;
                        let flow = self.flows.connections.get(id)?.flow;
                        self.flows.fragments.first(key, flow.into(), true, now);
                    }
                    return Some(self.relay.or_pass_on(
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
        let entry = self.flows.connections.get(id)?;
        let flow = entry.flow;
        if !self.routing.is_from(entry.binding.server, frame) {
            return None;
        }
        let answered = self.answer_of_server(id, segment, frame, packet, now, out);
        let answered =
            self.relay
                .or_pass_on(&self.routing.ifaces, answered, frame, packet, now, out);
        if let (Some((key, _)), Some(_), Ok(Verdict::Transmit | Verdict::Relayed)) =
            (part, segment, &answered)
        {
            for mut part in self.flows.fragments.first(key, flow.into(), false, now) {
                let labels = self.flows.flow_labels(flow);
                let sent = Ip::parse_mut(&mut part)
                    .map_err(DropReason::Malformed)
                    .and_then(|mut part| {
                        self.answer_of_server(id, None, frame, &mut part, now, out)
                    });
                match sent {
                    Ok(_sent) => self.counters.count_held_released(labels),
                    Err(reason) => self.counters.count_held_dropped(reason, labels),
                }
            }
        }
        self.flows.count_parts(&mut self.counters);
        Some(answered)
    }

    /// A server's first answer can reach a backup before the record of its connection does. The
    /// guard keeps it from the host's kernel, so it goes to the active ATM.
    #[cold]
    fn early_answer<S: Sink>(
        &mut self,
        peer: &Peer,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        let silent = self.gate.may_speak(now).err()?;
        let is_answer =
            self.routing
                .routes
                .answers_from(peer.server, peer.protocol, peer.server_port)
                && !self.routing.is_of_atm(peer.peer)
                && !self.routing.is_misplaced(peer.server, frame);
        self.routing
            .ifaces
            .get(frame.iface)
            .group
            .relay_to(frame.link.source)?;
        is_answer.then(|| {
            self.relay
                .pass_on(&self.routing.ifaces, frame, packet, silent, now, out)
        })
    }

    /// A fragment that came before the first of its datagram, which says whose it is. It waits for
    /// that, unless it can only be the host's. The host's kernel has a copy of it in any case.
    fn early_part(
        &mut self,
        key: Key,
        frame: Received,
        packet: &Ip<&mut [u8]>,
        now: Instant,
    ) -> Option<Result<Verdict, DropReason>> {
        if !self.routing.routes.is_behind_nat(packet.source())
            || self.routing.is_misplaced(packet.source(), frame)
            || self.routing.is_of_atm(packet.destination())
            || self.gate.may_speak(now).is_err()
        {
            return None;
        }
        let kept = self.flows.fragments.later(key, packet.bytes(), now);
        self.flows.count_parts(&mut self.counters);
        match kept {
            Later::Held => Some(Ok(Verdict::Held)),
            Later::Follow(_) | Later::Full(_) => None,
        }
    }

    fn answer_of_server<S: Sink>(
        &mut self,
        id: u32,
        segment: Option<Segment>,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let (flow, mut permit) = self.speak_for(id, frame, now, out)?;
        let outbound = self.routing.routes.is_outbound(flow);
        let Ok(binding) = self.flows.connections.binding(id) else {
            // With one it opened itself, what comes before its record waits as well.
            return if outbound {
                self.hold(id, frame, packet)
            } else {
                Err(DropReason::AlreadyHeld)
            };
        };
        match segment {
            Some(segment) if outbound => self.flows.connections.touch(id, segment.sign, now),
            Some(segment) => self.flows.connections.heard(id, segment.resets(), now),
            None => {}
        }
        let way_back = self.flows.connections.way_back(id);
        let path = self.routing.way_out(flow, binding, way_back, now)?;
        let piece = if segment.is_some() {
            Piece::WithHeader
        } else {
            Piece::Later
        };
        // About later fragments no error is sent (RFC 1812 §4.3.2.7).
        if piece == Piece::WithHeader && packet.ttl() <= 1 {
            return self
                .icmp
                .time_exceeded(&mut self.routing, packet, frame, now, &mut permit);
        }
        if self.flows.connections.fast_path.is_enabled() && piece == Piece::WithHeader {
            self.offload_flow((id, Direction::ToClient), frame, packet, &path);
        }
        self.transmit(frame, packet, &path, piece, now, &mut permit)
    }

    /// An error about what a client sent to a server behind NAT: it goes to the client, and quotes what the client knows.
    fn error_of_server<S: Sink>(
        &mut self,
        id: u32,
        quote: &Quote,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let (flow, mut permit) = self.speak_for(id, frame, now, out)?;
        let binding = self.flows.connections.binding(id)?;
        let answer = nat::way_back(&self.routing.routes, flow, binding)?;
        let way_back = self.flows.connections.way_back(id);
        let route = self.routing.route_to_client(flow.client(), way_back, now)?;
        // A router between here and the server may have an address that nobody takes packets from.
        let translation = Some((answer, answer.reversed()));
        self.emitter
            .send_error(quote, packet, frame, route, translation, &mut permit)
    }

    /// A voice for what a connection's server says, and the connection's flow.
    fn speak_for<'a, S: Sink>(
        &mut self,
        id: u32,
        frame: Received,
        now: Instant,
        out: &'a mut S,
    ) -> Result<(Flow, TxPermit<'a, S>), DropReason> {
        let entry = self
            .flows
            .connections
            .get(id)
            .ok_or(DropReason::NoConnection)?;
        let flow = entry.flow;
        self.labels.service = Some(flow.service());
        self.labels.server = Some(entry.binding.server);
        let permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        Ok((flow, permit))
    }
}
