//! Sends or drops the packets that waited for their connection's note or record, and counts them.

use model::Instant;

use super::emitter::Emitter;
use super::{FlowLabels, Pipeline};
use crate::affinity::Resolution;
use crate::flow::Flow;
use crate::frame::{FrameInfo, Packet};
use crate::gate::TxPermit;
use crate::routing::{Path, Routing};
use crate::tracker::FlowTracker;
use crate::transport::Segment;
use crate::{Counters, DropReason, Sink};

impl Pipeline {
    /// Carries out a policy's decision on held packets.
    #[inline]
    pub(crate) fn resolve(&mut self, resolution: Resolution, now: Instant, out: &mut impl Sink) {
        let permit = self.gate.permit(now, out);
        let (id, reason) = match resolution {
            Resolution::Release(id) => {
                let (routing, emitter) = (&mut self.routing, &mut self.emitter);
                return self
                    .flows
                    .release(routing, emitter, &mut self.counters, id, now, permit);
            }
            Resolution::Drop(id, reason) => (id, reason),
            Resolution::Refuse(id, frame, reason) => {
                if let Ok(mut permit) = permit {
                    self.refuse_held(id, (frame, reason), now, &mut permit);
                }
                (id, reason)
            }
        };
        let (affinity, cx) = &mut self.split();
        affinity.give_up(cx, id, reason);
    }

    /// Drops all held packets and fragments, and abandons all pending connections.
    pub(crate) fn drop_held(&mut self, reason: DropReason, now: Instant, out: &mut impl Sink) {
        self.discard_unresolved(now, out);
        let (affinity, cx) = &mut self.split();
        affinity.give_up_if(cx, |_| true, reason);
        cx.flows.drop_all_fragments(cx.counters, reason);
    }

    /// Drops the first held packet of a connection, and rejects it as if it had just arrived.
    fn refuse_held<S: Sink>(
        &mut self,
        id: u32,
        (frame, reason): (FrameInfo, DropReason),
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let mut bytes = Vec::new();
        if self.flows.connections.next_held(id, &mut bytes).is_none() {
            return;
        }
        self.labels = FlowLabels {
            service: Some(self.flows.connections[id].flow.service()),
            server: None,
        };
        self.counters.count_held_dropped(reason, self.labels);
        if let Ok(packet) = Packet::parse(&mut bytes, frame, now)
            && let Ok(segment) = Segment::parse(&packet)
        {
            self.refuse_sender(&packet, &segment, permit);
        }
    }
}

impl FlowTracker {
    /// Sends a connection's held packets in arrival order, now that a majority knows of it.
    pub(crate) fn release<S: Sink>(
        &mut self,
        routing: &mut Routing,
        emitter: &mut Emitter,
        counters: &mut Counters,
        id: u32,
        now: Instant,
        mut permit: Result<TxPermit<'_, S>, DropReason>,
    ) {
        let entry = &self.connections[id];
        if !entry.has_held() {
            return;
        }
        let flow = entry.flow;
        let labels = self.flow_labels(flow);
        let mut failed = None;
        let mut packet = std::mem::take(&mut self.scratch);
        while let Some(FrameInfo { offload, .. }) = self.connections.next_held(id, &mut packet) {
            let sent = match &mut permit {
                Ok(permit) => self
                    .held_path(routing, id, flow, now)
                    .and_then(|path| emitter.send_held(&mut packet, offload, &path, permit)),
                Err(fenced) => Err(*fenced),
            };
            match sent {
                Ok(()) => counters.count_held_released(labels),
                Err(reason) => {
                    counters.count_held_dropped(reason, labels);
                    failed = Some(reason);
                }
            }
        }
        self.scratch = packet;
        match (failed, permit) {
            (None, Ok(mut permit)) => {
                let parts = self.fragments.release(|held| held.flow == flow);
                if !parts.is_empty() {
                    let path = self.held_path(routing, id, flow, now);
                    emitter.send_fragments(counters, parts, labels, path, &mut permit);
                }
            }
            (Some(reason), _) | (None, Err(reason)) => {
                self.drop_fragments(counters, flow, labels, reason);
            }
        }
    }

    /// Returns the path for a connection's held packets: to the remote host for an outbound
    /// connection, and otherwise to the server.
    fn held_path(
        &self,
        routing: &mut Routing,
        id: u32,
        flow: Flow,
        now: Instant,
    ) -> Result<Path, DropReason> {
        let binding = self.connections[id].usable_binding()?;
        if routing.table.is_outbound(flow) {
            routing.reverse_path(flow, binding, false, now)
        } else {
            routing.path(flow, binding)
        }
    }
}
