//! Feeds the passive checks (`outliers`) with the client's side of TCP handshakes, which is all
//! that passes through the ATM with `tunnel` and `direct`.

use model::Instant;
use model::ids::ServerId;

use super::track::Context;
use crate::conntrack::SegmentKind;

impl Context<'_> {
    /// Observes a client's segment on a half-open connection, before it changes the state. Returns
    /// the server to which the connection should move, if any and if it `may_move`.
    #[cold]
    pub(crate) fn observe_handshake(
        &mut self,
        id: u32,
        kind: SegmentKind,
        may_move: bool,
        now: Instant,
    ) -> Option<ServerId> {
        let connections = &self.flows.connections;
        let entry = &connections[id];
        let (flow, server) = (entry.flow, entry.binding.server);
        let service = self.routing.table.service_mut_of(flow.service()).ok()?;
        match kind {
            SegmentKind::Ack | SegmentKind::Data(_) | SegmentKind::Fin(_) => {
                service.outliers.note_handshake(flow, server, now);
                None
            }
            SegmentKind::Reset => None,
            // The SYN is a duplicate, and the reply to the first may still be in flight.
            SegmentKind::Syn if entry.is_busy(now) => None,
            SegmentKind::Syn => {
                let should_move = service.note_repeat(flow, server, now) && may_move;
                let sticks = connections.sticky.has_completed_handshake(flow)
                    && !service.outliers.releases_sticky_clients(server, now);
                // The record for the old server must not be logged after that for the new one.
                if !should_move || sticks || entry.record.is_requested() {
                    return None;
                }
                let load = |server| connections.loads.live(flow.service(), server);
                let other = service.pick_for_trial((flow.client(), flow.port()), load, now)?;
                service.outliers.begin_trial(flow, server, now);
                Some(other)
            }
        }
    }
}
