//! The forwarder's interface to the voters, which keep its notes (ADR-0066).

use std::collections::BTreeMap;

use model::Instant;
use model::ids::VirtualServiceId;
use model::notes::{Batch, Note, Stamp};

use super::Forwarder;
use crate::affinity::Resolution;
use crate::conntrack::Change;
use crate::flow::Flow;
use crate::gate::Resolving;
use crate::{EchoVoter, Sink};

impl Forwarder {
    /// Returns whether [`take_notes`](Self::take_notes) has anything.
    pub fn has_notes(&self) -> bool {
        self.pipeline.affinity.exclusive.notes.has_batch()
    }

    /// Returns what the members must be told since the last call. Batches must reach each member in
    /// order; see [`Streams`](model::notes::Streams).
    pub fn take_notes(&mut self) -> Batch {
        self.pipeline.affinity.exclusive.notes.take_batch()
    }

    /// Sends the packets whose notes are in the batches up to `serial`, which a majority has. Set
    /// `is_alone` if only this ATM has them, because it serves without a quorum.
    pub fn confirm_notes(
        &mut self,
        serial: u64,
        is_alone: bool,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let mut out = Resolving::new(out);
        while let (affinity, cx) = &mut self.pipeline.split()
            && let Some(id) = affinity.exclusive.notes.next_confirmed(cx, serial)
        {
            let service = cx.service(cx.flows.connections[id].flow);
            if !is_alone || service.is_ok_and(|it| !it.needs_quorum) {
                cx.flows.connections.end_wait(id, now);
                if is_alone {
                    cx.flows.connections.noted.make_private(id);
                }
                self.pipeline
                    .resolve(Resolution::Release(id), now, &mut out);
            }
        }
        self.pipeline.queue_unresolved(out.unresolved);
        let exclusive = &mut self.pipeline.affinity.exclusive;
        exclusive.checkpoints.confirm(serial);
        if exclusive.finish_takeover() {
            self.update_awaited(now);
        }
    }

    /// Has a checkpoint begin soon, because a stream has connected or the voters have changed.
    /// `version` is theirs, and `echoing` are a majority of them together with this ATM.
    pub fn request_checkpoint(&mut self, version: u64, echoing: Option<Vec<EchoVoter>>) {
        let checkpoints = &mut self.pipeline.affinity.exclusive.checkpoints;
        (checkpoints.is_urgent, checkpoints.voters) = (true, version);
        let is_lone = echoing.as_ref().is_some_and(Vec::is_empty);
        self.pipeline.flows.connections.set_lone(is_lone);
        self.offloader.echoes.voters = echoing;
    }

    /// Takes the result of the collection that [`Batch::wanted`] has asked for.
    pub fn inherit_notes(&mut self, ticket: u64, (notes, newest): (Vec<Note>, Stamp)) {
        self.pipeline
            .affinity
            .exclusive
            .inherit(ticket, notes, newest);
    }

    /// Returns whether this ATM holds some address back until it has taken over its notes.
    pub const fn awaits_notes(&self) -> bool {
        self.pipeline.gate.awaits_notes()
    }

    /// Records all noted connections, and opens no more of them. Call this before an ATM stops
    /// without a successor, because its notes may then be the only ones.
    pub fn record_notes(&mut self) {
        self.pipeline.affinity.exclusive.notes.is_closed = true;
        let connections = &mut self.pipeline.flows.connections;
        for id in Vec::from_iter(connections.noted.ids()) {
            connections.record_soon(id);
        }
    }

    /// Returns whether any connection has a note and no record.
    pub fn relies_on_notes(&self) -> bool {
        self.noted_flows().next().is_some()
    }

    /// Returns the number of connections with a note and no record, for each service that has any.
    pub fn noted_by_service(&self) -> BTreeMap<VirtualServiceId, u32> {
        let mut counts = BTreeMap::new();
        for flow in self.noted_flows() {
            *counts.entry(flow.service()).or_default() += 1;
        }
        counts
    }

    fn noted_flows(&self) -> impl Iterator<Item = Flow> {
        let connections = &self.pipeline.flows.connections;
        let entries = connections.noted.ids().map(|id| &connections[id]);
        entries.filter(|it| it.needs_note()).map(|it| it.flow)
    }

    /// Forgets all notes, and asks for those of the services that this ATM now owns. No connection
    /// may be pending.
    pub(super) fn collect_again(&mut self, now: Instant) {
        let (affinity, cx) = &mut self.pipeline.split();
        affinity.exclusive.end_ownership(cx, |_| true, now);
        affinity.exclusive.begin_ownership(cx, |_| true);
        self.update_awaited(now);
        // An address may have been closed since an earlier lease, whose collection never ended.
        if self.awaits_notes() {
            self.pipeline.flows.switchover.open(now);
        }
    }

    /// Closes the addresses whose notes are awaited, and opens the others. Packets for a closed one
    /// wait as in a switchover.
    pub(super) fn update_awaited(&mut self, now: Instant) {
        let (affinity, cx) = &mut self.pipeline.split();
        let awaited = affinity.exclusive.awaited_addresses(cx);
        if awaited
            .iter()
            .any(|it| cx.gate.awaited.binary_search(it).is_err())
        {
            cx.flows.switchover.open(now);
        }
        if awaited != cx.gate.awaited {
            cx.flows.journal(Change::Table);
        }
        self.pipeline.gate.awaited = awaited;
    }
}
