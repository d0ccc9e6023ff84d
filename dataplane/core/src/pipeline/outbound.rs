//! SNAT: connections that servers open to the outside through the gateway, with a VIP as source.
//!
//! The rest of the crate treats each one as a connection to an outbound service, with the remote
//! host as its client. The key holds the allocated VIP port, and the binding holds the server's own
//! port. This ensures that no two connections in the cluster use the same port towards the same
//! remote endpoint.

use std::num::NonZeroU16;

use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use super::Pipeline;
use super::emitter::Piece;
use crate::affinity::Affinity;
use crate::affinity::exclusive::Opening;
use crate::conntrack::SyncState;
use crate::frame::{FrameInfo, is_stale};
use crate::gate::TxPermit;
use crate::rewrite::{self, PlanError};
use crate::transport::Segment;
use crate::{DropReason, Sink, Verdict};

impl Pipeline {
    /// Tries to open an outbound connection for a server's packet that matches no existing one.
    /// Returns `None` if the packet is not for an external host, or if the server may not use SNAT.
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

    /// Allocates a port for a new outbound connection, and holds its first packet.
    fn open_outbound<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        (server, service): (ServerId, VirtualServiceId),
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        self.gate.check_service(&self.routing.table, service, now)?;
        let mut permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !segment.opens {
            // The connection has ended. Send the server an RST so that it does not wait for a
            // timeout.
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
        // Check the size now, because a held packet cannot trigger an ICMP error. This also starts
        // resolving the next hop.
        if let Ok(vip) = self.routing.table.service_of(service).map(|it| it.vip)
            && let Ok(egress) =
                self.routing
                    .egress_to_client((vip, packet.destination()), false, now)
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
        let has_evicted = self
            .flows
            .make_room(service, &mut self.counters, now, &mut permit);
        self.flows.connections.admit(service, has_evicted)?;
        self.flows.connections.admit_pending(service)?;
        let end = (packet.destination(), segment.destination_port);
        let (Affinity { exclusive, .. }, cx) = &mut self.split();
        let (flow, displaced) = exclusive.nat.allocate_snat_port(
            &cx.routing.table,
            &cx.flows.connections,
            service,
            end,
            segment.source_port,
            now,
        )?;
        // The port must be unique in the cluster, so the packet always waits for the sync record.
        let opening = Opening {
            binding,
            record: SyncState::Requested,
            holds: true,
            before: None,
            displaced,
        };
        let first = (packet.bytes(), &frame);
        exclusive.open(cx, (flow, &opening), segment, first, now, &mut permit)?;
        Ok(Verdict::Held)
    }

    /// Forwards a remote host's reply to the server that opened the connection.
    pub(super) fn forward_outbound_reply<S: Sink>(
        &mut self,
        id: u32,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let entry = &self.flows.connections[id];
        let binding = entry.binding;
        self.flows.touch_reverse(id, segment, now);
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
