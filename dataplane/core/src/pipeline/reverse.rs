//! What servers behind NAT send to clients: it passes here and leaves in the VIP's name.
//!
//! What belongs to no connection is the host's: such servers may have other business, and their gateway is this host's kernel.

use std::net::IpAddr;

use model::Instant;

use super::fragments::Decision;
use super::path::Piece;
use super::segment::Segment;
use super::{Forwarder, Received, is_stale, protocol};
use crate::conntrack::{Flow, Peer};
use crate::fast_path::Direction;
use crate::fragments::part::{Part, Place};
use crate::fragments::{Key, Later};
use crate::gate::TxPermit;
use crate::nat::translate::{self, Translation};
use crate::rewrite::{self, Refusal};
use crate::{DropReason, Sink, Verdict};
use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;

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
            let id = self.quoted_peer(&quote)?;
            if !self.is_from(self.connections.get(id)?.binding.server, frame) {
                return None;
            }
            let answered = self.error_of_server(id, &quote, frame, packet, now, out);
            return Some(self.or_pass_on(answered, frame, packet, now, out));
        }
        let part = Part::locate(packet);
        let (id, segment) = match part.map(|(key, part)| (key, part.place())) {
            Some((_, Err(_suspect))) => return None,
            Some((key, Ok(Place::Later))) => {
                let Some(Decision { flow, .. }) = self.fragments.decision(key, now) else {
                    return self.early_part(key, frame, packet, now);
                };
                let Some(id) = self.connections.find(flow) else {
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
                let Some(id) = self.connections.find_peer(&peer) else {
                    if let Some(relayed) = self.early_answer(&peer, frame, packet, now, out) {
                        return Some(relayed);
                    }
                    let opened = self.call_outside(frame, packet, &segment, now, out)?;
                    if let (Some((key, _)), Ok(Verdict::Held)) = (part, &opened) {
                        let id = self.connections.find_peer(&peer)?;
                        let flow = self.connections.get(id)?.flow;
                        self.fragments.first(key, flow.into(), true, now);
                    }
                    return Some(self.or_pass_on(opened, frame, packet, now, out));
                };
                (id, Some(segment))
            }
        };
        self.connections.inherit(id);
        let entry = self.connections.get(id)?;
        let flow = entry.flow;
        if !self.is_from(entry.binding.server, frame) {
            return None;
        }
        let answered = self.answer_of_server(id, segment, frame, packet, now, out);
        let answered = self.or_pass_on(answered, frame, packet, now, out);
        if let (Some((key, _)), Some(_), Ok(Verdict::Transmit | Verdict::Relayed)) =
            (part, segment, &answered)
        {
            for mut part in self.fragments.first(key, flow.into(), false, now) {
                let labels = self.flow_labels(flow);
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
        self.count_parts();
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
        let is_answer = self
            .routes
            .answers_from(peer.server, peer.protocol, peer.server_port)
            && !self.is_of_atm(peer.peer)
            && !self.is_misplaced(peer.server, frame);
        self.ifaces
            .get(frame.iface)
            .group
            .relay_to(frame.link.source)?;
        is_answer.then(|| self.pass_on(frame, packet, silent, now, out))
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
        if !self.routes.is_behind_nat(packet.source())
            || self.is_misplaced(packet.source(), frame)
            || self.is_of_atm(packet.destination())
            || self.gate.may_speak(now).is_err()
        {
            return None;
        }
        let kept = self.fragments.later(key, packet.bytes(), now);
        self.count_parts();
        match kept {
            Later::Held => Some(Ok(Verdict::Held)),
            Later::Follow(_) | Later::Full(_) => None,
        }
    }

    /// What a server says goes to the active ATM where this one may not speak: its neighbour entry for the gateway is out of date.
    fn or_pass_on<S: Sink>(
        &mut self,
        answered: Result<Verdict, DropReason>,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        match answered {
            // Without a voice the packet is as it came.
            Err(silent @ (DropReason::NotActive | DropReason::LeaseExpired)) => {
                self.pass_on(frame, packet, silent, now, out)
            }
            answered => answered,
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
        let outbound = self.is_outbound(flow);
        let Ok(binding) = self.connections.binding(id) else {
            // With one it opened itself, what comes before its record waits as well.
            return if outbound {
                self.hold(id, frame, packet)
            } else {
                Err(DropReason::AlreadyHeld)
            };
        };
        match segment {
            Some(segment) if outbound => self.connections.touch(id, segment.sign, now),
            Some(segment) => self.connections.heard(id, segment.resets(), now),
            None => {}
        }
        let path = self.way_out(id, flow, binding, now)?;
        let piece = if segment.is_some() {
            Piece::WithHeader
        } else {
            Piece::Later
        };
        // About later fragments no error is sent (RFC 1812 §4.3.2.7).
        if piece == Piece::WithHeader && packet.ttl() <= 1 {
            return self.time_exceeded(packet, frame, now, &mut permit);
        }
        if self.connections.fast_path.is_enabled() && piece == Piece::WithHeader {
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
        let binding = self.connections.binding(id)?;
        let answer = self.way_back(flow, binding)?;
        let way_back = self.connections.way_back(id);
        let route = self.route_to_client(flow.client(), way_back, now)?;
        // A router between here and the server may have an address that nobody takes packets from.
        let translation = Some((answer, answer.reversed()));
        self.send_error(quote, packet, frame, route, translation, &mut permit)
    }

    /// Sends an ICMP error on; about it no error is sent (RFC 1812 §4.3.2.7). `translation`: what is written over it, and over what it
    /// quotes.
    pub(super) fn send_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Ip<&mut [u8]>,
        frame: Received,
        route: rewrite::Egress,
        translation: Option<(Translation, Translation)>,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let plan = match rewrite::plan(packet, frame.offload, &route) {
            Ok(plan) => plan,
            Err(Refusal::Drop(reason)) => return Err(reason),
            Err(Refusal::TooBig) => return Err(DropReason::PathTooNarrow),
        };
        rewrite::finish(packet, frame.offload)?;
        if let Some((outer, inner)) = translation {
            if !translate::decrement_ttl(packet) {
                return Err(DropReason::TtlExpired);
            }
            translate::translate_error(packet, quote, outer, inner);
        }
        rewrite::send(packet, plan, &route, &mut self.identification, permit);
        Ok(route.verdict())
    }

    /// A voice for what a connection's server says, and the connection's flow.
    fn speak_for<'a, S: Sink>(
        &mut self,
        id: u32,
        frame: Received,
        now: Instant,
        out: &'a mut S,
    ) -> Result<(Flow, TxPermit<'a, S>), DropReason> {
        let entry = self.connections.get(id).ok_or(DropReason::NoConnection)?;
        let flow = entry.flow;
        self.labels.service = Some(flow.service());
        self.labels.server = Some(entry.binding.server);
        let permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        Ok((flow, permit))
    }

    /// The connection of a client whose packet to a server is quoted.
    fn quoted_peer(&self, quote: &Quote) -> Option<u32> {
        self.connections.find_peer(&Peer {
            protocol: protocol(quote.protocol)?,
            server: quote.destination,
            server_port: quote.destination_port,
            peer: quote.source,
            peer_port: quote.source_port,
        })
    }

    /// Whether a packet may be of a server behind NAT, or an error of a router on the way to one.
    pub(super) fn may_be_of_server(&self, source: Option<IpAddr>, packet: &[u8]) -> bool {
        self.routes.has_nat()
            && source.is_some_and(|source| {
                self.routes.is_behind_nat(source) || icmp::may_be(source, packet)
            })
    }
}
