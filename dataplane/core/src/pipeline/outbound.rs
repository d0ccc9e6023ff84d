//! Connections that servers open to the outside through the gateway: they leave in a VIP's name.
//!
//! To the rest of the core such a connection is one of a service whose client is whom the server calls. The port that was given out
//! stands in its key, the server's own port in its pin; so no two have one port to the same end, here and on every other ATM.

use std::num::NonZeroU16;

use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use super::Forwarder;
use super::emitter::Piece;
use crate::frame::{FrameInfo, is_stale};
use crate::gate::TxPermit;
use crate::rewrite::{self, PlanError};
use crate::transport::Segment;
use crate::{DropReason, Event, Sink, Verdict};

impl Forwarder {
    /// A packet of a server that is of no connection. `None`: it is not for the outside, or its server has no business there.
    pub(super) fn try_outbound<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        let (server, service) = self
            .routing
            .table
            .outbound_of(packet.source(), segment.protocol)?;
        let to = packet.destination();
        if self.routing.table.is_vip(to)
            || self.routing.is_atm_address(to)
            || !self.routing.came_from_server(server, frame)
        {
            return None;
        }
        self.labels.service = Some(service);
        self.labels.server = Some(server);
        Some(self.open_outbound(frame, packet, segment, (server, service), now, out))
    }

    /// Opens a connection to the outside.
    fn open_outbound<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        (server, service): (ServerId, VirtualServiceId),
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let mut permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !segment.opens {
            // Who goes on with a connection that has ended shall not wait in vain.
            self.refuse_sender(packet, segment, frame, now, &mut permit);
            return Err(DropReason::NoConnection);
        }
        if packet.ttl() <= 1 {
            return self.icmp.send_time_exceeded(
                &mut self.routing,
                packet,
                frame,
                now,
                &mut permit,
            );
        }
        // Once the packet is held, its sender cannot be told that it is too big. The way there is
        // asked for meanwhile, if it is not known.
        if let Ok(egress) = self
            .routing
            .egress_to_client(packet.destination(), None, now)
            && let Err(PlanError::TooBig) = rewrite::plan(packet, frame.offload, &egress)
        {
            return self.icmp.send_too_big(
                &mut self.routing,
                packet,
                egress.mtu,
                frame,
                now,
                &mut permit,
            );
        }
        let binding = Binding {
            server,
            source_port: NonZeroU16::new(segment.source_port),
        };
        self.flows.make_room(&mut self.counters, now, &mut permit);
        self.flows.connections.admit(true)?;
        let end = (packet.destination(), segment.destination_port);
        let (flow, displaced) = self.nat.allocate_snat_port(
            &self.routing.table,
            &self.flows.connections,
            service,
            end,
            segment.source_port,
            now,
        )?;
        if let Some(displaced) = displaced {
            self.flows.evict(displaced, now, &mut permit)?;
            self.counters.count_event(Event::ConnectionDisplaced);
        }
        // Its port must be nobody else's, so its record always comes first.
        if !permit.open(flow.key(), binding) {
            return Err(DropReason::ReplicatorFull);
        }
        self.counters.count_event(Event::ConnectionOpened);
        let first = (packet.bytes(), frame.offload);
        let protocol = segment.protocol;
        let id = self
            .flows
            .connections
            .open_held(flow, protocol, binding, first, now)?;
        self.flows.link(&self.routing.table, &mut self.counters, id);
        Ok(Verdict::Held)
    }

    /// An answer from the outside.
    pub(super) fn forward_outbound_reply<S: Sink>(
        &mut self,
        id: u32,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let entry = self
            .flows
            .connections
            .get(id)
            .ok_or(DropReason::NoConnection)?;
        let binding = entry.binding;
        self.flows
            .connections
            .touch_reverse(id, segment.resets(), now);
        if self.routing.came_directly(frame) {
            self.flows.connections.set_client_hop(id, frame.sender());
        }
        if packet.ttl() <= 1 {
            return self
                .icmp
                .send_time_exceeded(&mut self.routing, packet, frame, now, permit);
        }
        self.labels.server = Some(binding.server);
        let path = self.routing.outbound_reply_path(binding)?;
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }
}
