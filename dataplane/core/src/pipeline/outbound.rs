//! SNAT: connections that servers open to the outside through the gateway, with a VIP as source.
//!
//! The rest of the crate treats each one as a connection to an outbound service, with the remote
//! host as its client. The key holds the allocated VIP port, and the binding holds the server's own
//! port. This ensures that no two connections in the cluster use the same port towards the same
//! remote endpoint.

use std::num::NonZeroU16;

use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use super::Pipeline;
use super::emitter::Piece;
use crate::affinity::exclusive::Opening;
use crate::conntrack::SyncState;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::rewrite::{self, PlanError};
use crate::transport::Segment;
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict};

impl Pipeline {
    /// Tries to open an outbound connection for a server's packet that matches no existing one.
    /// Returns `None` if the packet is not for an external host, or if the server may not use SNAT.
    pub(super) fn try_outbound<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        segment: &Segment,
        out: &mut S,
    ) -> Option<Outcome> {
        let (routing, table, to) = (&self.routing, &self.routing.table, packet.destination());
        let (server, service) = table.outbound_of(packet.source(), segment.protocol)?;
        let is_ours = table.is_vip(to) || routing.is_atm_address(to);
        if is_ours || !routing.came_from_server(server, packet.frame) {
            return None;
        }
        let permit = self.permit_for((service, server), packet, out);
        Some(permit.and_then(|it| self.open_outbound(packet, segment, (server, service), it)))
    }

    /// Allocates a port for a new outbound connection, and holds its first packet.
    fn open_outbound<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        segment: &Segment,
        (server, service): (ServerId, VirtualServiceId),
        mut permit: TxPermit<'_, S>,
    ) -> Outcome {
        let (to, now) = (packet.destination(), packet.now);
        if !segment.opens {
            // The connection has ended. Send the server an RST so that it does not wait for a
            // timeout.
            self.refuse_sender(packet, segment, &mut permit);
            return Err(DropReason::NoConnection);
        }
        if packet.ttl() <= 1 {
            return self.time_exceeded(packet, &mut permit);
        }
        // Check the size now, because a held packet cannot trigger an ICMP error. This also starts
        // resolving the next hop.
        if let Ok(vip) = self.routing.table.service_of(service).map(|it| it.vip)
            && let Ok(egress) = self.routing.egress_to_client((vip, to), false, now)
            && let Err(PlanError::TooBig) = rewrite::plan(packet, packet.frame.offload, &egress)
        {
            return self.bounce(packet, PlanError::TooBig, egress.mtu, &mut permit);
        }
        let binding = Binding {
            server,
            source_port: NonZeroU16::new(segment.source_port),
        };
        let (affinity, cx) = &mut self.split();
        let has_evicted = cx.flows.make_room(service, cx.counters, now, &mut permit);
        let (table, connections) = (&cx.routing.table, &cx.flows.connections);
        connections.counts().admit(service, has_evicted)?;
        connections.admit_pending(service)?;
        affinity.exclusive.notes.admit()?;
        let (exclusive, port) = (&mut affinity.exclusive, segment.source_port);
        let (nat, end) = (&mut exclusive.nat, (to, segment.destination_port));
        let (flow, displaced) =
            nat.allocate_snat_port(table, connections, service, end, port, now)?;
        // The port must be unique in the cluster, so the packet always waits for its note.
        let opening = Opening {
            binding,
            record: SyncState::Noted,
            holds: true,
            before: None,
            displaced,
        };
        exclusive.open(cx, (flow, &opening), segment, packet, &mut permit)?;
        Ok(Verdict::Held)
    }

    /// Forwards a remote host's reply to the server that opened the connection.
    pub(super) fn forward_outbound_reply<S: Sink>(
        &mut self,
        id: u32,
        packet: &mut Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let binding = self.flows.connections[id].binding;
        self.flows
            .touch_reverse(&mut self.counters, id, segment, packet.now);
        if packet.ttl() <= 1 {
            return self.time_exceeded(packet, permit);
        }
        self.labels.server = Some(binding.server);
        let path = self.routing.outbound_reply_path(binding)?;
        self.transmit(packet, &path, Piece::WithHeader, permit)
    }
}
