//! IP fragments: the first of a datagram goes as its ports say, the others go after it.

use dataplane_wire::icmp;
use dataplane_wire::ip::Ip;
use model::Instant;
use model::ids::ServerId;

use super::Forwarder;
use crate::conntrack::Flow;
use crate::fragments::part::{Part, Place};
use crate::fragments::{Key, Later};
use crate::frame::Received;
use crate::gate::TxPermit;
use crate::routing::Path;
use crate::transport::Segment;
use crate::{DropReason, Sink, Verdict};

/// Where the parts of a datagram go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) flow: Flow,
    /// Where its first went, if the service is `per-packet`: no connection says it.
    server: Option<ServerId>,
}

impl From<Flow> for Decision {
    fn from(flow: Flow) -> Self {
        Self { flow, server: None }
    }
}

impl Forwarder {
    pub(super) fn fragment<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        (key, part): (Key, Part),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        match part.place().map_err(|_suspect| DropReason::Fragment)? {
            // Nobody puts an ICMP message together here, and nothing in its other parts says whose they are.
            Place::Whole | Place::First if packet.protocol() == icmp::protocol(packet) => {
                Err(DropReason::Fragment)
            }
            Place::Whole | Place::First => {
                let segment = Segment::of(packet)?;
                let flow = self.flow(packet, &segment)?;
                let verdict = self.segment(frame, packet, &segment, now, permit)?;
                let waits = verdict == Verdict::Held;
                if waits || matches!(verdict, Verdict::Transmit | Verdict::Deliver) {
                    let service = self.routing.routes.service_of(flow.service())?;
                    let server = self.labels.server.filter(|_| service.per_packet);
                    let decision = Decision { flow, server };
                    let early = self.flows.fragments.first(key, decision, waits, now);
                    if !early.is_empty() {
                        let path = self.way_of_part(decision);
                        let labels = self.flows.flow_labels(flow);
                        self.emitter
                            .send_parts(&mut self.counters, early, labels, path, permit);
                    }
                }
                Ok(verdict)
            }
            Place::Later => match self.flows.fragments.later(key, packet.bytes(), now) {
                Later::Follow(decision) => {
                    self.labels.service = Some(decision.flow.service());
                    let path = self.way_of_part(decision)?;
                    self.emitter.follow(packet, &path, permit)
                }
                Later::Held => Ok(Verdict::Held),
                Later::Full(_bound) => Err(DropReason::FragmentFull),
            },
        }
    }

    /// The way of a later fragment: that of its connection.
    fn way_of_part(&mut self, Decision { flow, server }: Decision) -> Result<Path, DropReason> {
        let binding = match server {
            Some(server) => server.into(),
            None => {
                let id = self.flows.connections.find(flow);
                self.flows
                    .connections
                    .binding(id.ok_or(DropReason::NoConnection)?)?
            }
        };
        self.path_to_server(flow, binding)
    }
}
