//! Tracks the segments that the kernel has sent to their hashed servers (ADR-0034). They update the
//! connection table as in `segment`, except that the server has already been chosen.

use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use super::Pipeline;
use crate::Sink;
use crate::affinity::schedule;
use crate::flow::Flow;
use crate::transport::Segment;

impl Pipeline {
    pub(crate) fn replay(
        &mut self,
        (flow, hashed_server, segment): (Flow, ServerId, Segment),
        now: Instant,
        out: &mut impl Sink,
    ) {
        if self.is_probe(flow) {
            return self.record_probe(flow, Some(hashed_server), None, now);
        }
        let (affinity, cx) = &mut self.split();
        let known = cx.flows.connections.find(flow);
        let known = known.filter(|id| !cx.remove_reused_hashed(*id, &segment));
        let id = match known {
            Some(id) => Some(id),
            None if segment.opens => {
                if let Ok(mut permit) = cx.gate.permit(now, out) {
                    cx.flows
                        .make_room(flow.service(), cx.counters, now, &mut permit);
                }
                if cx.open_hashed(flow, hashed_server, &segment, now).is_err() {
                    affinity.exclusive.note_overflow(cx, flow, now);
                }
                return;
            }
            None => self.replay_unknown(flow, hashed_server, &segment, now),
        };
        let connections = &mut self.flows.connections;
        // Ignore a segment that went to a different server before the entry's punt bit was set.
        let Some(id) =
            id.filter(|id| connections[*id].usable_binding() == Ok(hashed_server.into()))
        else {
            return;
        };
        connections.inherit(id);
        connections.check_sequence(id, segment.kind, segment.sequence, now);
        let service = self.routing.table.service_of(flow.service());
        if service.is_ok_and(|it| it.observes(segment.kind)) && connections[id].is_starting() {
            self.context()
                .observe_handshake(id, segment.kind, false, now);
        }
        self.context().track(id, &segment, Duration::ZERO, now);
    }

    /// Adopts the connection of an untracked segment if it may be alive, and returns its ID.
    fn replay_unknown(
        &mut self,
        flow: Flow,
        hashed_server: ServerId,
        segment: &Segment,
        now: Instant,
    ) -> Option<u32> {
        let may_complete = self.flows.lost_handshakes.contains(flow, now);
        let may_live = !segment.resets()
            && (may_complete
                || schedule::hashed_server_of_unknown(&self.routing.table, flow, now).is_some());
        if may_live && let Some(id) = self.adopt(flow, hashed_server, None, now) {
            return Some(id);
        }
        self.context().note_untracked(flow, may_live, now);
        None
    }
}
