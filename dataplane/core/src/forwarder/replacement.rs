//! Replaces the connection and sticky tables with those of a Raft snapshot, in slices.

use model::Instant;
use model::connections::ecmp::RefSet;
use model::connections::phase::Phase;
use model::connections::sticky::StickyKey;
use model::connections::{Binding, ConnectionKey, ConnectionTable, Record};
use model::ids::ServerId;
use model::state::State;

use super::Forwarder;
use crate::conntrack::ExpiryOwner;
use crate::flow::Flow;
use crate::table::services::ServiceTable;
use crate::tracker::FlowTracker;
use crate::{Counters, DropReason, Event};

/// The number of connections or clients per slice, which takes about 100 µs.
const SLICE: usize = 256;

/// The connections and sticky clients of a snapshot that a [`Forwarder`] is loading.
pub struct Replacement {
    table: ConnectionTable,
    connections: Box<dyn Iterator<Item = (ConnectionKey, Record)> + Send>,
    clients: Box<dyn Iterator<Item = (StickyKey, ServerId)> + Send>,
    client_servers: Box<dyn Iterator<Item = (StickyKey, ServerId)> + Send>,
    step: usize,
    /// The index of the entry at which the current step resumes.
    next: usize,
}

#[derive(Clone, Copy)]
enum ReplaceStep {
    /// Removes connections that are missing from the snapshot. This step runs first, so that the
    /// table never holds both the old and the new connections.
    Sweep,
    Connections,
    ForgetClients,
    Clients,
    CountClients,
    ClientServers,
}

const STEPS: [ReplaceStep; 6] = [
    ReplaceStep::Sweep,
    ReplaceStep::Connections,
    ReplaceStep::ForgetClients,
    ReplaceStep::Clients,
    ReplaceStep::CountClients,
    ReplaceStep::ClientServers,
];

impl Replacement {
    /// Prepares to load all records of `state`.
    pub fn from_state(state: &State) -> Self {
        Self {
            client_servers: Box::new(state.client_servers().clone().into_servers()),
            ..Self::new(
                state.connections().clone(),
                state.sticky().clone().into_servers(),
            )
        }
    }

    /// Prepares to load a snapshot's connections and sticky clients. They are read incrementally.
    pub fn new(
        table: ConnectionTable,
        clients: impl IntoIterator<Item = (StickyKey, ServerId), IntoIter: Send + 'static>,
    ) -> Self {
        Self {
            connections: Box::new(table.clone().into_records()),
            table,
            clients: Box::new(clients.into_iter()),
            client_servers: Box::new(std::iter::empty()),
            step: 0,
            next: 0,
        }
    }
}

impl Forwarder {
    /// Marks the next table as part of a snapshot. With node leases, this ATM serves no address
    /// until [`replace_some`](Self::replace_some) has loaded the connections.
    pub fn expect_snapshot(&mut self) {
        self.offloader.restart(&mut self.pipeline.context());
        self.pipeline.gate.is_loading = true;
    }

    /// Loads the next slice of a snapshot, and returns whether loading is complete. During loading,
    /// the caller may process frames and timeouts, but must not apply sync records or install
    /// tables.
    ///
    /// A connection that is missing from the snapshot is removed, unless it is unreplicated or its
    /// record is still in flight. These exceptions do not apply to connections that rely on their
    /// hashed server.
    ///
    /// A connection in the snapshot is assigned the server given there. All held packets are
    /// dropped, because an ATM that needs a snapshot is out of date and must not send.
    pub fn replace_some(&mut self, with: &mut Replacement, now: Instant) -> bool {
        if (with.step, with.next) == (0, 0) {
            // The snapshot may give the IDs another meaning, and the voters still have the notes.
            let (affinity, cx) = &mut self.pipeline.split();
            affinity.give_up_if(cx, |_| true, DropReason::NotActive);
            self.collect_again(now);
        }
        let (affinity, cx) = &mut self.pipeline.split();
        self.offloader.restart(cx);
        if (with.step, with.next) == (0, 0) && cx.flows.connections.counts().unrecorded.len() > 0 {
            // Unrecorded connections are about to lose their entries. Mark every service as having
            // untracked connections, because the service IDs may have changed.
            for service in cx.routing.table.services_mut() {
                service.hashing.note_untracked(now);
            }
        }
        if (with.step, with.next) == (0, 0) && cx.routing.table.has_ecmp {
            // A snapshot contains no replies to this ATM's requests. It also does not show what
            // other ATMs dropped, so postpone committing the hash table.
            affinity.recorder.abandon_pass(now);
            let services = cx.routing.table.services_mut().iter_mut();
            for service in services.filter(|it| it.hashing.is_ecmp()) {
                service.hashing.note_untracked(now);
            }
        }
        while let Some(step) = STEPS.get(with.step) {
            if cx
                .flows
                .take_step(&mut cx.routing.table, cx.counters, *step, with, now)
            {
                (with.step, with.next) = (with.step + 1, 0);
            } else if cx.gate.check_lease(now).is_err() {
                // Pause between slices only if this ATM has no lease. Otherwise forwarded frames
                // would modify the half-loaded table.
                return false;
            }
        }
        self.pipeline.gate.is_loading = false;
        true
    }
}

impl FlowTracker {
    /// Runs one slice of `step`, and returns whether the step is complete.
    fn take_step(
        &mut self,
        table: &mut ServiceTable,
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
                    // Drop this reference, so that the next step frees the snapshot slice by slice.
                    with.table = ConnectionTable::default();
                }
            }
            ReplaceStep::CountClients => ids.for_each(|id| connections.count_for_sticky(id, now)),
            ReplaceStep::ForgetClients => return connections.sticky_mut().forget_some(SLICE),
            ReplaceStep::Connections => {
                for _ in 0..SLICE {
                    let Some((key, record)) = with.connections.next() else {
                        return true;
                    };
                    let flow = Flow::from_key(&key);
                    self.assign(table, counters, &key, (record.binding, record.users), now);
                    if record.phase != Phase::Active
                        && let Some(id) = self.connections.find(flow)
                    {
                        self.connections.apply_update(id, record.phase.into(), now);
                    }
                }
                return false;
            }
            ReplaceStep::ClientServers => {
                if with.next == SLICE {
                    for service in table.services_mut() {
                        service.hashing.clients.clear();
                    }
                }
                for _ in 0..SLICE {
                    let Some((key, hashed_server)) = with.client_servers.next() else {
                        return true;
                    };
                    table.set_client_server(key, Some(hashed_server));
                }
                return false;
            }
            ReplaceStep::Clients => {
                for _ in 0..SLICE {
                    let Some((key, server)) = with.clients.next() else {
                        return true;
                    };
                    connections.sticky_mut().adopt(key, server, now);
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
        (binding, users): (Binding, RefSet),
        now: Instant,
    ) {
        let flow = Flow::from_key(key);
        let (connections, record) = (&mut self.connections, (binding, users));
        let is_local = connections.owners().of(key.service) == ExpiryOwner::Local;
        let found = match is_local {
            true => connections.find(flow),
            false => connections.find_current(flow),
        };
        let id =
            found.or_else(|| connections.adopt(flow, table.protocol_of(flow), record, false, now));
        if let Some(id) = found.filter(|_| is_local) {
            self.connections.confirm(id, binding, now);
        } else if let Some(id) = found {
            connections.apply_ecmp(id, record, now);
            connections.restart_for_others(id, now);
        }
        match id {
            Some(id) => {
                self.connections.set_users(id, users);
                self.link(table, counters, id);
            }
            None => counters.count_event(Event::RecordIgnored),
        }
    }
}
