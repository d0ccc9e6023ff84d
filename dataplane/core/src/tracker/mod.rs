//! Manages the life cycle of connections, and keeps replication and the counters in step with the
//! connection table.

mod connect_times;
pub(crate) mod context;
mod drops;
mod handshakes;
mod lost_handshakes;
pub(crate) mod refusals;
pub(crate) mod server_sockets;
pub(crate) mod switchover;

use std::net::IpAddr;

use conf::{ForwardingMethod, Protocol};
use model::Instant;
use model::connections::ConnectionChange;
use model::ids::{ServerId, VirtualServiceId};
use model::planted::{self, Bug};

use self::connect_times::ConnectTimes;
use self::lost_handshakes::LostHandshakes;
use self::refusals::Refusals;
use self::server_sockets::SocketLists;
use self::switchover::SwitchoverQueue;
use crate::conntrack::{
    Change, Connection, Connections, EXPIRE_BATCH, Ending, Expiry, ExpiryOwner, SyncState,
};
use crate::flow::{Direction, Flow};
use crate::fragments::{Bounds, Fragments};
use crate::gate::{Gate, TxPermit};
use crate::table::services::ServiceTable;
use crate::transport::{Segment, SegmentKind};
use crate::{Counters, DropReason, Event, FlowLabels, HashSeed, Limits, Sink, nat};

/// The destination of all fragments of one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FragmentTarget {
    pub(crate) flow: Flow,
    /// The server that received the first fragment. Set only if the flow has no connection entry,
    /// because it is untracked or its service is `per-packet`.
    pub(crate) server: Option<ServerId>,
}

impl From<Flow> for FragmentTarget {
    fn from(flow: Flow) -> Self {
        Self { flow, server: None }
    }
}

/// The connection table, together with the packets and fragments held for its connections.
#[derive(Debug)]
pub(crate) struct FlowTracker {
    pub(crate) connections: Connections,
    /// See [`Forwarder::sample_transfers`](crate::Forwarder::sample_transfers).
    pub(crate) samples_transfers: bool,
    connect_times: ConnectTimes,
    pub(crate) lost_handshakes: LostHandshakes,
    pub(crate) refusals: Refusals,
    pub(crate) socket_lists: SocketLists,
    pub(crate) fragments: Fragments<FragmentTarget>,
    pub(crate) switchover: SwitchoverQueue,
    /// The buffer in which a held packet is rewritten on its way out.
    pub(crate) scratch: Vec<u8>,
}

impl FlowTracker {
    pub(crate) fn new(limits: &Limits, seed: &HashSeed) -> Self {
        Self {
            connections: Connections::new(limits, seed),
            samples_transfers: false,
            connect_times: ConnectTimes::default(),
            lost_handshakes: LostHandshakes::default(),
            refusals: Refusals::default(),
            socket_lists: SocketLists::default(),
            fragments: Fragments::new(Bounds::default()),
            switchover: SwitchoverQueue::default(),
            scratch: Vec::new(),
        }
    }

    /// Looks for the connection under the services that previously used this port, because a
    /// connection stays with the service on which it was opened. An unknown TCP connection is
    /// attributed to the first service that may have live connections without an entry.
    #[cold]
    pub(crate) fn former_flow(
        &self,
        table: &ServiceTable,
        client: (IpAddr, u16),
        vip: (IpAddr, u16),
        protocol: Protocol,
        now: Result<Flow, DropReason>,
    ) -> Result<Flow, DropReason> {
        let is_known = |flow: &Flow| self.connections.find(*flow).is_some();
        if now.as_ref().is_ok_and(is_known) {
            return now;
        }
        let former = || {
            let services = table.former_services(vip.0, protocol, vip.1);
            services.map(|service| Flow::new(client.0, client.1, service, vip.1))
        };
        let may_be_unknown = |flow: &Flow| {
            let service = table.service_of(flow.service());
            protocol == Protocol::Tcp
                && service
                    .is_ok_and(|it| it.hashing.unknown_until().is_some() || it.hashing.is_ecmp())
        };
        // A removed service has no servers, so its UDP flows move to the service that took over the
        // port.
        let goes_on = |flow: &Flow| {
            let service = table.service_of(flow.service());
            protocol == Protocol::Tcp
                || now.is_err()
                || service.is_ok_and(|it| !it.offering.is_empty())
        };
        former()
            .filter(goes_on)
            .find(is_known)
            .or_else(|| now.into_iter().chain(former()).find(may_be_unknown))
            .map_or(now, Ok)
    }

    /// Updates a connection for a packet from the side that did not open it. An RST from that side
    /// acknowledges one of the initiator's sequence numbers.
    pub(crate) fn touch_reverse(
        &mut self,
        counters: &mut Counters,
        id: u32,
        segment: &Segment,
        now: Instant,
    ) {
        if segment.resets() {
            self.connections
                .check_sequence(id, segment.kind, segment.acknowledgement, now);
        }
        if segment.closes() {
            self.observe(counters, id, (segment, Direction::ToClient), now);
        }
        let (flow, binding) = self.connections[id].owner();
        self.time_reply(counters, (flow, binding.server), segment, now);
        self.connections.touch_reverse(id, segment.kind, now);
    }

    /// Begins to time a handshake, if `first` is a SYN whose reply will pass this ATM.
    #[inline]
    pub(crate) fn time_request(
        &mut self,
        table: &ServiceTable,
        server: ServerId,
        first: &Segment,
        at: Instant,
    ) {
        let is_nat = || {
            table
                .server(server)
                .is_ok_and(|it| it.method == ForwardingMethod::Nat)
        };
        if first.kind == SegmentKind::Syn && is_nat() {
            self.connect_times.begin(first, at);
        }
    }

    #[inline]
    pub(crate) fn time_reply(
        &mut self,
        counters: &mut Counters,
        (flow, server): (Flow, ServerId),
        reply: &Segment,
        at: Instant,
    ) {
        if let Some(time) = self.connect_times.end(reply, at) {
            counters.count_connect(context::labels(flow, server), time);
        }
    }

    /// Shows a segment to the log before it changes a connection's state, and counts a reset.
    fn observe(
        &mut self,
        counters: &mut Counters,
        id: u32,
        sent: (&Segment, Direction),
        now: Instant,
    ) {
        let ending = self.connections.observe_segment(id, sent, now);
        if matches!(ending, Some(Ending::ResetByClient | Ending::ResetByServer)) {
            let (flow, binding) = self.connections[id].owner();
            counters.count_reset(context::labels(flow, binding.server), sent.1);
        }
    }

    /// Notes a change that the kernel's fast path must follow.
    #[inline]
    pub(crate) fn journal(&mut self, change: Change) {
        self.connections.journal.push(change);
    }

    /// Returns the service and the server of a connection.
    pub(crate) fn flow_labels(&self, flow: Flow) -> FlowLabels {
        let entry = self.connections.get(flow);
        FlowLabels {
            service: Some(flow.service()),
            server: entry.and_then(Connection::server),
        }
    }

    /// Evicts connections to free capacity for a new one. Evicts up to two, so that an overfull
    /// table shrinks. Returns whether it has evicted any.
    pub(crate) fn make_room<S: Sink>(
        &mut self,
        service: VirtualServiceId,
        counters: &mut Counters,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        for evicted in 0..2 {
            let Some(id) = self.connections.next_victim(service, now) else {
                return evicted > 0;
            };
            let event = self.eviction_event(id);
            if !self.end(id, now, permit) {
                return evicted > 0;
            }
            counters.count_event(event);
        }
        true
    }

    pub(crate) fn eviction_event(&self, id: u32) -> Event {
        match self.connections[id].is_silent() {
            true => Event::ConnectionEvicted,
            false => Event::ConnectionDisplaced,
        }
    }

    /// Ends a connection: at once if no other ATM knows of it, and otherwise by a tombstone.
    /// Returns `false` if the replicator's queue is full.
    pub(crate) fn end<S: Sink>(
        &mut self,
        id: u32,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        self.connections.log_end(id, Ending::Evicted);
        let entry = &self.connections[id];
        if entry.is_half_open() && entry.is_hashed() && self.connections.journal.is_on() {
            self.lost_handshakes.insert(entry.flow, now);
        }
        if self.connections.is_unshared(id)
            || (entry.record == SyncState::Noted && planted::is(Bug::HashedDespiteNote))
        {
            self.connections.remove(id);
            return true;
        }
        let (key, seen) = (entry.flow.key(), self.connections.owners().hashing_version);
        let asked = match self.connections.owners().release_request(entry) {
            _ if !entry.record.is_recorded() => true,
            Some(leave) => permit.share(key, leave, seen),
            None => permit.write(ConnectionChange::Close(key)),
        };
        if asked {
            self.connections.leave(id, now);
        }
        asked
    }

    /// Ends a connection, and frees its key and its ports for another one.
    pub(crate) fn evict<S: Sink>(&mut self, id: u32, now: Instant, permit: &mut TxPermit<'_, S>) {
        if !self.connections[id].is_leaving() && !self.end(id, now, permit) {
            // The close is requested again when the tombstone expires.
            self.connections.leave(id, now);
        }
        if !self.connections[id].is_free() {
            self.connections.make_void(id);
        }
    }

    /// Expires sticky clients and connections, and writes the records that are due. Expired
    /// connections that are still pending are passed to `abandon`.
    pub(crate) fn expire<S: Sink>(
        &mut self,
        gate: &Gate,
        counters: &mut Counters,
        mut abandon: impl FnMut(&mut Connections, u32),
        now: Instant,
        out: &mut S,
    ) {
        let mut budget = EXPIRE_BATCH;
        while let Some(expired) = self.connections.sticky_mut().next_due(now, &mut budget) {
            let key = expired.key;
            let is_ours = self.connections.owners().of(key.service) == ExpiryOwner::Local;
            match gate.permit(now, out) {
                // The assignment was never replicated, so it can be removed locally.
                _ if !expired.recorded => self.connections.sticky_mut().forget(key),
                // The client is removed later, when the unstick record is committed.
                Ok(mut permit) if is_ours => {
                    let _no_room_yet = !permit.write(ConnectionChange::Unstick(key));
                }
                // Only the active ATM sees traffic, so only it expires clients.
                Ok(_) | Err(_) => {
                    let persist = self.connections.sticky().persist(key);
                    self.connections.sticky_mut().ask_again(key, persist, now);
                }
            }
        }
        while let Some((id, due)) = self
            .connections
            .next_due(now, &mut budget, |key| out.last_use(key))
        {
            let event = match due {
                Expiry::HoldExpired => {
                    self.drop_pending(counters, id, DropReason::HoldExpired);
                    abandon(&mut self.connections, id);
                    continue;
                }
                Expiry::Over => Some(Event::ConnectionClosed),
                Expiry::Idle => Some(Event::ConnectionExpired),
                // This connection was already counted when its close record was first requested.
                Expiry::Leaving => None,
            };
            let ended = match gate.permit(now, out) {
                Ok(mut permit) => {
                    let ending = match self.connections[id].is_half_open() {
                        true => Ending::NoHandshake,
                        false => Ending::TimedOut,
                    };
                    self.connections.log_end(id, ending);
                    self.end(id, now, &mut permit)
                }
                // This deliberate bug for mutation tests lets a backup expire connections, although
                // only the active ATM sees their traffic.
                Err(_) if planted::is(Bug::ExpiryByLocalClock) => {
                    self.connections.remove(id);
                    true
                }
                Err(_) => false,
            };
            match event {
                _ if !ended => self.connections.timers_mut().postpone_sweep(now),
                Some(event) => counters.count_event(event),
                None => {}
            }
        }
        let mut permit = gate.permit(now, out).ok();
        let send = |change| permit.as_mut().is_some_and(|it| it.write(change));
        self.connections.write_due(now, &mut budget, send);
    }

    /// Updates the next slice of connections after a failover, a table change or a server's list.
    pub(crate) fn scan_some(&mut self, table: &ServiceTable, counters: &mut Counters) {
        for id in self.connections.scan_some() {
            self.link(table, counters, id);
            if let Some((is_listed, _)) = self.socket_lists.look_up(table, &self.connections[id]) {
                self.connections.set_listed(id, is_listed);
            }
            if self.connections.journal.is_on() && !may_bypass(table, &self.connections[id]) {
                self.connections.rebind(id);
            }
        }
    }

    /// Updates the reverse index after a connection's binding or the table has changed.
    pub(crate) fn link(&mut self, table: &ServiceTable, counters: &mut Counters, id: u32) {
        let entry = &self.connections[id];
        let peer = nat::reverse_key(table, entry.flow, entry.binding);
        if !self.connections.link(id, peer) {
            counters.count_event(Event::NatCollision);
        }
    }
}

/// Returns whether this table lets a connection's packets bypass the forwarder. A scan must follow
/// each change for which [`ServiceTable::refuses_others_than`] holds.
pub(crate) fn may_bypass(table: &ServiceTable, entry: &Connection) -> bool {
    let (flow, binding) = entry.owner();
    table.service_of(flow.service()).is_ok_and(|service| {
        let needs_record = service.hashing.is_ecmp()
            && entry.record.is_local()
            && service.hashing.stable(flow) != Some(binding.server);
        // If the port has moved, a connection to another service may have the same five-tuple.
        service.ports.contains(flow.vip_port())
            && !service.outbound
            && !needs_record
            && !table.is_martian(flow.client())
            && !table.blocked.contains(flow.client())
    })
}
