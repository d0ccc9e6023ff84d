//! Creates and updates connection entries. Used by both affinity policies, and when replaying the
//! kernel's reports.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};
use model::planted::{self, Bug};

use super::FlowTracker;
use crate::conntrack::{Change, Half, SyncState};
use crate::flow::{Direction, Flow};
use crate::frame::Packet;
use crate::gate::Gate;
use crate::limiter::Limiter;
use crate::neighbour::ifaces::Nic;
use crate::routing::Routing;
use crate::table::hashing::Scheduling;
use crate::table::services::CompiledService;
use crate::transport::{Segment, SegmentKind};
use crate::{Counters, DropReason, Event, FlowLabels, nat};

/// The state that a policy works on, borrowed from the pipeline for one call.
pub(crate) struct Context<'a> {
    pub(crate) gate: &'a Gate,
    pub(crate) routing: &'a mut Routing,
    pub(crate) flows: &'a mut FlowTracker,
    pub(crate) counters: &'a mut Counters,
}

pub(super) fn labels(flow: Flow, server: ServerId) -> FlowLabels {
    FlowLabels {
        service: Some(flow.service()),
        server: Some(server),
    }
}

impl Context<'_> {
    /// Lets packets wait for a successor, if there is an ATM to which they could be relayed.
    pub(crate) fn expect_switchover(&mut self, now: Instant) {
        let mut nics = self.routing.ifaces.iter();
        if nics.any(|(_, nic)| !nic.atms.addresses().is_empty()) {
            self.flows.switchover.open(now);
        }
    }

    /// Updates a connection's state and idle time for a client segment. The caller must already
    /// have checked the sequence number, because its own decision may depend on the result.
    #[inline(always)]
    pub(crate) fn track(&mut self, id: u32, segment: &Segment, waited: Duration, now: Instant) {
        let entry = &self.flows.connections[id];
        if (segment.opens || !entry.was_reset_since(waited, now))
            && !entry.misses_handshake(segment.kind, segment.sequence)
        {
            let is_half_open = entry.is_half_open();
            if is_half_open {
                self.record_activity(id, segment, now);
            } else if entry.is_sampled {
                self.observe_sample(id, segment, now);
            }
            if segment.closes() || (is_half_open && self.flows.connections.log.is_on()) {
                let sent = (segment, Direction::ToServer);
                self.flows.observe(self.counters, id, sent, now);
            }
            self.flows.connections.touch(id, segment.kind, now);
        }
    }

    /// Records a client's segment on a half-open connection as evidence for its service.
    fn record_activity(&mut self, id: u32, segment: &Segment, now: Instant) {
        let entry = &self.flows.connections[id];
        let is_near = |(_, nic): (_, &Nic)| nic.interface.is_near(entry.flow.client());
        let is_near = self.routing.ifaces.iter().any(is_near);
        let Ok(service) = self.routing.table.service_mut_of(entry.flow.service()) else {
            return;
        };
        match segment.kind {
            SegmentKind::Ack | SegmentKind::Data(_) | SegmentKind::Fin(_) => {
                let (activity, flow) = (&mut service.activity, entry.flow);
                activity.record_handshake((flow.client(), is_near), flow.vip_port(), now);
                if self.flows.samples_transfers
                    && activity.transfers.select(flow, entry.binding.server, now)
                {
                    self.observe_sample(id, segment, now);
                }
            }
            SegmentKind::Syn if !entry.is_busy(now) => {
                let (flow, server) = (entry.flow, entry.binding.server);
                service.activity.record_retransmission(flow.client(), now);
                self.counters.count_retry(labels(flow, server));
            }
            SegmentKind::Syn | SegmentKind::Reset => {}
        }
    }

    #[cold]
    fn observe_sample(&mut self, id: u32, segment: &Segment, now: Instant) {
        let (flow, binding) = self.flows.connections[id].owner();
        let goes_on = self.service_mut(flow).is_ok_and(|service| {
            let transfers = &mut service.activity.transfers;
            transfers.observe((flow, binding.server), segment, now)
        });
        self.flows.connections.set_sampled(id, goes_on);
    }

    /// Creates a connection's entry from its `first` segment. That segment may be `held` until a
    /// majority has its note. Its key may have a void tombstone.
    #[inline(always)]
    pub(crate) fn open(
        &mut self,
        owner: (Flow, Binding),
        first: &Segment,
        record: SyncState,
        held: Option<&Packet<'_>>,
        now: Instant,
    ) -> Result<u32, DropReason> {
        self.count_opened(owner.0, owner.1.server);
        if record == SyncState::Hashed {
            self.counters.count_event(Event::ConnectionHashed);
        }
        let connections = &mut self.flows.connections;
        let id = match connections.find(owner.0) {
            Some(id) if record != SyncState::Hashed => connections
                .reopen_void(id, owner.1, held, now)
                .map(|()| id)?,
            found => {
                found.into_iter().for_each(|id| connections.remove(id));
                connections.open(owner, first.protocol, record, held, now)?
            }
        };
        connections.set_initial_sequence(id, first.sequence);
        (self.flows).time_request(&self.routing.table, owner.1.server, first, now);
        if first.kind == SegmentKind::Syn
            && let Ok(service) = self.service_mut(owner.0)
        {
            service.activity.record_attempt(now);
        }
        Ok(id)
    }

    /// Creates an entry for a connection whose first packet bypasses the scheduler and is sent to
    /// its hashed server.
    pub(crate) fn open_hashed(
        &mut self,
        flow: Flow,
        hashed_server: ServerId,
        first: &Segment,
        now: Instant,
    ) -> Result<u32, DropReason> {
        self.note_first_packet(flow, now)?;
        let counts = self.flows.connections.counts();
        counts.admit(flow.service(), false)?;
        let owner = (flow, hashed_server.into());
        self.open(owner, first, SyncState::Hashed, None, now)
    }

    /// Counts a first packet, and decides how it is scheduled.
    pub(crate) fn note_first_packet(
        &mut self,
        flow: Flow,
        now: Instant,
    ) -> Result<Scheduling, DropReason> {
        Ok(self.service_mut(flow)?.hashing.note_first_packet(now))
    }

    /// Creates an entry for a TCP connection on its hashed server, unless the quota or the table's
    /// capacity is exhausted. A half-open connection (`syn` is set) needs no record, and so uses no
    /// quota.
    pub(crate) fn adopt(
        &mut self,
        flow: Flow,
        hashed_server: ServerId,
        syn: Option<u32>,
        quota: &mut Limiter,
        now: Instant,
    ) -> Option<u32> {
        let has_room = self.flows.connections.counts().has_spare_capacity();
        if !has_room || (syn.is_none() && !quota.take(now)) {
            return None;
        }
        let service = self.service_mut(flow).ok()?;
        service.hashing.restart_scan();
        let connections = &mut self.flows.connections;
        let id = connections.adopt_hashed(flow, hashed_server, syn, now);
        self.link(id);
        self.counters.count_event(Event::ConnectionAdopted);
        self.count_opened(flow, hashed_server);
        Some(id)
    }

    #[inline]
    pub(crate) fn count_opened(&mut self, flow: Flow, server: ServerId) {
        self.counters.count_opened(labels(flow, server));
    }

    /// Counts an untracked packet. `shows_life` means that its connection may still be alive.
    pub(crate) fn note_untracked(&mut self, flow: Flow, shows_life: bool, now: Instant) {
        self.counters.count_event(Event::PacketUntracked);
        let shows_life = shows_life && !planted::is(Bug::UntrackedForgotten);
        if shows_life && let Ok(service) = self.service_mut(flow) {
            service.hashing.note_untracked(now);
            self.flows.connections.sticky_mut().refresh(flow, now);
        }
    }

    /// Removes the entry of a closed, unrecorded connection if `segment` opens a new connection
    /// with the same key. Returns whether the entry was removed.
    #[inline(always)]
    pub(crate) fn remove_reused_hashed(&mut self, id: u32, segment: &Segment) -> bool {
        let connections = &mut self.flows.connections;
        let is_reused =
            segment.kind == SegmentKind::Syn && connections[id].is_reused_hashed(segment.sequence);
        if is_reused {
            connections.remove(id);
            self.counters.count_event(Event::ConnectionClosed);
        }
        is_reused
    }

    #[inline(always)]
    pub(crate) fn service(&self, flow: Flow) -> Result<&CompiledService, DropReason> {
        self.routing.table.service_of(flow.service())
    }

    pub(crate) fn service_mut(&mut self, flow: Flow) -> Result<&mut CompiledService, DropReason> {
        self.routing.table.service_mut_of(flow.service())
    }

    pub(crate) fn ecmp_services(&self) -> BTreeSet<VirtualServiceId> {
        let services = self.routing.table.services().iter();
        let shared = services.filter(|service| service.hashing.is_ecmp());
        shared.map(|service| service.id).collect()
    }

    /// Has the bindings that the kernel has inserted for a connection corrected or removed.
    pub(crate) fn rebind(&mut self, (flow, binding): (Flow, Binding)) {
        let replies = nat::reverse_key(&self.routing.table, flow, binding).map(Half::Replies);
        for half in std::iter::once(Half::Requests(flow)).chain(replies) {
            self.flows.journal(Change::Binding(half));
        }
    }

    #[inline(always)]
    pub(crate) fn link(&mut self, id: u32) {
        self.flows.link(&self.routing.table, self.counters, id);
    }
}
