//! Packets that were held for the record of their connection: sent, or thrown away, and counted by
//! what they were about.

use model::Instant;
use model::connections::Binding;

use super::path::{Path, Piece};
use super::{FlowLabels, Forwarder};
use crate::conntrack::Flow;
use crate::frame::Offload;
use crate::gate::TxPermit;
use crate::rewrite;
use crate::{DropReason, Sink};
use dataplane_wire::ip::Ip;

impl Forwarder {
    /// Sends what waited with a connection whose record is committed, in the order in which it
    /// came.
    pub(super) fn release<S: Sink>(&mut self, id: u32, now: Instant, out: &mut S) {
        let Some(flow) = self
            .connections
            .get(id)
            .filter(|entry| entry.has_held())
            .map(|entry| entry.flow)
        else {
            return;
        };
        let labels = self.flow_labels(flow);
        let mut failed = None;
        let mut packet = std::mem::take(&mut self.scratch);
        while let Some(offload) = self.connections.next_held(id, &mut packet) {
            let permit = self.gate.permit(now, out);
            let sent = permit.and_then(|mut permit| {
                self.send_held(id, &mut packet, offload, now, &mut permit)?;
                Ok(())
            });
            match sent {
                Ok(()) => self.counters.count_held_released(labels),
                Err(reason) => {
                    self.counters.count_held_dropped(reason, labels);
                    failed = Some(reason);
                }
            }
        }
        self.scratch = packet;
        match (failed, self.gate.permit(now, out)) {
            (None, Ok(mut permit)) => self.release_parts(id, flow, now, &mut permit),
            (Some(reason), _) | (None, Err(reason)) => self.drop_parts(flow, labels, reason),
        }
    }

    fn send_held<S: Sink>(
        &mut self,
        id: u32,
        bytes: &mut [u8],
        offload: Offload,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        let binding = self.connections.binding(id)?;
        let flow = self
            .connections
            .get(id)
            .map(|entry| entry.flow)
            .ok_or(DropReason::NoConnection)?;
        let path = self.way_of_held(id, flow, binding, now)?;
        let mut packet = Ip::parse_mut(bytes).map_err(DropReason::Malformed)?;
        // The server may be another than the one it was planned for, when an older record was
        // committed first.
        let plan =
            rewrite::plan(&packet, offload, &path.route).map_err(|refusal| match refusal {
                rewrite::Refusal::TooBig => DropReason::PathTooNarrow,
                rewrite::Refusal::Drop(reason) => reason,
            })?;
        self.send(&mut packet, plan, offload, &path, Piece::WithHeader, permit)
    }

    /// The way of what waited with a connection: from whoever opened it to the other.
    pub(super) fn way_of_held(
        &mut self,
        id: u32,
        flow: Flow,
        binding: Binding,
        now: Instant,
    ) -> Result<Path, DropReason> {
        if self.is_outbound(flow) {
            self.way_out(id, flow, binding, now)
        } else {
            self.path(flow, binding)
        }
    }

    /// What one server sent to the outside does not leave with the record of another's connection, which was given up and committed
    /// late. The server sends it again, and gets a port of its own.
    pub(super) fn drop_stranger(&mut self, id: u32, flow: Flow, committed: Binding) {
        let entry = self.connections.get(id);
        if entry.is_some_and(|entry| entry.waits() && entry.binding != committed)
            && self.is_outbound(flow)
        {
            self.drop_held_of(id, self.flow_labels(flow), DropReason::RecordRefused);
        }
    }

    /// Throws away what waits with a connection.
    pub(super) fn drop_held_of(&mut self, id: u32, labels: FlowLabels, reason: DropReason) {
        while self.connections.next_held(id, &mut self.scratch).is_some() {
            self.counters.count_held_dropped(reason, labels);
        }
    }

    /// Throws away every held frame, and forgets the connections that waited.
    pub(super) fn drop_held(&mut self, reason: DropReason) {
        let mut from = 0;
        while let Some((id, next)) = self.connections.pending_from(from) {
            self.forget_held(id, reason);
            from = next;
        }
        self.drop_all_parts(reason);
    }

    /// Throws away what waits with one connection, with the parts of its datagrams, and forgets the
    /// connection.
    pub(super) fn forget_held(&mut self, id: u32, reason: DropReason) {
        let Some(flow) = self.connections.get(id).map(|entry| entry.flow) else {
            return;
        };
        let labels = self.flow_labels(flow);
        self.drop_held_of(id, labels, reason);
        self.connections.remove(id);
        self.drop_parts(flow, labels, reason);
    }

    /// The service and the server of a connection.
    pub(super) fn flow_labels(&self, flow: Flow) -> FlowLabels {
        let entry = self
            .connections
            .find(flow)
            .and_then(|id| self.connections.get(id));
        FlowLabels {
            service: Some(flow.service()),
            server: entry.map(|entry| entry.binding.server),
        }
    }
}
