//! The reverse path: packets from servers behind NAT, which leave with the VIP as their source.
//!
//! A packet is left to the host if it matches neither a tracked connection nor an untracked one on
//! its hashed server. These servers may have other traffic, which this host's kernel routes.

use conf::Protocol;
use dataplane_wire::icmp::{self, Icmp, Quote};
use model::ids::{ServerId, VirtualServiceId};

use super::Pipeline;
use super::emitter::Piece;
use crate::affinity::schedule;
use crate::flow::{Direction, Flow, ReverseKey};
use crate::fragments::part::{FragmentInfo, FragmentKind};
use crate::fragments::{DatagramKey, LaterFragment};
use crate::frame::{Packet, is_stale};
use crate::gate::TxPermit;
use crate::tracker::FragmentTarget;
use crate::transport::{Segment, SegmentKind};
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict, nat};

/// The connection that a server's packet belongs to.
#[derive(Clone, Copy)]
struct Replying {
    flow: Flow,
    server: ServerId,
    /// `None` for an untracked connection on its hashed server.
    id: Option<u32>,
}

impl Replying {
    const fn untracked((flow, server): (Flow, ServerId)) -> Self {
        let id = None;
        Self { flow, server, id }
    }

    /// Returns where the later fragments of its datagram go.
    fn target(self) -> FragmentTarget {
        let (flow, server) = (self.flow, self.id.is_none().then_some(self.server));
        FragmentTarget { flow, server }
    }
}

impl Pipeline {
    /// Handles a packet that may come from a server behind NAT. Returns `None` if it matches no
    /// connection and opens none.
    pub(crate) fn handle_reverse(
        &mut self,
        packet: &mut Packet<'_>,
        out: &mut impl Sink,
    ) -> Option<Outcome> {
        let Packet { frame, now, .. } = *packet;
        if packet.protocol() == icmp::protocol(packet) {
            return self.handle_server_error(packet, out);
        }
        let part = FragmentInfo::locate(packet);
        let datagram = part.map(|(key, _)| key);
        let (of, segment) = match part.map(|(key, part)| (key, part.place())) {
            Some((_, Err(_suspect))) => return None,
            Some((key, Ok(FragmentKind::Later))) => {
                let Some(target) = self.flows.fragments.decision(key, now) else {
                    return self.hold_early_fragment(key, packet);
                };
                match (self.flows.connections.find(target.flow), target.server) {
                    (Some(id), _) => (self.replying(id), None),
                    (None, Some(server)) => (Replying::untracked((target.flow, server)), None),
                    (None, None) => return Some(Err(DropReason::NoConnection)),
                }
            }
            None | Some((_, Ok(FragmentKind::Whole | FragmentKind::First))) => {
                let segment = Segment::parse(packet).ok()?;
                let key = ReverseKey {
                    protocol: segment.protocol,
                    server: packet.source(),
                    server_port: segment.source_port,
                    peer: packet.destination(),
                    peer_port: segment.destination_port,
                };
                if let Some(id) = self.flows.connections.find_reverse(&key) {
                    if segment.accepts && self.evict_replaced(id, &segment, packet, out) {
                        return None;
                    }
                    (self.replying(id), Some(segment))
                } else if let Some(outcome) = self.handle_probe_reply(key, packet, out) {
                    return Some(outcome);
                } else if segment.kind != SegmentKind::Syn
                    && let Some(of) = self.find_unknown_reply(key, packet)
                {
                    let id = self.adopt_by_reply(of, &segment, packet);
                    (Replying { id, ..of }, Some(segment))
                } else if let Some(relayed) = self.relay_early_reply(&key, datagram, packet, out) {
                    return Some(relayed);
                } else {
                    let opened = self.try_outbound(packet, &segment, out)?;
                    if let (Some(datagram), Ok(Verdict::Held)) = (datagram, opened) {
                        let id = self.flows.connections.find_reverse(&key)?;
                        let target = self.replying(id).target();
                        self.flows.fragments.first(datagram, target, true, now);
                    }
                    return Some(self.relay_if_fenced(opened, packet, out));
                }
            }
        };
        if !self.routing.came_from_server(of.server, frame) {
            return None;
        }
        let sent = self.forward_reply(of, segment, packet, out);
        let sent = self.relay_if_fenced(sent, packet, out);
        if let (Some(key), Some(_), Ok(Verdict::Transmit | Verdict::Relayed)) =
            (datagram, segment, sent)
        {
            for mut part in self.flows.fragments.first(key, of.target(), false, now) {
                let part = Packet::parse(&mut part, frame, now);
                match part.and_then(|mut part| self.forward_reply(of, None, &mut part, out)) {
                    Ok(_sent) => self.counters.count_held_released(self.labels),
                    Err(reason) => self.counters.count_held_dropped(reason, self.labels),
                }
            }
        }
        self.flows.count_lost_fragments(&mut self.counters);
        Some(sent)
    }

    /// Evicts a closed connection if its server accepts another one from the same port, which the
    /// client must have opened to the server's own address. Returns whether it did.
    fn evict_replaced(
        &mut self,
        id: u32,
        accept: &Segment,
        packet: &Packet<'_>,
        out: &mut impl Sink,
    ) -> bool {
        let Replying { flow, server, .. } = self.replying(id);
        self.flows.connections[id].is_replaced_by(accept.acknowledgement)
            && self.routing.came_from_server(server, packet.frame)
            && !self.is_ecmp(flow)
            && (self.permit_for((flow.service(), server), packet, out)).is_ok_and(|mut permit| {
                self.flows.evict(id, packet.now, &mut permit);
                true
            })
    }

    fn replying(&self, id: u32) -> Replying {
        let entry = &self.flows.connections[id];
        let (flow, server, id) = (entry.flow, entry.binding.server, Some(id));
        Replying { flow, server, id }
    }

    /// Returns the untracked connection that a server's packet may belong to.
    #[cold]
    fn find_unknown_reply(&self, reply: ReverseKey, packet: &Packet<'_>) -> Option<Replying> {
        let (routing, table, now) = (&self.routing, &self.routing.table, packet.now);
        let candidates = table.reply_sources.candidates(reply);
        let mut matching = candidates.filter(|(flow, server)| {
            schedule::hashed_server_of_unknown(table, *flow, now) == Some(*server)
                && self.flows.connections.find(*flow).is_none()
                && routing.came_from_server(*server, packet.frame)
        });
        // After a service gains ports, two services may use the same port on a hashed server. Only
        // the client's next packet then shows which VIP it uses.
        let found = matching.next().filter(|_| matching.next().is_none())?;
        self.gate
            .check_service(table, found.0.service(), now)
            .ok()?;
        // Exclude replies to the ATMs' health checks, which come from the same server ports.
        let is_for_client = !routing.is_atm_address(reply.peer) && !table.is_martian(reply.peer);
        is_for_client.then_some(Replying::untracked(found))
    }

    /// Adopts the connection of a server's packet if that is allowed, and returns its ID.
    fn adopt_by_reply(
        &mut self,
        of: Replying,
        segment: &Segment,
        packet: &Packet<'_>,
    ) -> Option<u32> {
        let is_current = !segment.resets() && !is_stale(packet.frame.waited);
        // The client may retransmit its SYN before this SYN-ACK arrives, and that SYN must reach
        // the same server.
        let syn = Some(segment.acknowledgement.wrapping_sub(1)).filter(|_| segment.accepts);
        // Adopt only TCP here. A UDP flow is adopted at the client's next datagram, so that it
        // still counts as an exchange.
        if is_current
            && segment.protocol == Protocol::Tcp
            && let Some(id) = self.adopt(of.flow, of.server, syn, packet.now)
        {
            return Some(id);
        }
        // A SYN-ACK does not prove that the client is real: servers also answer forged SYNs.
        let cx = &mut self.context();
        cx.note_untracked(of.flow, is_current && !segment.accepts, packet.now);
        None
    }

    /// Relays a server's reply that reaches a backup with no sync record of the connection. The
    /// host firewall stops the kernel from routing such a reply. If the reply is the first fragment
    /// of `datagram` and comes from a hashed server, later fragments are relayed too.
    #[cold]
    fn relay_early_reply(
        &mut self,
        key: &ReverseKey,
        datagram: Option<DatagramKey>,
        packet: &mut Packet<'_>,
        out: &mut impl Sink,
    ) -> Option<Outcome> {
        let Packet { frame, now, .. } = *packet;
        let (routing, table) = (&self.routing, &self.routing.table);
        let fenced = self.gate.check_reverse_path(table, key.peer, now).err()?;
        let mut candidates = table.reply_sources.candidates(*key);
        let hashed = candidates.find(|(_, server)| routing.came_from_server(*server, frame));
        let is_reply = (hashed.is_some()
            || table.serves_port(key.server, key.protocol, key.server_port))
            && !routing.is_atm_address(key.peer)
            && !routing.is_spoofed(key.server, frame);
        drop(candidates);
        if is_reply && self.gate.awaits_notes() {
            return Some(self.relay_packet(packet, fenced, out));
        }
        let atms = &routing.ifaces.get(frame.iface).atms;
        atms.relay_to(frame.link.source, key.peer)
            .filter(|_| is_reply)?;
        if let (Some(datagram), Some(of)) = (datagram, hashed.map(Replying::untracked)) {
            // There are no held fragments to release, because this ATM has no lease.
            self.flows
                .fragments
                .first(datagram, of.target(), false, now);
            self.flows.count_lost_fragments(&mut self.counters);
        }
        Some(self.relay_packet(packet, fenced, out))
    }

    /// Holds a fragment that arrived before the first fragment of its datagram, unless it is
    /// clearly meant for this host. The host's kernel receives a copy in either case.
    fn hold_early_fragment(&mut self, key: DatagramKey, packet: &Packet<'_>) -> Option<Outcome> {
        let (routing, table) = (&self.routing, &self.routing.table);
        let (from, to, now) = (packet.source(), packet.destination(), packet.now);
        if !table.is_behind_nat(from)
            || routing.is_spoofed(from, packet.frame)
            || routing.is_atm_address(to)
            || self.gate.check_reverse_path(table, to, now).is_err()
        {
            return None;
        }
        let kept = self.flows.fragments.later(key, packet.bytes(), now);
        self.flows.count_lost_fragments(&mut self.counters);
        matches!(kept, LaterFragment::Held).then_some(Ok(Verdict::Held))
    }

    /// Sends a server's packet to the client. A later fragment has no `segment`.
    fn forward_reply(
        &mut self,
        Replying { flow, server, id }: Replying,
        segment: Option<Segment>,
        packet: &mut Packet<'_>,
        out: &mut impl Sink,
    ) -> Outcome {
        let permit = &mut self.permit_for((flow.service(), server), packet, out)?;
        let (outbound, now) = (self.routing.table.is_outbound(flow), packet.now);
        let (mut binding, mut is_local, mut was_open) = (server.into(), false, true);
        if let Some(id) = id {
            let connections = &mut self.flows.connections;
            connections.inherit(id);
            // While an outbound connection is pending, the server's further packets are held too.
            if outbound && connections[id].waits() {
                return self.hold(id, packet);
            }
            (binding, is_local) = (connections[id].usable_binding()?, connections[id].is_local);
            was_open = connections[id].is_open();
            match segment {
                Some(segment) if outbound => {
                    connections.check_sequence(id, segment.kind, segment.sequence, now);
                    connections.touch(id, segment.kind, now);
                }
                Some(segment) => self
                    .flows
                    .touch_reverse(&mut self.counters, id, &segment, now),
                None => {}
            }
        }
        let path = self.routing.reverse_path(flow, binding, is_local, now)?;
        // Later fragments never trigger an ICMP error (RFC 1812 §4.3.2.7).
        if segment.is_none() {
            return self.transmit(packet, &path, Piece::Later, permit);
        }
        if packet.ttl() <= 1 {
            return self.time_exceeded(packet, permit);
        }
        if let Some(id) = id {
            if !outbound {
                self.offer(id, Direction::ToClient, packet);
            } else if !was_open
                && self.flows.connections[id].is_starting()
                && let (affinity, cx) = &mut self.split()
                && affinity.exclusive.reuse(cx, id, packet, permit)?
            {
                return Ok(Verdict::Held);
            }
        }
        self.transmit(packet, &path, Piece::WithHeader, permit)
    }

    /// Handles an ICMP message from the servers' side, if it is an error about a connection.
    fn handle_server_error(
        &mut self,
        packet: &mut Packet<'_>,
        out: &mut impl Sink,
    ) -> Option<Outcome> {
        // An ICMP error never needs fragments (RFC 1812 §4.3.2.3), but an echo request may.
        let (false, Ok(Icmp::Error(quote))) = (packet.is_fragment(), Icmp::parse(packet)) else {
            return None;
        };
        let key = nat::quoted_key(&quote)?;
        let of = match self.flows.connections.find_reverse(&key) {
            Some(id) => self.replying(id),
            None => self.find_unknown_reply(key, packet)?,
        };
        if !self.routing.came_from_server(of.server, packet.frame) {
            return None;
        }
        // Skip the sender check if the error comes from the server itself, whose address may be a
        // VIP or lie in a blocked network.
        if packet.source() != quote.destination
            && let Err(reason) = self.routing.check_sender(packet)
        {
            return Some(Err(reason));
        }
        let sent = self.forward_server_error(of, &quote, packet, out);
        Some(self.relay_if_fenced(sent, packet, out))
    }

    /// Forwards such an error to the client, and translates the quoted packet back.
    fn forward_server_error(
        &mut self,
        Replying { flow, server, id }: Replying,
        quote: &Quote,
        packet: &mut Packet<'_>,
        out: &mut impl Sink,
    ) -> Outcome {
        let permit = &mut self.permit_for((flow.service(), server), packet, out)?;
        let (binding, is_local) = match id.map(|id| &self.flows.connections[id]) {
            Some(entry) => (entry.usable_binding()?, entry.is_local),
            None => (server.into(), false),
        };
        let reply = nat::reverse_translation(&self.routing.table, flow, binding)?;
        let ends = (self.routing.vip_of(flow)?, flow.client());
        let egress = self.routing.egress_to_client(ends, is_local, packet.now)?;
        // Rewrite the source too, because the router that sent the error may have a private
        // address.
        let (emitter, translation) = (&mut self.emitter, Some((reply, reply.reversed())));
        emitter.send_error(quote, packet, egress, translation, permit)
    }

    /// Labels a server's frame, checks the lease and the frame's age, and returns a permit to send.
    pub(super) fn permit_for<'a, S: Sink>(
        &mut self,
        (service, server): (VirtualServiceId, ServerId),
        packet: &Packet<'_>,
        out: &'a mut S,
    ) -> Result<TxPermit<'a, S>, DropReason> {
        (self.labels.service, self.labels.server) = (Some(service), Some(server));
        let (table, now) = (&self.routing.table, packet.now);
        self.gate.check_service(table, service, now)?;
        let permit = self.gate.permit(now, out)?;
        if is_stale(packet.frame.waited) {
            return Err(DropReason::Stale);
        }
        Ok(permit)
    }
}
