//! Forwards IP fragments. The first fragment is routed by its ports, and later ones follow the same
//! path.

use dataplane_wire::icmp;

use super::Pipeline;
use crate::fragments::part::{FragmentInfo, FragmentKind};
use crate::fragments::{DatagramKey, LaterFragment};
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::routing::Path;
use crate::tracker::FragmentTarget;
use crate::transport::Segment;
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict};

impl Pipeline {
    pub(super) fn handle_fragment<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        (key, part): (DatagramKey, FragmentInfo),
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let (from, to) = (packet.source(), packet.destination());
        match part.place().map_err(|_suspect| DropReason::Fragment)? {
            // An ICMP error is never so large that it needs fragments (RFC 1812 §4.3.2.3).
            _ if packet.protocol() == icmp::protocol(packet) => {
                if self.is_for_foreign_gateway(packet) {
                    return Err(DropReason::UnsupportedIcmp);
                }
                let routing = &mut self.routing;
                self.icmp
                    .echo_fragment(routing, packet, (key, part), permit)
            }
            FragmentKind::Whole | FragmentKind::First => {
                let segment = Segment::parse(packet)?;
                let flow = self.packet_flow(packet, &segment)?;
                let verdict = self.handle_segment(packet, &segment, permit)?;
                let waits = verdict == Verdict::Held;
                if waits || matches!(verdict, Verdict::Transmit | Verdict::Deliver) {
                    let service = self.routing.table.service_of(flow.service())?;
                    let is_untracked = self.flows.connections.find(flow).is_none();
                    let server = self.labels.server;
                    let server = server.filter(|_| service.per_packet || is_untracked);
                    let decision = FragmentTarget { flow, server };
                    let early = self.flows.fragments.first(key, decision, waits, packet.now);
                    if !early.is_empty() {
                        let path = self.fragment_path(decision);
                        let labels = self.flows.flow_labels(flow);
                        let (emitter, counters) = (&mut self.emitter, &mut self.counters);
                        emitter.send_fragments(counters, early, labels, path, permit);
                    }
                }
                Ok(verdict)
            }
            // Without ports, an outbound connection's reply is indistinguishable from a spoofed
            // one.
            FragmentKind::Later
                if !self.routing.table.has_snat_servers()
                    && self.routing.is_spoofed_client(from, to, packet.frame) =>
            {
                Err(DropReason::Martian)
            }
            FragmentKind::Later => {
                match self.flows.fragments.later(key, packet.bytes(), packet.now) {
                    LaterFragment::Follow(decision) => {
                        self.labels.service = Some(decision.flow.service());
                        let path = self.fragment_path(decision)?;
                        self.emitter.send_later_fragment(packet, &path, permit)
                    }
                    LaterFragment::Held => {
                        let (affinity, cx) = &mut self.split();
                        affinity.ecmp.unmatched.note(cx, key, packet.now);
                        Ok(Verdict::Held)
                    }
                    LaterFragment::Full(_bound) => Err(DropReason::FragmentFull),
                }
            }
        }
    }

    /// Returns the path that the first fragment of this datagram took.
    fn fragment_path(
        &mut self,
        FragmentTarget { flow, server }: FragmentTarget,
    ) -> Result<Path, DropReason> {
        let binding = match server {
            Some(server) => server.into(),
            None => {
                let id = self.flows.connections.find(flow);
                self.flows.connections[id.ok_or(DropReason::NoConnection)?].usable_binding()?
            }
        };
        self.path_to_server(flow, binding)
    }
}
