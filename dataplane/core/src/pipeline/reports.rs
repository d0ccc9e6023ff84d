//! Tracks the packets that the kernel has forwarded and reported (ADR-0065). They update the
//! connection table as in `segment` and `reverse`, except that the server has already been chosen.

use std::time::Duration;

use model::Instant;
use model::ids::ServerId;

use super::Pipeline;
use crate::affinity::exclusive::{KernelNote, collides};
use crate::flow::Flow;
use crate::offload::Reported;
use crate::transport::Segment;
use crate::{Event, Sink};

impl Pipeline {
    pub(crate) fn replay(&mut self, report: &Reported, now: Instant, out: &mut impl Sink) {
        let &Reported { flow, server, .. } = report;
        let (segment, cx) = (&report.segment, &mut self.context());
        let mut known = cx.flows.connections.find(flow);
        let (mut is_bound, unchanged) = (report.is_new, cx.flows.connections.journal.len());
        if !report.is_reply && known.is_some_and(|id| cx.remove_reused_hashed(id, segment)) {
            cx.flows.connections.journal.truncate(unchanged);
            (known, is_bound) = (None, true);
        }
        match known {
            None if report.is_reply => return,
            None if segment.opens => return self.replay_first(report, is_bound, now, out),
            // The entry was removed while the kernel still had its binding.
            None if segment.resets() => return cx.note_untracked(flow, false, now),
            None if !cx.service(flow).is_ok_and(|it| it.hashing.has_hashed()) => return,
            None => known = self.adopt(flow, server, None, now),
            // The kernel has opened a connection just before it was told of this entry.
            Some(_) if report.is_new => self.rebind(flow, server),
            Some(_) => {}
        }
        let Some(id) = known else {
            return self.context().note_untracked(flow, true, now);
        };
        if self.flows.connections[id]
            .usable_binding()
            .map(|it| it.server)
            == Ok(server)
        {
            self.flows.connections.inherit(id);
            match report.is_reply {
                true => self
                    .flows
                    .touch_reverse(&mut self.counters, id, segment, now),
                false => self.replay_request(id, segment, now),
            }
        }
    }

    /// Call this before the replay, which would time the packet by when the engine has read it.
    pub(crate) fn time_handshake(&mut self, report: &Reported) {
        let &Reported {
            flow, server, at, ..
        } = report;
        let (flows, segment) = (&mut self.flows, &report.segment);
        match report.is_reply {
            true => flows.time_reply(&mut self.counters, (flow, server), segment, at),
            false => flows.time_request(&self.routing.table, server, segment, at),
        }
    }

    /// Like [`replay`](Self::replay), for a SYN that the kernel has noted.
    pub(crate) fn replay_noted(
        &mut self,
        note: &KernelNote<'_>,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let (affinity, cx) = &mut self.split();
        let known = affinity.exclusive.follow_kernel(cx, note, now, out);
        if let Some(id) = known.filter(|id| note.is_sent && !cx.flows.connections[*id].waits()) {
            if !cx.flows.connections[id].is_open() {
                cx.flows.connections.restart_age(id, now);
                cx.counters.count_event(Event::ConnectionReopened);
            }
            self.replay_request(id, note.segment, now);
        }
    }

    /// Creates the entry of a connection that the kernel has opened. `is_bound` is set if the
    /// kernel is known to have its bindings.
    fn replay_first(
        &mut self,
        report: &Reported,
        is_bound: bool,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let &Reported { flow, server, .. } = report;
        let (affinity, cx) = &mut self.split();
        if let Ok(mut permit) = cx.gate.permit(now, out) {
            cx.flows
                .make_room(flow.service(), cx.counters, now, &mut permit);
        }
        // The kernel has not known yet that another connection has these ports at the server.
        if collides(cx, flow, server) {
            return self.rebind(flow, server);
        }
        let unchanged = cx.flows.connections.journal.len();
        let Ok(id) = cx.open_hashed(flow, server, &report.segment, now) else {
            affinity.exclusive.note_overflow(cx, flow, now);
            return self.rebind(flow, server);
        };
        cx.link(id);
        cx.counters.count_event(Event::ConnectionOffloaded);
        if is_bound {
            cx.flows.connections.journal.truncate(unchanged);
        }
    }

    fn replay_request(&mut self, id: u32, segment: &Segment, now: Instant) {
        let cx = &mut self.context();
        let connections = &mut cx.flows.connections;
        if segment.resets() && connections.accept_answer(id, segment.sequence, now) {
            return;
        }
        connections.check_sequence(id, segment.kind, segment.sequence, now);
        let service = cx.routing.table.service_of(connections[id].flow.service());
        if service.is_ok_and(|it| it.observes(segment.kind)) && connections[id].is_starting() {
            cx.observe_handshake(id, segment.kind, false, now);
        }
        cx.track(id, segment, Duration::ZERO, now);
    }

    pub(crate) fn rebind(&mut self, flow: Flow, server: ServerId) {
        self.context().rebind((flow, server.into()));
    }
}
