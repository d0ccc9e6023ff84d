//! Fills and empties the [queue](crate::tracker::switchover) of a switchover.

use model::Instant;

use super::Forwarder;
use crate::frame::FrameInfo;
use crate::gate::Resolving;
use crate::tracker::switchover::RETRY_SLICE;
use crate::{Claimant, DropReason, FlowLabels, Sink, Verdict};

const FENCED: Verdict = Verdict::Drop(DropReason::NotActive);

impl Forwarder {
    /// Returns the number of packets that wait for the end of a switchover.
    pub fn awaiting_switchover(&self) -> usize {
        self.pipeline.flows.switchover.len()
    }

    /// Holds a packet that this ATM can neither forward nor relay, if its address is moving.
    #[cold]
    pub(super) fn await_switchover(
        &mut self,
        frame: FrameInfo,
        packet: &[u8],
        now: Instant,
    ) -> Verdict {
        let nic = self.pipeline.routing.ifaces.get(frame.iface);
        let queue = &mut self.pipeline.flows.switchover;
        if frame.link.destination != nic.interface.mac {
            return FENCED;
        }
        // An ATM relays only to the owner, so it has learned of the move first.
        let from = frame.link.source;
        if matches!(nic.atms.owner(from), Claimant::Atm(_)) || nic.atms.is_departing(from, now) {
            queue.open(now);
        }
        match queue.is_open(now) && queue.keep(frame, packet) {
            true => Verdict::Held,
            false => FENCED,
        }
    }

    /// Judges the next packets again. One that must go on waiting holds up no other, because it may
    /// be for another address, or be an ATM's own probe that nobody relays.
    pub(super) fn retry_switchover(&mut self, now: Instant, out: &mut impl Sink) {
        if !self.pipeline.flows.switchover.begin_retry(now) {
            return;
        }
        let mut out = Resolving::new(out);
        for _ in 0..RETRY_SLICE.min(self.awaiting_switchover()) {
            let Some(mut next) = self.pipeline.flows.switchover.take() else {
                break;
            };
            self.pipeline.labels = FlowLabels::default();
            // After a pause of the process, the packet is as stale as those in the socket.
            next.frame.waited = now.saturating_since(next.until);
            let verdict = self.classify_ip(next.frame, &mut next.packet, now, &mut out);
            if verdict == FENCED && now < next.until {
                self.pipeline.flows.switchover.put_back(next);
                continue;
            }
            let (counters, labels) = (&mut self.pipeline.counters, self.pipeline.labels);
            match verdict {
                // The packet waits for its record, and is counted when that wait ends.
                Verdict::Held => {}
                Verdict::Drop(reason) => counters.count_held_dropped(reason, labels),
                // The kernel has had its own copy of a packet for a floating address.
                Verdict::Host => counters.count_held_dropped(DropReason::NotActive, labels),
                Verdict::Transmit
                | Verdict::Deliver
                | Verdict::Replied
                | Verdict::FragmentationNeeded
                | Verdict::TimeExceeded
                | Verdict::Reset
                | Verdict::Challenge
                | Verdict::Relayed
                | Verdict::Probe => counters.count_held_released(labels),
            }
        }
        self.pipeline.queue_unresolved(out.unresolved);
    }
}
