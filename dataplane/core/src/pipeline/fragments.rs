//! Forwards IP fragments. The first fragment is routed by its ports, and later ones follow the same
//! path.

use dataplane_wire::icmp;
use dataplane_wire::ip::Ip;
use model::Instant;

use super::Pipeline;
use crate::fragments::part::{FragmentInfo, FragmentKind};
use crate::fragments::{DatagramKey, LaterFragment};
use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::routing::Path;
use crate::tracker::FragmentTarget;
use crate::transport::Segment;
use crate::{DropReason, Sink, Verdict};

impl Pipeline {
    pub(super) fn handle_fragment<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        (key, part): (DatagramKey, FragmentInfo),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        match part.place().map_err(|_suspect| DropReason::Fragment)? {
            // An ICMP error is never so large that it needs fragments (RFC 1812 §4.3.2.3).
            _ if packet.protocol() == icmp::protocol(packet) => {
                if self
                    .routing
                    .is_foreign_gateway(packet.destination(), frame.iface)
                {
                    return Err(DropReason::UnsupportedIcmp);
                }
                let routing = &mut self.routing;
                self.icmp
                    .echo_fragment(routing, packet, (key, part), frame, now, permit)
            }
            FragmentKind::Whole | FragmentKind::First => {
                let segment = Segment::parse(packet)?;
                let flow = self.packet_flow(packet, &segment)?;
                let verdict = self.handle_segment(frame, packet, &segment, now, permit)?;
                let waits = verdict == Verdict::Held;
                if waits || matches!(verdict, Verdict::Transmit | Verdict::Deliver) {
                    let service = self.routing.table.service_of(flow.service())?;
                    let is_untracked = self.flows.connections.find(flow).is_none();
                    let server = self.labels.server;
                    let server = server.filter(|_| service.per_packet || is_untracked);
                    let decision = FragmentTarget { flow, server };
                    let early = self.flows.fragments.first(key, decision, waits, now);
                    if !early.is_empty() {
                        let path = self.fragment_path(decision);
                        let labels = self.flows.flow_labels(flow);
                        self.emitter.send_fragments(
                            &mut self.counters,
                            early,
                            labels,
                            path,
                            permit,
                        );
                    }
                }
                Ok(verdict)
            }
            // Without ports, an outbound connection's reply is indistinguishable from a spoofed
            // one.
            FragmentKind::Later
                if !self.routing.table.has_snat_servers()
                    && self.routing.is_spoofed_client(
                        packet.source(),
                        packet.destination(),
                        frame,
                    ) =>
            {
                Err(DropReason::Martian)
            }
            FragmentKind::Later => match self.flows.fragments.later(key, packet.bytes(), now) {
                LaterFragment::Follow(decision) => {
                    self.labels.service = Some(decision.flow.service());
                    let path = self.fragment_path(decision)?;
                    self.emitter.send_later_fragment(packet, &path, permit)
                }
                LaterFragment::Held => {
                    let (affinity, cx) = &mut self.split();
                    affinity.ecmp.unmatched.note(cx, key, now);
                    Ok(Verdict::Held)
                }
                LaterFragment::Full(_bound) => Err(DropReason::FragmentFull),
            },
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
