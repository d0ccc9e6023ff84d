//! The tables of a snapshot take the place of the ones that came from records, in slices.

use model::Instant;
use model::connections::{Binding, ConnectionKey, ConnectionTable};
use model::ids::ServerId;
use model::sticky::StickyKey;

use super::Forwarder;
use super::flows::FlowTracker;
use crate::conntrack::Flow;
use crate::table::services::ServiceTable;
use crate::{Counters, DropReason, Event};

/// Connections or clients in one slice: about 100 µs.
const SLICE: usize = 256;

/// The connections and sticky clients of a snapshot, on their way into a [`Forwarder`].
pub struct Replacement {
    table: ConnectionTable,
    connections: Box<dyn Iterator<Item = (ConnectionKey, Binding)> + Send>,
    clients: Box<dyn Iterator<Item = (StickyKey, ServerId)> + Send>,
    step: usize,
    /// The entry at which this step goes on.
    next: usize,
}

#[derive(Clone, Copy)]
enum ReplaceStep {
    /// First, so that the table never holds both the old and the new connections.
    Sweep,
    Connections,
    ForgetClients,
    Clients,
    CountClients,
}

const STEPS: [ReplaceStep; 5] = [
    ReplaceStep::Sweep,
    ReplaceStep::Connections,
    ReplaceStep::ForgetClients,
    ReplaceStep::Clients,
    ReplaceStep::CountClients,
];

impl Replacement {
    /// Takes both tables. It reads them only as far as each slice needs.
    pub fn new(
        table: ConnectionTable,
        clients: impl IntoIterator<Item = (StickyKey, ServerId), IntoIter: Send + 'static>,
    ) -> Self {
        Self {
            connections: Box::new(table.clone().into_bindings()),
            table,
            clients: Box::new(clients.into_iter()),
            step: 0,
            next: 0,
        }
    }
}

impl Forwarder {
    /// Takes the next slice of a snapshot. Returns whether all of it is in force. Until then the
    /// caller may pass frames and timeouts, but no record and no table.
    ///
    /// What the snapshot lacks goes, and what it has gets the server that it names. Connections
    /// that are not replicated, or whose record is still on its way, stay. A frame held by one
    /// that it has is dropped: only an ATM that lagged behind the log gets a snapshot, and it is
    /// not the one to send.
    pub fn replace_some(&mut self, with: &mut Replacement, now: Instant) -> bool {
        while let Some(step) = STEPS.get(with.step) {
            if self
                .flows
                .take_step(&self.routing.table, &mut self.counters, *step, with, now)
            {
                (with.step, with.next) = (with.step + 1, 0);
            } else if self.gate.check_lease(now).is_err() {
                // Under a lease, frames would change the table between two slices.
                return false;
            }
        }
        true
    }
}

impl FlowTracker {
    /// Returns whether the step is complete.
    fn take_step(
        &mut self,
        table: &ServiceTable,
        counters: &mut Counters,
        step: ReplaceStep,
        with: &mut Replacement,
        now: Instant,
    ) -> bool {
        let ids = self.connections.slice(with.next, SLICE);
        with.next += SLICE;
        let (connections, is_last) = (&mut self.connections, ids.len() < SLICE);
        match step {
            ReplaceStep::Sweep => {
                ids.for_each(|id| connections.remove_unless_in(id, &with.table));
                if is_last {
                    // So the next step frees it, a slice at a time.
                    with.table = ConnectionTable::default();
                }
            }
            ReplaceStep::CountClients => ids.for_each(|id| connections.count_for_sticky(id, now)),
            ReplaceStep::ForgetClients => return connections.sticky.forget_some(SLICE),
            ReplaceStep::Connections => {
                for _ in 0..SLICE {
                    let Some((key, binding)) = with.connections.next() else {
                        return true;
                    };
                    self.assign(table, counters, &key, binding, now);
                }
                return false;
            }
            ReplaceStep::Clients => {
                for _ in 0..SLICE {
                    let Some((key, server)) = with.clients.next() else {
                        return true;
                    };
                    connections.sticky.adopt(key, server, now);
                }
                return false;
            }
        }
        is_last
    }

    fn assign(
        &mut self,
        table: &ServiceTable,
        counters: &mut Counters,
        key: &ConnectionKey,
        binding: Binding,
        now: Instant,
    ) {
        let flow = Flow::from_key(key);
        let id = if let Some(id) = self.connections.find(flow) {
            self.drop_held_of(counters, id, self.flow_labels(flow), DropReason::NotActive);
            self.connections.assign(id, binding, now);
            Some(id)
        } else {
            let protocol = table.protocol_of(flow);
            self.connections.adopt(flow, protocol, binding, false, now)
        };
        match id {
            Some(id) => self.link(table, counters, id),
            None => counters.count_event(Event::RecordIgnored),
        }
    }
}
