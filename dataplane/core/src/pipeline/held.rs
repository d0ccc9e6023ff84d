//! Packets that were held for the record of their connection: sent, or thrown away, and counted by
//! what they were about.

use model::Instant;
use model::connections::Binding;

use super::FlowLabels;
use super::emitter::Emitter;
use super::flows::FlowTracker;
use crate::conntrack::Flow;
use crate::gate::TxPermit;
use crate::routing::{Path, Routing};
use crate::table::services::ServiceTable;
use crate::{Counters, DropReason, Sink};

impl FlowTracker {
    /// Sends what waited with a connection whose record is committed, in the order in which it
    /// came.
    pub(super) fn release<S: Sink>(
        &mut self,
        routing: &mut Routing,
        emitter: &mut Emitter,
        counters: &mut Counters,
        id: u32,
        now: Instant,
        mut permit: Result<TxPermit<'_, S>, DropReason>,
    ) {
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

    /// Returns the path of a connection's held packets, away from the side that opened it.
    fn held_path(
        &self,
        routing: &mut Routing,
        id: u32,
        flow: Flow,
        now: Instant,
    ) -> Result<Path, DropReason> {
        let binding = self.connections.binding(id)?;
        if routing.table.is_outbound(flow) {
            routing.reverse_path(flow, binding, self.connections.client_hop(id), now)
        } else {
            routing.path(flow, binding)
        }
    }

    /// What one server sent to the outside does not leave with the record of another's connection, which was given up and committed
    /// late. The server sends it again, and gets a port of its own.
    pub(super) fn drop_if_rebound(
        &mut self,
        table: &ServiceTable,
        counters: &mut Counters,
        id: u32,
        flow: Flow,
        committed: Binding,
    ) {
        let entry = self.connections.get(id);
        if entry.is_some_and(|entry| entry.waits() && entry.binding != committed)
            && table.is_outbound(flow)
        {
            self.drop_held_of(
                counters,
                id,
                self.flow_labels(flow),
                DropReason::RecordRefused,
            );
        }
    }

    /// Throws away what waits with a connection.
    pub(super) fn drop_held_of(
        &mut self,
        counters: &mut Counters,
        id: u32,
        labels: FlowLabels,
        reason: DropReason,
    ) {
        while self.connections.next_held(id, &mut self.scratch).is_some() {
            counters.count_held_dropped(reason, labels);
        }
    }

    /// Throws away every held frame, and forgets the connections that waited.
    pub(super) fn drop_held(&mut self, counters: &mut Counters, reason: DropReason) {
        let mut from = 0;
        while let Some((id, next)) = self.connections.pending_from(from) {
            self.forget_held(counters, id, reason);
            from = next;
        }
        self.drop_all_fragments(counters, reason);
    }

    /// Throws away what waits with one connection, with the parts of its datagrams, and forgets the
    /// connection.
    pub(super) fn forget_held(&mut self, counters: &mut Counters, id: u32, reason: DropReason) {
        let Some(flow) = self.connections.get(id).map(|entry| entry.flow) else {
            return;
        };
        let labels = self.flow_labels(flow);
        self.drop_held_of(counters, id, labels, reason);
        self.connections.remove(id);
        self.drop_fragments(counters, flow, labels, reason);
    }

    /// The connection's first packet will not leave, and with it nothing of its datagram.
    fn drop_fragments(
        &mut self,
        counters: &mut Counters,
        flow: Flow,
        labels: FlowLabels,
        reason: DropReason,
    ) {
        for _part in self.fragments.release(|held| held.flow == flow) {
            counters.count_held_dropped(reason, labels);
        }
    }

    /// Forgets every datagram: the end of a lease. Whose they are is not asked.
    fn drop_all_fragments(&mut self, counters: &mut Counters, reason: DropReason) {
        for _part in 0..self.fragments.clear() {
            counters.count_held_dropped(reason, FlowLabels::default());
        }
        self.count_lost_fragments(counters);
    }

    /// Counts what the table of fragments threw away, whose first had not come.
    pub(super) fn count_lost_fragments(&mut self, counters: &mut Counters) {
        let dropped = self.fragments.take_dropped();
        for (count, reason) in [
            (dropped.expired, DropReason::FragmentExpired),
            (dropped.displaced, DropReason::FragmentDisplaced),
        ] {
            for _part in 0..count {
                counters.count_held_dropped(reason, FlowLabels::default());
            }
        }
    }
}
