//! Tracks the connections that the kernel has noted (ADR-0066).
//!
//! Invariant: each of its notes gets an entry, however full the table is, so that the next
//! checkpoint either repeats the note or ends it.

use model::Instant;
use model::connections::Binding;

use super::Exclusive;
use crate::conntrack::SyncState;
use crate::flow::Flow;
use crate::tracker::context::Context;
use crate::transport::Segment;
use crate::{Event, Sink, nat};

/// A SYN that the kernel has noted.
pub(crate) struct KernelNote<'a> {
    pub(crate) flow: Flow,
    pub(crate) binding: Binding,
    pub(crate) segment: &'a Segment,
    /// Set if the kernel has inserted the connection's bindings for it, and still has them.
    pub(crate) is_new: bool,
    /// Set if the kernel has sent it. Otherwise the forwarder gets it next.
    pub(crate) is_sent: bool,
}

impl Exclusive {
    /// Gives a note of the kernel its entry. Returns that if it has been there before, with the
    /// same binding. Unless the SYN has been sent, a new entry is only a tombstone.
    pub(crate) fn follow_kernel(
        &mut self,
        cx: &mut Context<'_>,
        note: &KernelNote<'_>,
        now: Instant,
        out: &mut impl Sink,
    ) -> Option<u32> {
        let (flow, binding) = (note.flow, note.binding);
        let mut permit = cx.gate.permit(now, out).ok();
        (self.notes.fresh, self.notes.by_kernel) = (self.notes.fresh + 1, self.notes.by_kernel + 1);
        let connections = &mut cx.flows.connections;
        let found = connections.find_current(flow);
        if let Some(id) = found.filter(|id| connections[*id].binding == binding) {
            match note.is_new {
                true => self.push_note(connections, id, now),
                false => connections.noted.insert(id),
            }
            if let Some(permit) = &mut permit {
                self.stick_again(cx, (flow, binding.server), now, permit);
            }
            return Some(id);
        }
        if let Some(permit) = permit.as_mut().filter(|_| found.is_none()) {
            cx.flows.make_room(flow.service(), cx.counters, now, permit);
        }
        // The forwarder may have given out the key or the ports before the kernel knew. Its choice
        // stands, because a later note outranks the kernel's.
        let connections = &mut cx.flows.connections;
        let reply = nat::reverse_key(&cx.routing.table, flow, binding);
        let rival = found.filter(|id| !connections[*id].is_void());
        let holder = reply.and_then(|it| connections.find_reverse(&it));
        for id in rival.into_iter().chain(holder) {
            self.push_note(connections, id, now);
        }
        let unchanged = connections.journal.len();
        let id = match rival {
            Some(id) => id,
            None => {
                let opened = cx.open((flow, binding), note.segment, SyncState::Noted, None, now);
                opened.ok()?
            }
        };
        if rival.or(holder).is_some() {
            if rival.is_none() {
                cx.flows.connections.noted.insert(id);
                Self::abandon(&mut cx.flows.connections, id);
            }
            cx.rebind((flow, binding));
            return None;
        }
        cx.link(id);
        cx.counters.count_event(Event::ConnectionOffloaded);
        let takes_turns = cx.flows.connections.sticky().key(flow).is_none();
        if let Some(service) = cx.service_mut(flow).ok().filter(|_| takes_turns) {
            service.picker(false).charge(binding.server);
        }
        if let Some(permit) = &mut permit {
            self.stick(cx, (flow, binding.server), now, permit);
        }
        let connections = &mut cx.flows.connections;
        connections.noted.insert(id);
        if found.is_some() {
            self.push_note(connections, id, now);
        } else if note.is_new {
            connections.journal.truncate(unchanged);
        }
        if !note.is_sent {
            connections.leave(id, now);
        }
        None
    }
}
