//! IP fragments: the first of a datagram goes as its ports say, the others go after it.

use model::Instant;
use model::ids::ServerId;

use super::path::{Path, Piece};
use super::segment::Segment;
use super::{FlowLabels, Forwarder, Received};
use crate::conntrack::Flow;
use crate::fragments::part::{Part, Place};
use crate::fragments::{Key, Later};
use crate::frame::Offload;
use crate::gate::TxPermit;
use crate::rewrite::{self, Refusal};
use crate::{DropReason, Sink, Verdict};
use dataplane_wire::icmp;
use dataplane_wire::ip::Ip;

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
                    let service = self.routes.service_of(flow.service())?;
                    let server = self.labels.server.filter(|_| service.per_packet);
                    let decision = Decision { flow, server };
                    let early = self.fragments.first(key, decision, waits, now);
                    if !early.is_empty() {
                        let path = self.way_of_part(decision);
                        self.send_parts(early, flow, path, permit);
                    }
                }
                Ok(verdict)
            }
            Place::Later => match self.fragments.later(key, packet.bytes(), now) {
                Later::Follow(decision) => {
                    self.labels.service = Some(decision.flow.service());
                    let path = self.way_of_part(decision)?;
                    self.follow(packet, &path, permit)
                }
                Later::Held => Ok(Verdict::Held),
                Later::Full(_bound) => Err(DropReason::FragmentFull),
            },
        }
    }

    /// The connection's first packet has left: what was held of its datagram leaves after it.
    pub(super) fn release_parts<S: Sink>(
        &mut self,
        id: u32,
        flow: Flow,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let parts = self.fragments.release(|held| held.flow == flow);
        if parts.is_empty() {
            return;
        }
        let binding = self.connections.binding(id);
        let path = binding.and_then(|binding| self.way_of_held(id, flow, binding, now));
        self.send_parts(parts, flow, path, permit);
    }

    /// The connection's first packet will not leave, and with it nothing of its datagram.
    pub(super) fn drop_parts(&mut self, flow: Flow, labels: FlowLabels, reason: DropReason) {
        for _part in self.fragments.release(|held| held.flow == flow) {
            self.counters.count_held_dropped(reason, labels);
        }
    }

    /// Forgets every datagram: the end of a lease. Whose they are is not asked.
    pub(super) fn drop_all_parts(&mut self, reason: DropReason) {
        for _part in 0..self.fragments.clear() {
            self.counters
                .count_held_dropped(reason, FlowLabels::default());
        }
        self.count_parts();
    }

    /// Counts what the table of fragments threw away, whose first had not come.
    pub(super) fn count_parts(&mut self) {
        let dropped = self.fragments.take_dropped();
        for (count, reason) in [
            (dropped.expired, DropReason::FragmentExpired),
            (dropped.displaced, DropReason::FragmentDisplaced),
        ] {
            for _part in 0..count {
                self.counters
                    .count_held_dropped(reason, FlowLabels::default());
            }
        }
    }

    fn send_parts<S: Sink>(
        &mut self,
        parts: Vec<Box<[u8]>>,
        flow: Flow,
        path: Result<Path, DropReason>,
        permit: &mut TxPermit<'_, S>,
    ) {
        let labels = self.flow_labels(flow);
        for mut part in parts {
            let sent = Ip::parse_mut(&mut part)
                .map_err(DropReason::Malformed)
                .and_then(|mut packet| {
                    let path = path.as_ref().map_err(|reason| *reason)?;
                    self.follow(&mut packet, path, permit)
                });
            match sent {
                Ok(_left) => self.counters.count_held_released(labels),
                Err(reason) => self.counters.count_held_dropped(reason, labels),
            }
        }
    }

    /// The way of a later fragment: that of its connection.
    fn way_of_part(&mut self, Decision { flow, server }: Decision) -> Result<Path, DropReason> {
        let binding = match server {
            Some(server) => server.into(),
            None => {
                let id = self.connections.find(flow);
                self.connections
                    .binding(id.ok_or(DropReason::NoConnection)?)?
            }
        };
        self.path(flow, binding)
    }

    /// Sends a later fragment.
    fn follow<S: Sink>(
        &mut self,
        packet: &mut Ip<&mut [u8]>,
        path: &Path,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let offload = Offload::default();
        let plan =
            rewrite::plan(packet, offload, &path.route).map_err(|refusal| match refusal {
                // The sender was told when the first did not fit; this one is no larger.
                Refusal::TooBig => DropReason::PathTooNarrow,
                Refusal::Drop(reason) => reason,
            })?;
        self.send(packet, plan, offload, path, Piece::Later, permit)?;
        Ok(path.route.verdict())
    }
}
