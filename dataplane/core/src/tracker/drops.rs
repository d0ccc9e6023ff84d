//! Drops the packets and fragments that were held for connections, and counts them.

use super::FlowTracker;
use crate::flow::Flow;
use crate::{Counters, DropReason, FlowLabels};

impl FlowTracker {
    /// Drops the held packets of one connection. If its address has gone to another ATM, they wait
    /// for that one instead.
    pub(crate) fn drop_held_of(
        &mut self,
        counters: &mut Counters,
        id: u32,
        labels: FlowLabels,
        reason: DropReason,
    ) {
        while let Some(frame) = self.connections.next_held(id, &mut self.scratch) {
            if reason != DropReason::NotActive || !self.switchover.keep(frame, &self.scratch) {
                counters.count_held_dropped(reason, labels);
            }
        }
    }

    /// Drops the held packets and fragments of a pending connection.
    pub(crate) fn drop_pending(&mut self, counters: &mut Counters, id: u32, reason: DropReason) {
        let flow = self.connections[id].flow;
        let labels = self.flow_labels(flow);
        self.drop_held_of(counters, id, labels, reason);
        self.drop_fragments(counters, flow, labels, reason);
    }

    /// Drops the later fragments of a connection whose first packet will not be sent.
    pub(crate) fn drop_fragments(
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

    /// Clears the fragment table when a lease ends. The drops are counted without labels.
    pub(crate) fn drop_all_fragments(&mut self, counters: &mut Counters, reason: DropReason) {
        for _part in 0..self.fragments.clear() {
            counters.count_held_dropped(reason, FlowLabels::default());
        }
        self.count_lost_fragments(counters);
    }

    /// Counts the fragments that expired or were evicted while waiting for their first fragment.
    pub(crate) fn count_lost_fragments(&mut self, counters: &mut Counters) {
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
