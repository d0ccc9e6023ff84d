//! The connection table: each connection's server, state and timers (ADR-0016).
//!
//! Invariants: a connection keeps its server from its open record to its close. An established
//! connection with traffic within `ConnectionTimeout` is never evicted for a new one.
//!
//! This module is independent of packet formats, the sink and the lease.

mod clients;
mod counts;
mod doubt;
mod entries;
mod entry;
mod expiry;
mod hashing;
mod held;
mod id_set;
mod index;
mod inquiry;
mod journal;
mod loads;
mod log;
mod noted;
mod owners;
mod packed;
mod paged;
mod reverse;
mod scan;
mod sequence;
mod shares;
mod sticky;
mod sync;
mod wheel;
mod writer;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use conf::Protocol;
use counts::{Counts, ENTRIES_MAX};
use doubt::{Doubt, Standing};
use entries::Entries;
pub use entries::{Listed, Listing};
pub(crate) use entry::{Connection, ECMP_HOLD_MAX, HOLD_MAX};
use entry::{FlowState, GRACE};
use expiry::Timers;
pub(crate) use expiry::{EXPIRE_BATCH, Expiry};
use index::Index;
pub(crate) use inquiry::Admission;
use journal::Offloading;
pub(crate) use journal::{Change, Half, Journal};
pub use loads::Load;
pub use log::{Ending, LogLine, LogLines};
use model::connections::ecmp::RefSet;
use model::connections::phase::{Phase, Update};
use model::connections::{Binding, ConnectionTable};
use model::ids::{ServerId, VirtualServiceId};
use model::{Instant, SharedList};
pub(crate) use owners::{ExpiryOwner, ExpiryOwners};
use paged::Paged;
use scan::TableScan;
use sequence::Trust;
pub(crate) use sticky::Sticky;
pub(crate) use sync::{SyncEvent, SyncState};
use wheel::ExpiryQueue;
use writer::Writer;

use crate::flow::Flow;
use crate::frame::Packet;
use crate::hashing::ConfigMap;
use crate::table::services::ServiceTable;
use crate::transport::SegmentKind;
use crate::{DropReason, ForwardingTable, HashSeed, Limits};

/// The state and age of a connection, as the active ATM sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// One of `pending`, `half-open`, `exchange`, `established`, `inherited`, `idle`, `closing`,
    /// `reset`, `leaving` and `remote`. The last means that only other ATMs forward it.
    pub state: &'static str,
    /// The time since the last packet, or since the failover.
    pub idle: Duration,
    /// The time since this ATM learned of the connection.
    pub age: Duration,
}

/// The servers that offer each virtual service, sorted.
#[derive(Debug, Default, PartialEq, Eq)]
struct Offers(ConfigMap<VirtualServiceId, SharedList<ServerId>>);

impl Offers {
    fn contains(&self, (service, server): &(VirtualServiceId, ServerId)) -> bool {
        let servers = self.0.get(service);
        servers.is_some_and(|servers| servers.binary_search(server).is_ok())
    }
}

/// The connection table. It keeps its indexes, counts and timers in step with its entries.
#[derive(Debug)]
pub(crate) struct Connections {
    entries: Entries,
    counts: Counts,
    timers: Timers,
    writer: Writer,
    sticky: Sticky,
    /// The most recent timestamp that a caller has passed in.
    latest: Instant,
    scan: TableScan,
}

impl Connections {
    /// Creates an empty table. It grows with its connections, in steps that do not stall
    /// forwarding.
    pub(crate) fn new(limits: &Limits, seed: &HashSeed) -> Self {
        Self {
            entries: Entries::new(limits, seed),
            timers: Timers::new(),
            writer: Writer::new(),
            counts: Counts::default(),
            sticky: Sticky::new(),
            latest: Instant::BOOT,
            scan: TableScan::OVER,
        }
    }

    /// Sets the limit, and the number of services that share it. Established connections stay, even
    /// if they exceed a lower limit.
    pub(crate) const fn set_limit(&mut self, max: usize, services: usize) {
        (self.counts.max, self.counts.services) = (max, services);
        self.entries.held.services = services;
        self.sticky.set_max(max.saturating_mul(2));
    }

    /// Takes a table's limits and timeouts.
    pub(crate) fn configure(&mut self, table: &ForwardingTable) {
        let services = || table.services.iter();
        self.set_limit(table.connections_max, table.services.len());
        self.sticky.set_rules(&table.sticky);
        let limited = services().filter(|it| it.max_per_client.is_some());
        self.counts.clients.set_services(limited.map(|it| it.id));
        let logged = services().filter_map(|it| Some((it.id, it.logs_one_in?)));
        self.entries.log.set_services(logged.collect());
        let idle = services().filter_map(|it| Some((it.id, it.idle_timeout?)));
        let timers = &mut self.timers;
        timers.set_timeouts(table.connection_timeout, idle.collect());
        self.writer.has_notes = table.stamp.is_some();
        self.entries.noted.set_fork(table.is_fork);
        // Once the cluster's format level allows phases, the existing connections report theirs.
        if self.writer.has_phases != table.replicates_phases {
            self.writer.has_phases = table.replicates_phases;
            self.begin_scan();
        }
    }

    /// Sets which servers offer which services. Only the installed table has them sorted.
    pub(crate) fn set_offers(&mut self, table: &ServiceTable) {
        let services = table.services().iter();
        let offers = Offers(services.map(|it| (it.id, it.offering.clone())).collect());
        if self.timers.offers != offers {
            self.timers.offers = offers;
            self.begin_scan();
        }
    }

    /// Sets which ATM expires which entries, and returns the previous setting.
    pub(crate) const fn set_owners(&mut self, owners: ExpiryOwners) -> ExpiryOwners {
        self.counts.has_ecmp = owners.has_ecmp;
        std::mem::replace(&mut self.timers.owners, owners)
    }

    pub(crate) const fn counts(&self) -> &Counts {
        &self.counts
    }

    pub(crate) const fn timers_mut(&mut self) -> &mut Timers {
        &mut self.timers
    }

    pub(crate) const fn sticky(&self) -> &Sticky {
        &self.sticky
    }

    pub(crate) const fn sticky_mut(&mut self) -> &mut Sticky {
        &mut self.sticky
    }

    pub(crate) const fn owners(&self) -> &ExpiryOwners {
        &self.timers.owners
    }

    pub(crate) const fn latest(&self) -> Instant {
        self.latest
    }

    /// Returns whether a service has so many half-open connections that the forwarder must limit
    /// its new ones.
    pub(crate) fn is_flooded(&self, service: VirtualServiceId) -> bool {
        let half_open = self
            .timers
            .wheel
            .queue_len((service, ExpiryQueue::HalfOpen));
        half_open * 64 > self.counts.max
    }

    /// Returns whether any server's number of connections has changed since the last call.
    pub(crate) const fn take_load_change(&mut self) -> bool {
        std::mem::replace(&mut self.counts.has_other_loads, false)
    }

    /// Checks that another connection of `service` may wait for its note or record.
    pub(crate) fn admit_pending(&self, service: VirtualServiceId) -> Result<(), DropReason> {
        let (wheel, counts) = (&self.timers.wheel, &self.counts);
        let half_open = wheel.queue_len((service, ExpiryQueue::HalfOpen));
        let limit = shares::pending_limit(half_open, counts.services);
        if counts.pending_by_service.get(service) >= limit {
            return Err(DropReason::PendingFull);
        }
        self.entries.held.admit(service)
    }

    /// Adds a connection, and returns its ID. If its first packet is `held`, the connection is
    /// pending. Fails if that packet does not fit in the packet pool.
    #[inline]
    pub(crate) fn open(
        &mut self,
        (flow, binding): (Flow, Binding),
        protocol: Protocol,
        record: SyncState,
        held: Option<&Packet<'_>>,
        now: Instant,
    ) -> Result<u32, DropReason> {
        let state = held.map_or(FlowState::first(protocol), |_| FlowState::Pending);
        let id = self.insert((flow, binding), protocol, state, record, now);
        if let Some(packet) = held {
            self.entries
                .hold(id, packet)
                .inspect_err(|_| self.remove(id))?;
        }
        Ok(id)
    }

    /// Makes an entry pending again, and holds the first packet of the connection that reuses it.
    pub(crate) fn reopen_held(&mut self, id: u32, packet: &Packet<'_>) -> Result<(), DropReason> {
        self.hold(id, packet)?;
        self.set_state(id, FlowState::Pending, packet.now);
        Ok(())
    }

    /// Ends a connection's wait. The caller must then send its held packets.
    pub(crate) fn end_wait(&mut self, id: u32, now: Instant) {
        if self[id].waits() {
            self.set_state(id, FlowState::first(self[id].protocol), now);
        }
    }

    /// Returns whether an entry has been pending since this very time.
    pub(crate) fn waits_since(&self, id: u32, since: Instant) -> bool {
        self[id].waits() && self[id].seen == since
    }

    /// Adds a connection from a committed record, even beyond `NumConnections`, which may have
    /// been lowered since. Returns `None` only at [`ENTRIES_MAX`].
    ///
    /// `first_hand` is set on the active ATM, which knows that the connection has seen only its
    /// first packet. A backup assumes that the connection is established.
    pub(crate) fn adopt(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        (binding, users): (Binding, RefSet),
        first_hand: bool,
        now: Instant,
    ) -> Option<u32> {
        (self.entries.len() < ENTRIES_MAX).then_some(())?;
        let state = match first_hand {
            true => FlowState::first(protocol),
            false => FlowState::Established,
        };
        let id = self.insert((flow, binding), protocol, state, SyncState::Committed, now);
        self.set_users(id, users);
        if self.timers.owners.of(flow.service()) != ExpiryOwner::Local {
            self.restart(id, now);
        }
        Some(id)
    }

    /// Marks a connection's record as committed, and gives it the record's binding.
    pub(crate) fn confirm(&mut self, id: u32, binding: Binding, now: Instant) {
        self.sync(id, SyncEvent::Opened);
        self.end_wait(id, now);
        self.set_binding(id, binding);
        self.apply_update(id, Update::default(), now);
    }

    /// Changes a connection's [`SyncState`], and the counts, bindings and timers that depend on it.
    #[inline]
    pub(crate) fn sync(&mut self, id: u32, event: SyncEvent) {
        let entry = self.entries.get_mut(id);
        let (before, after) = (entry.record, entry.record.after(event));
        if before.relies_on_hashing() && !after.relies_on_hashing() {
            self.counts.unrecorded.remove(entry);
        }
        entry.record = after;
        if before == after || (before.is_recorded() && after.is_recorded()) {
            return;
        }
        if !after.is_recorded() {
            (entry.recorded_phase, entry.requested_phase) = Default::default();
        }
        let kind = |it: SyncState| (it.is_reported(), it.relies_on_hashing());
        if kind(before) != kind(after) {
            self.rebind(id);
        }
        self.noted.touch(id);
        self.writer.cancel(id);
        self.schedule_write(id);
    }

    /// Updates a connection for a packet from its server, which refreshes, closes or resets it.
    ///
    /// Only the client can complete a handshake. Otherwise a server's retransmissions would keep
    /// the half-open connections of a SYN flood alive.
    pub(crate) fn touch_reverse(&mut self, id: u32, kind: SegmentKind, now: Instant) {
        let entry = &self.entries[id];
        match (entry.state, kind == SegmentKind::Reset) {
            (_, true) => self.touch(id, SegmentKind::Reset, now),
            (FlowState::HalfOpen, false) => {}
            // Ignore packets that were in flight when the client reset the connection.
            (FlowState::Reset, false) if now < entry.seen + GRACE => {}
            (_, false) => self.touch(id, SegmentKind::Ack, now),
        }
        if matches!(kind, SegmentKind::Fin(_)) && self[id].state.is_connected() {
            self.set_doubt(id, Doubt::ClosedByServer);
            self.noted.touch(id);
            self.schedule_write(id);
        }
    }

    /// Counts a connection towards its sticky client's total, after a snapshot has been loaded.
    pub(crate) fn count_for_sticky(&mut self, id: u32, now: Instant) {
        if self[id].keeps_client() {
            self.sticky.add_connection(self.entries[id].flow, now);
        }
    }

    /// Updates a connection's state and idle time for a packet.
    // Inlined, because most packets take the early return.
    #[inline]
    pub(crate) fn touch(&mut self, id: u32, kind: SegmentKind, now: Instant) {
        self.latest = now;
        let entry = self.entries.get_mut(id);
        if entry.state == FlowState::Established
            && entry.doubt == Doubt::None
            && matches!(kind, SegmentKind::Ack | SegmentKind::Data(_))
        {
            entry.seen = now;
            return;
        }
        self.advance(id, kind, now);
    }

    fn advance(&mut self, id: u32, kind: SegmentKind, now: Instant) {
        // A packet disproves a doubt, but acknowledgements go on after the server's FIN.
        if (self[id].doubt, kind) != (Doubt::ClosedByServer, SegmentKind::Ack) {
            self.set_doubt(id, Doubt::None);
        }
        let entry = self.entries.get_mut(id);
        let after = entry.after(kind, now);
        if let SegmentKind::Fin(fin) = kind {
            entry.sequence = fin;
        } else if after == FlowState::Exchange {
            entry.sequence = entry.sequence.saturating_add(1);
        }
        if entry.state != after
            || !matches!(
                after,
                FlowState::Gone
                    | FlowState::Pending
                    | FlowState::Exchange
                    | FlowState::Unconfirmed
                    | FlowState::Remote
            )
        {
            self.set_state(id, after, now);
        }
    }

    /// Makes an entry a tombstone. If it has a record, the caller must request its close.
    pub(crate) fn leave(&mut self, id: u32, now: Instant) {
        self.sync(id, SyncEvent::CloseRequested);
        self.set_state(id, FlowState::Leaving, now);
    }

    /// Notes that the record of a pending ECMP connection's key has ended.
    pub(crate) fn reopened(&mut self, id: u32) {
        self.sync(id, SyncEvent::Reopened);
        self.entries.get_mut(id).users = RefSet::EXCLUSIVE;
    }

    /// Removes a connection. The caller must have taken its held packets.
    pub(crate) fn remove(&mut self, id: u32) {
        if self[id].is_free() {
            return;
        }
        self.rebind(id);
        if self.log.is_on() {
            self.end_story(id);
        }
        let entry = self.entries.get_mut(id);
        debug_assert!(!entry.has_held(), "a held packet without an end");
        let (flow, before) = (entry.flow, entry.standing());
        (entry.state, entry.doubt) = (FlowState::Gone, Doubt::None);
        self.counts.unrecorded.remove(entry);
        self.count(id, before);
        self.timers.wheel.cancel(id);
        self.writer.cancel(id);
        self.entries.free(id, flow);
    }

    /// Removes a replicated connection that is missing from `snapshot`. A missing connection that
    /// relies on its hashed server is also removed and counts as unsynced, because a snapshot from
    /// a merge may have reassigned its IDs.
    pub(crate) fn remove_unless_in(&mut self, id: u32, snapshot: &ConnectionTable) {
        let entry = &self.entries[id];
        let is_replicated = entry.record.is_recorded() || entry.is_hashed();
        if is_replicated && snapshot.get(&entry.flow.key()).is_none() {
            if entry.waits() {
                let is_ecmp = self.owners().slot(entry.flow.service()).is_some();
                self.sync(
                    id,
                    if is_ecmp {
                        SyncEvent::Reopened
                    } else {
                        SyncEvent::Closed
                    },
                );
            } else {
                self.remove(id);
            }
        }
    }

    fn insert(
        &mut self,
        (flow, binding): (Flow, Binding),
        protocol: Protocol,
        state: FlowState,
        record: SyncState,
        now: Instant,
    ) -> u32 {
        let entry = Connection {
            flow,
            binding,
            reverse_key: None,
            is_local: false,
            is_sampled: false,
            offloading: Offloading::No,
            protocol,
            state: FlowState::Gone,
            record,
            seen: now,
            held: None,
            sequence: 0,
            trust: Trust::None,
            doubt: Doubt::None,
            users: RefSet::EXCLUSIVE,
            recorded_phase: Phase::Active,
            requested_phase: Phase::Active,
        };
        self.counts.unrecorded.add(&entry);
        self.entries
            .journal
            .push(Change::Binding(Half::Requests(flow)));
        let id = self.entries.insert(entry, now);
        self.latest = now;
        self.set_state(id, state, now);
        id
    }

    /// Changes a connection's state and reschedules its expiry. All transitions but removal go
    /// through here.
    fn set_state(&mut self, id: u32, state: FlowState, seen: Instant) {
        let entry = self.entries.get_mut(id);
        let before = entry.standing();
        (entry.state, entry.seen) = (state, seen);
        if !state.is_connected() {
            entry.doubt = Doubt::None;
        }
        self.timers.schedule(id, entry);
        let is_reported = entry.record.is_reported();
        if is_reported && (state == FlowState::Pending) != (before.state == FlowState::Pending) {
            self.rebind(id);
        } else if state != before.state {
            self.withdraw(id);
        }
        self.entries.stale.remove(id);
        if self.log.is_on() && state != before.state {
            self.follow_story(id, before.state);
        }
        self.count(id, before);
        self.noted.touch(id);
        self.schedule_write(id);
    }

    /// Updates the counts and the sticky clients after a change of state or doubt.
    fn count(&mut self, id: u32, before: Standing) {
        let entry = &self.entries[id];
        self.counts.change(id, entry, before);
        let (flow, protocol) = (entry.flow, entry.protocol);
        let (before, after) = (before.state, entry.state);
        match (before.keeps_client(protocol), after.keeps_client(protocol)) {
            (false, true) => self.sticky.add_connection(flow, self.latest),
            (true, false) => self.sticky.remove_connection(flow, self.latest),
            (true, true) | (false, false) => {}
        }
        // Track completed handshakes, so that a SYN flood cannot fill the sticky table. Sticky
        // entries outlive their connections.
        if matches!(after, FlowState::Established | FlowState::Closing) {
            self.sticky.complete_handshake(flow);
        } else if before == FlowState::HalfOpen
            && !after.is_open()
            && self.sticky.len() > self.counts.max / 2
        {
            self.sticky.fail_handshake(flow, self.latest);
        }
    }

    /// Moves a connection to another binding. The entry must not be free.
    pub(crate) fn set_binding(&mut self, id: u32, binding: Binding) {
        let entry = self.entries.get_mut(id);
        let service = entry.flow.service();
        let before = std::mem::replace(&mut entry.binding, binding);
        let state = entry.standing().apparent();
        if before != binding {
            self.rebind(id);
        }
        let loads = &mut self.counts.loads;
        loads.change((service, before.server), state, FlowState::Gone);
        loads.change((service, binding.server), FlowState::Gone, state);
    }
}

/// As a slice cannot break its vector, the entries' own methods cannot break counts or timers.
impl Deref for Connections {
    type Target = Entries;

    fn deref(&self) -> &Entries {
        &self.entries
    }
}

impl DerefMut for Connections {
    fn deref_mut(&mut self) -> &mut Entries {
        &mut self.entries
    }
}
