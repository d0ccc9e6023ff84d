//! Reports the client's side of TCP handshakes to the passive checks (`outliers`). With `tunnel`
//! and `direct`, the server's side does not pass through the ATM.

use model::Instant;
use model::ids::ServerId;

use super::context::Context;
use crate::transport::SegmentKind;

impl Context<'_> {
    /// Observes a client's segment on a half-open connection. Call this before updating the
    /// connection's state. If `may_move` is set, returns the server that the connection should move
    /// to, if any.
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
                let sticks = connections.sticky().has_completed_handshake(flow)
                    && !service.outliers.releases_sticky_clients(server, now);
                if !should_move || sticks {
                    return None;
                }
                let load = |server| connections.counts().loads.live(flow.service(), server);
                let other = service.pick_for_trial((flow.client(), flow.port()), load, now)?;
                service.outliers.begin_trial(flow, server, now);
                Some(other)
            }
        }
    }
}
