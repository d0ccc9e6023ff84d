//! Makes an ATM learn the notes of the services that it gains, before it serves them (ADR-0066).
//!
//! Invariant: their addresses stay closed until a majority has a checkpoint with all that was
//! collected. A note that only a minority had is then either safe or void.

use std::collections::BTreeSet;
use std::net::IpAddr;

use model::Instant;
use model::connections::phase::Phase;
use model::ids::VirtualServiceId;
use model::notes::{Note, Stamp};

use super::Exclusive;
use super::checkpoint::RETRY_INTERVAL;
use crate::conntrack::{Connections, SyncState};
use crate::flow::Flow;
use crate::gate::TxPermit;
use crate::tracker::context::Context;
use crate::{Event, Sink, nat};

/// The notes that one call loads, in about 200 µs.
const SLICE: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Takeover {
    /// The number of the latest collection.
    ticket: u64,
    services: BTreeSet<VirtualServiceId>,
    step: Step,
    retry_at: Instant,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Done,
    Collecting,
    Loading(std::vec::IntoIter<Note>),
    /// Waits for the confirmation of a checkpoint after the one with this number.
    Writing(u64),
}

impl Takeover {
    /// Returns whether the voters may have notes of a service that this ATM has not loaded.
    pub(super) fn awaits(&self, service: VirtualServiceId) -> bool {
        self.services.contains(&service) && !matches!(self.step, Step::Writing(_))
    }
}

impl Exclusive {
    /// Ends this ATM's time as the owner of the services that match `is_over`. None of their
    /// connections may be pending.
    pub(crate) fn end_ownership(
        &mut self,
        cx: &mut Context<'_>,
        is_over: impl Fn(VirtualServiceId) -> bool,
        now: Instant,
    ) {
        if cx.gate.lease().is_some() && cx.gate.check_lease(now).is_err() {
            self.checkpoints.skip_last();
        }
        let connections = &mut cx.flows.connections;
        self.checkpoints.finish(&mut self.notes, connections, now);
        connections.sticky_mut().forget_unrecorded(&is_over);
        for id in connections.forget_notes(&is_over) {
            cx.link(id);
        }
        self.takeover.services.retain(|id| !is_over(*id));
    }

    /// Follows a new table or lease. Of the services that this ATM owns by itself, it asks for the
    /// notes of those that match `is_new`. Call this after [`Self::end_ownership`].
    pub(crate) fn begin_ownership(
        &mut self,
        cx: &mut Context<'_>,
        is_new: impl Fn(VirtualServiceId) -> bool,
    ) {
        self.notes.follow(cx);
        self.checkpoints.is_urgent |= self.notes.kernel_stamp().is_none();
        let (table, takeover) = (&cx.routing.table, &mut self.takeover);
        let has_notes = table.stamp.is_some() && cx.gate.lease().is_some();
        let held = table
            .services()
            .iter()
            .filter(|it| has_notes && it.hashing.is_held());
        let held = BTreeSet::from_iter(held.map(|it| it.id));
        takeover.services.retain(|id| held.contains(id));
        if held.iter().any(|id| is_new(*id)) {
            takeover
                .services
                .extend(held.into_iter().filter(|id| is_new(*id)));
            (takeover.ticket, takeover.step) = (takeover.ticket + 1, Step::Collecting);
            let services = takeover.services.iter().copied().collect();
            self.notes.batch.wanted = Some((takeover.ticket, services));
        } else if takeover.services.is_empty() {
            takeover.step = Step::Done;
        }
        self.update_scope(cx);
    }

    /// Follows a new epoch that continues a valid lease. Returns false if that needs a takeover.
    ///
    /// An ATM that has served alone knows all connections, and goes on without a gap. It collects
    /// only to learn the newest stamp.
    pub(crate) fn continue_ownership(&mut self, cx: &Context<'_>) -> bool {
        let (takeover, scope) = (&mut self.takeover, &self.checkpoints.scope);
        let goes_on = cx.flows.connections.noted.is_fork()
            && takeover.services.is_empty()
            && !scope.is_empty();
        if goes_on {
            takeover.ticket += 1;
            self.notes.batch.wanted = Some((takeover.ticket, scope.clone()));
            self.notes.follow(cx);
            self.checkpoints.is_urgent = true;
        }
        goes_on
    }

    /// Returns the addresses that this ATM must not serve yet, sorted.
    pub(crate) fn awaited_addresses(&self, cx: &Context<'_>) -> Vec<IpAddr> {
        let (table, mut awaited) = (&cx.routing.table, BTreeSet::new());
        let services = self.takeover.services.iter();
        awaited.extend(services.filter_map(|id| Some(table.service_of(*id).ok()?.vip)));
        if !awaited.is_empty() {
            // An address of `source=` or a gateway moves together with its VIPs.
            let roles = Vec::from_iter(awaited.iter().map(|it| table.role(*it)));
            let vips = BTreeSet::from_iter(table.services().iter().map(|it| it.vip));
            let others = table
                .vips
                .iter()
                .filter(|it| !vips.contains(*it) && !table.is_floating(**it));
            awaited.extend(others.filter(|it| roles.contains(&table.role(**it))));
        }
        awaited.into_iter().collect()
    }

    /// Takes the notes of a collection, and the newest stamp that it has seen.
    pub(crate) fn inherit(&mut self, ticket: u64, notes: Vec<Note>, newest: Stamp) {
        let takeover = &mut self.takeover;
        if ticket != takeover.ticket {
            return;
        }
        if matches!(takeover.step, Step::Collecting) {
            takeover.step = Step::Loading(notes.into_iter());
        }
        // Only an ATM that has served alone can have got ahead of the log's epochs.
        if newest >= self.notes.stamp {
            self.notes.stamp.epoch.0 = newest.epoch.0.saturating_add(1);
            self.checkpoints.is_urgent = true;
        }
    }

    /// Returns whether the takeover has just ended, so that its addresses are free.
    pub(crate) fn finish_takeover(&mut self) -> bool {
        let confirmed = self.checkpoints.confirmed;
        let is_done = matches!(self.takeover.step, Step::Writing(last) if last < confirmed);
        if is_done {
            (self.takeover.services, self.takeover.step) = Default::default();
        }
        is_done
    }

    pub(crate) fn poll_timeout(&self, connections: &Connections) -> Option<Instant> {
        match self.takeover.step {
            Step::Loading(_) => Some(self.takeover.retry_at),
            Step::Done | Step::Collecting | Step::Writing(_) => {
                self.checkpoints.poll_timeout(&self.notes, connections)
            }
        }
    }

    /// Takes the next step of a takeover or a checkpoint.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        out: &mut impl Sink,
    ) {
        let Step::Loading(notes) = &mut self.takeover.step else {
            return self.checkpoints.handle_timeout(&mut self.notes, cx, now);
        };
        let (Ok(mut permit), false) = (cx.gate.permit(now, out), cx.gate.is_loading) else {
            self.takeover.retry_at = now + RETRY_INTERVAL;
            return;
        };
        let slice = Vec::from_iter(notes.take(SLICE));
        for note in &slice {
            self.load(cx, note, now, &mut permit);
        }
        if slice.len() < SLICE {
            self.takeover.step = Step::Writing(self.checkpoints.begun);
            self.update_scope(cx);
            self.checkpoints.is_urgent = true;
        }
    }

    fn update_scope(&mut self, cx: &Context<'_>) {
        let (table, takeover) = (&cx.routing.table, &self.takeover);
        let has_notes = table.stamp.is_some() && cx.gate.lease().is_some();
        // The owner of an ECMP address keeps the marks fresh for a later, single owner.
        let owned = table.services().iter().filter(|it| it.hashing.is_owned());
        let known = owned.filter(|it| has_notes && !takeover.awaits(it.id));
        self.checkpoints
            .set_scope(cx, known.map(|it| it.id).collect());
    }

    /// Makes a note override what the log has for its key and for its ports at the server.
    fn load<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        note: &Note,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<()> {
        let (table, flow, server) = (
            &cx.routing.table,
            Flow::from_key(&note.key),
            note.binding.server,
        );
        self.takeover
            .services
            .contains(&flow.service())
            .then_some(())?;
        if let Some(key) = note.client() {
            let sticky = cx.flows.connections.sticky_mut();
            (sticky.allows(key, server) && !sticky.has_record(key, server)).then_some(())?;
            sticky.set(key, server, false, now);
            self.note_client(cx, (key, server), permit);
            return Some(());
        }
        let service = table.service_of(flow.service()).ok()?;
        let has_port = service.outbound || table.server(server).ok()?.source.is_some();
        let fits = has_port == note.binding.source_port.is_some()
            && service.vip.is_ipv6() == flow.client().is_ipv6();
        let (protocol, reply) = (
            service.protocol,
            nat::reverse_key(table, flow, note.binding),
        );
        fits.then_some(())?;
        let connections = &mut cx.flows.connections;
        let found = connections.find_current(flow);
        let same = found.filter(|id| connections[*id].binding == note.binding);
        if let Some(entry) = same.map(|id| &connections[id])
            && entry.record == SyncState::Committed
            && (!entry.is_recorded_as_closed()
                || note.update.is_some_and(|it| it.phase == Phase::Closed))
        {
            if connections.noted.is_fork() {
                connections.noted.insert(same?);
            }
            return Some(());
        }
        let holder = reply.and_then(|it| connections.find_reverse(&it));
        for other in [found, holder.filter(|it| Some(*it) != found)]
            .into_iter()
            .flatten()
        {
            if Some(other) != same {
                cx.flows.evict(other, now, permit);
            }
        }
        match cx.flows.connections.inherit_note(note, protocol, now) {
            Some(id) => cx.link(id),
            None => cx.counters.count_event(Event::RecordIgnored),
        }
        Some(())
    }
}
