//! The connection table: each connection's server, state and timers (ADR-0016).
//!
//! Invariants: a connection keeps its server from its open record to its close. An established
//! connection with traffic within `ConnectionTimeout` is never evicted for a new one.
//!
//! This module knows nothing of packet formats, the sink or the lease.

mod clients;
mod duties;
mod entry;
mod expiry;
mod handshakes;
mod held;
mod homes;
mod index;
pub(crate) mod listing;
mod loads;
pub(crate) mod packed;
mod paged;
mod reverse;
mod scan;
mod sequence;
mod sticky;
mod vetoes;
mod wheel;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use conf::Protocol;
use model::connections::{Binding, ConnectionTable};
use model::ids::{ServerId, VirtualServiceId};
use model::planted::{self, Bug};
use model::sharing::Users;
use model::{Instant, SharedList};

use crate::hashing::ConfigMap;
use crate::{DropReason, FastPath, FlowKey, HashSeed, Limits, Offload};
use clients::Clients;
pub(crate) use duties::{Duties, Duty};
pub(crate) use entry::{Connection, Flow, SegmentKind, SyncState};
use entry::{FlowState, GRACE, HOLD_MAX, LINGER};
pub(crate) use expiry::{Expiry, idle_max};
pub(crate) use handshakes::LostHandshakes;
use held::HeldPackets;
use homes::Unrecorded;
use index::Index;
pub use loads::Load;
use loads::LoadTable;
use paged::Paged;
use reverse::ReverseIndex;
pub(crate) use reverse::ReverseKey;
use scan::TableScan;
use sequence::Trust;
pub(crate) use sticky::Sticky;
pub(crate) use vetoes::VETOES;
use vetoes::Vetoes;
use wheel::{ExpiryQueue, Wheel};

/// The limit on all entries. It leaves room for the largest replicated table, in addition to the
/// connections that this ATM has admitted and not replicated.
const ENTRIES_MAX: usize = 3 * conf::NUM_CONNECTIONS_MAX as usize;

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

/// The resolution of a connection's age. A 32-bit tick count wraps after 13 years.
const TICK: Duration = Duration::from_millis(100);

#[expect(clippy::cast_possible_truncation, reason = "only differences count")]
const fn ticks(now: Instant) -> u32 {
    (now.as_nanos() / TICK.as_nanos() as u64) as u32
}

/// The servers that offer each virtual service, sorted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Offers(pub(crate) ConfigMap<VirtualServiceId, SharedList<ServerId>>);

impl Offers {
    fn contains(&self, (service, server): &(VirtualServiceId, ServerId)) -> bool {
        let servers = self.0.get(service);
        servers.is_some_and(|servers| servers.binary_search(server).is_ok())
    }
}

/// The connection table. An entry's index in `entries` is its id.
#[derive(Debug)]
pub(crate) struct Connections {
    entries: Paged<Connection>,
    /// The time at which each entry was created or its sequence number became tentative, in
    /// [`ticks`]. It is stored separately because forwarding rarely reads it.
    begun: Paged<u32>,
    free: Paged<u32>,
    by_flow: Index,
    /// The expiry timers. Only the active ATM uses them, because a backup cannot tell which
    /// connections are idle.
    wheel: Wheel,
    held: HeldPackets,
    pending: usize,
    /// The time since which packets have been held without any record being committed.
    waiting_since: Option<Instant>,
    unrecorded: Unrecorded,
    loads: LoadTable,
    clients: Clients,
    by_reverse_key: ReverseIndex,
    pub(crate) sticky: Sticky,
    pub(crate) fast_path: FastPath,
    /// Has the key of every entry that does not rely on its home.
    pub(crate) vetoes: Vetoes,
    /// The most recent timestamp that a caller has passed in.
    latest: Instant,
    /// `NumConnections`. It limits the connections that this ATM admits, but not committed ones.
    max: usize,
    timeout: Duration,
    active: bool,
    next_sweep: Instant,
    offers: Offers,
    pub(crate) duties: Duties,
    scan: TableScan,
}

impl Connections {
    /// Creates an empty table. It grows with its connections, in steps that do not stall
    /// forwarding.
    pub(crate) fn new(limits: &Limits, seed: &HashSeed) -> Self {
        Self {
            entries: Paged::default(),
            begun: Paged::default(),
            free: Paged::default(),
            by_flow: Index::new(seed),
            wheel: Wheel::new(),
            held: HeldPackets::new(limits.pending_max),
            pending: 0,
            waiting_since: None,
            unrecorded: Unrecorded::default(),
            loads: LoadTable::default(),
            clients: Clients::default(),
            by_reverse_key: ReverseIndex::new(seed),
            sticky: Sticky::new(),
            fast_path: FastPath::default(),
            vetoes: Vetoes::default(),
            latest: Instant::BOOT,
            max: 0,
            timeout: Duration::ZERO,
            active: false,
            next_sweep: Instant::BOOT,
            offers: Offers::default(),
            duties: Duties::default(),
            scan: TableScan::OVER,
        }
    }

    /// Sets the limit and the timeout. Live connections stay, even if they exceed a lower limit.
    pub(crate) const fn configure(&mut self, max: usize, timeout: Duration) {
        self.max = max;
        self.sticky.set_max(max.saturating_mul(2));
        self.timeout = timeout;
    }

    pub(crate) const fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Returns the number of live connections of a virtual service on a server.
    pub(crate) fn load(&self, service: VirtualServiceId, server: ServerId) -> u32 {
        self.loads.live(service, server)
    }

    /// Returns the connection counts by virtual service and server.
    pub(crate) fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        self.loads.all()
    }

    /// Returns the number of held packets.
    #[cfg(test)]
    pub(crate) const fn held(&self) -> usize {
        self.held.len()
    }

    /// Returns the number of connections that are waiting for their sync record.
    pub(crate) const fn pending(&self) -> usize {
        self.pending
    }

    pub(crate) fn find(&self, flow: Flow) -> Option<u32> {
        self.by_flow.find(&flow, |id| Some(self.get(id)?.flow))
    }

    pub(crate) fn get(&self, id: u32) -> Option<&Connection> {
        self.entries.get(id as usize)
    }

    /// Returns a connection's state and age, taking fast-path traffic into account.
    pub(crate) fn progress(
        &self,
        flow: Flow,
        now: Instant,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<Progress> {
        let id = self.find(flow)?;
        let entry = self.get(id)?;
        let used = self
            .fast_path
            .last_use(id, entry.owner(), last_use)
            .unwrap_or(entry.seen);
        Some(Progress {
            state: entry.state.as_str(),
            idle: now.saturating_since(entry.seen.max(used)),
            age: TICK * ticks(now).wrapping_sub(*self.begun.get(id as usize)?),
        })
    }

    /// Stops the timers, because this ATM is no longer active.
    pub(crate) const fn end_ownership(&mut self) {
        self.active = false;
    }

    /// Finds a pending connection with a held packet at or after slot `from`. Returns its ID and
    /// the slot at which to continue the search.
    pub(crate) fn pending_from(&self, from: usize) -> Option<(u32, usize)> {
        self.held.owner_from(from)
    }

    /// Checks that there is room for a new connection and, if `hold` is set, for its first packet.
    pub(crate) fn admit(&self, hold: bool) -> Result<(), DropReason> {
        // Exclude connections that are being closed, because their close records precede the new
        // open record in the log.
        if self.len() >= self.max + self.wheel.len(ExpiryQueue::Leaving)
            || self.len() >= self.max.saturating_mul(2).min(ENTRIES_MAX)
        {
            return Err(DropReason::TableFull);
        }
        if hold { self.admit_held() } else { Ok(()) }
    }

    /// Checks that there is room for another held packet.
    pub(crate) const fn admit_held(&self) -> Result<(), DropReason> {
        if self.held.is_full() {
            return Err(DropReason::PendingFull);
        }
        Ok(())
    }

    /// Adds a connection whose first packet is sent at once, and returns its id.
    pub(crate) fn open(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        binding: Binding,
        record: SyncState,
        now: Instant,
    ) -> u32 {
        self.insert(
            flow,
            protocol,
            binding,
            FlowState::first(protocol),
            record,
            now,
        )
    }

    /// Adds a pending connection and holds its first packet. Fails if the packet pool is full.
    pub(crate) fn open_held(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        binding: Binding,
        (packet, offload): (&[u8], Offload),
        now: Instant,
    ) -> Result<u32, DropReason> {
        let id = self.insert(
            flow,
            protocol,
            binding,
            FlowState::Pending,
            SyncState::Requested,
            now,
        );
        let held = self.hold(id, packet, offload);
        if held.is_err() {
            self.remove(id);
        }
        held.map(|()| id)
    }

    /// Makes an entry pending again, and holds the first packet of the connection that reuses it.
    pub(crate) fn reopen_held(
        &mut self,
        id: u32,
        (packet, offload): (&[u8], Offload),
        now: Instant,
    ) -> Result<(), DropReason> {
        self.hold(id, packet, offload)?;
        let entry = &mut self.entries[id as usize];
        entry.record = if entry.record.is_recorded() {
            SyncState::Reopening
        } else {
            SyncState::Requested
        };
        self.set_state(id, FlowState::Pending, now);
        Ok(())
    }

    /// Gives up a pending connection. If an earlier connection with its key is still committed, the
    /// entry stays until that is closed. The caller must have taken the held packets.
    pub(crate) fn abandon(&mut self, id: u32) {
        match self.get(id).filter(|entry| entry.record.is_recorded()) {
            Some(entry) if self.duties.of(entry.flow.service()) == Duty::All => {
                self.leave(id, self.latest);
            }
            Some(_) | None => self.abandon_keeping_record(id),
        }
    }

    /// Holds another packet of a pending connection.
    pub(crate) fn hold(
        &mut self,
        id: u32,
        packet: &[u8],
        offload: Offload,
    ) -> Result<(), DropReason> {
        let entry = self.entries.get_mut(id as usize);
        let entry = entry.ok_or(DropReason::NoConnection)?;
        entry.held = Some(self.held.put(id, entry.held, packet, offload)?);
        Ok(())
    }

    /// Moves a connection's oldest held packet into `packet`, and returns its offload metadata.
    pub(crate) fn next_held(&mut self, id: u32, packet: &mut Vec<u8>) -> Option<Offload> {
        let entry = self.entries.get_mut(id as usize)?;
        let (offload, next) = self.held.take(entry.held?, packet);
        entry.held = next;
        Some(offload)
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
        binding: Binding,
        first_hand: bool,
        now: Instant,
    ) -> Option<u32> {
        if self.len() >= ENTRIES_MAX {
            return None;
        }
        let state = if first_hand {
            FlowState::first(protocol)
        } else {
            FlowState::Established
        };
        let id = self.insert(flow, protocol, binding, state, SyncState::Committed, now);
        if self.duties.of(flow.service()) != Duty::All {
            self.restart(id, now);
        }
        Some(id)
    }

    /// Marks a connection's record as committed. A pending connection takes the record's binding,
    /// and so does one that went to its home.
    pub(crate) fn confirm(&mut self, id: u32, binding: Binding, now: Instant) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        let was_at_home = entry.record.relies_on_home();
        self.unrecorded.remove(id, entry);
        if was_at_home {
            self.vetoes.set(entry.flow, true);
        }
        entry.record = if entry.is_leaving() || entry.record == SyncState::CloseRequested {
            SyncState::CloseRequested
        } else {
            SyncState::Committed
        };
        if entry.waits() {
            let first = FlowState::first(entry.protocol);
            self.set_state(id, first, now);
            self.set_binding(id, binding);
        } else if was_at_home {
            self.set_binding(id, binding);
        }
    }

    /// Marks a connection as unreplicated, because its record was rejected.
    pub(crate) fn forget_record(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            entry.record = SyncState::Local;
            if entry.is_leaving() {
                self.remove(id);
            }
        }
    }

    /// Returns whether a connection is neither closed nor leaving.
    pub(crate) fn is_open(&self, id: u32) -> bool {
        self.get(id).is_some_and(Connection::is_open)
    }

    /// Returns whether a connection has had only its first packets.
    pub(crate) fn is_starting(&self, id: u32) -> bool {
        self.get(id).is_some_and(Connection::is_starting)
    }

    /// Returns whether a record that opens or closes a connection may be in flight.
    pub(crate) fn is_in_flight(&self, id: u32) -> bool {
        self.get(id).is_some_and(|entry| {
            matches!(
                entry.record,
                SyncState::Requested | SyncState::CloseRequested
            )
        })
    }

    /// Returns whether a connection counts towards its server's load and its client's limit.
    pub(crate) fn is_live(&self, id: u32) -> bool {
        self.get(id).is_some_and(|entry| entry.state.is_live())
    }

    /// Returns a connection's binding. Fails with `AlreadyHeld` while the connection is pending.
    pub(crate) fn binding(&self, id: u32) -> Result<Binding, DropReason> {
        let entry = self.get(id).ok_or(DropReason::NoConnection)?;
        if entry.waits() {
            Err(DropReason::AlreadyHeld)
        } else {
            Ok(entry.binding)
        }
    }

    /// Finds the connection that a server's packet belongs to.
    pub(crate) fn find_reverse(&self, peer: &ReverseKey) -> Option<u32> {
        self.by_reverse_key.find(peer, &self.entries)
    }

    /// Sets a connection's reverse key. Returns `false` if another connection has that key, in
    /// which case the server's packets cannot reach this one.
    pub(crate) fn link(&mut self, id: u32, peer: Option<ReverseKey>) -> bool {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return false;
        };
        if (entry.reverse_key.is_none() && peer.is_none()) || self.by_reverse_key.get(entry) == peer
        {
            return true;
        }
        if entry.is_established() {
            self.fast_path.withdraw(id, entry.owner());
        }
        self.by_reverse_key.remove(id, entry);
        peer.is_none_or(|peer| self.by_reverse_key.add(peer, id, &mut self.entries))
    }

    /// Returns up to `len` ids starting at `first`, including those of free entries.
    pub(crate) fn slice(&self, first: usize, len: usize) -> Range<u32> {
        let bound = |at: usize| u32::try_from(at.min(self.entries.len())).unwrap_or(u32::MAX);
        bound(first)..bound(first + len)
    }

    /// Returns the ids of all connections.
    #[cfg(test)]
    pub(crate) fn ids(&self) -> Vec<u32> {
        let all = (0..).zip(self.entries.iter());
        all.filter(|(_, entry)| entry.state != FlowState::Gone)
            .map(|(id, _)| id)
            .collect()
    }

    /// Records that a connection's client is on this host.
    #[cold]
    pub(crate) fn set_local(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize)
            && !std::mem::replace(&mut entry.is_local, true)
        {
            self.fast_path.withdraw(id, entry.owner());
        }
    }

    /// Returns whether a connection's client is known to be on this host.
    pub(crate) fn is_local(&self, id: u32) -> bool {
        self.get(id).is_some_and(|entry| entry.is_local)
    }

    /// Withdraws the flow entries that hold the MAC address of an on-link client.
    pub(crate) fn withdraw_client(&mut self, client: IpAddr) {
        let ids: Vec<u32> = self.fast_path.on_link(client).collect();
        for id in ids {
            if let Some(owner) = self.get(id).map(Connection::owner) {
                self.fast_path.remove(id, owner);
            }
        }
    }

    /// Updates a connection for a packet from its server, which refreshes or resets it.
    ///
    /// Only the client can complete a handshake. Otherwise a server's retransmissions would keep
    /// the half-open connections of a SYN flood alive.
    pub(crate) fn touch_reverse(&mut self, id: u32, reset: bool, now: Instant) {
        let Some(entry) = self.get(id) else { return };
        match (entry.state, reset) {
            (_, true) => self.touch(id, SegmentKind::Reset, now),
            (FlowState::HalfOpen, false) => {}
            // Ignore packets that were in flight when the client reset the connection.
            (FlowState::Reset, false) if now < entry.seen + GRACE => {}
            (_, false) => self.touch(id, SegmentKind::Ack, now),
        }
    }

    /// Adds a connection to the count of its sticky client, after a snapshot has been loaded.
    pub(crate) fn count_for_sticky(&mut self, id: u32, now: Instant) {
        if let Some(entry) = self.get(id).filter(|entry| entry.is_open()) {
            self.sticky.add_connection(entry.flow, now);
        }
    }

    /// Sets the services for which live connections are counted per client.
    pub(crate) fn count_clients(&mut self, services: impl Iterator<Item = VirtualServiceId>) {
        self.clients.set_services(services);
    }

    /// Returns how many connections count towards the limit of this flow's client, or 0 if its
    /// service has no limit.
    pub(crate) fn client_count(&self, flow: Flow) -> u32 {
        self.clients.get(flow)
    }

    /// Updates a connection's state and idle time for a packet.
    // Inlined, because most packets take the early return.
    #[inline]
    pub(crate) fn touch(&mut self, id: u32, kind: SegmentKind, now: Instant) {
        self.latest = now;
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        if entry.state == FlowState::Established
            && matches!(kind, SegmentKind::Ack | SegmentKind::Data(_))
        {
            entry.seen = now;
            return;
        }
        self.advance(id, kind, now);
    }

    fn advance(&mut self, id: u32, kind: SegmentKind, now: Instant) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        let after = entry.after(kind, now);
        if let SegmentKind::Fin(fin) = kind {
            entry.sequence = fin;
        }
        if entry.state != after
            || !matches!(
                after,
                FlowState::Gone | FlowState::Pending | FlowState::Exchange | FlowState::Remote
            )
        {
            self.set_state(id, after, now);
        }
    }

    /// Marks a connection as waiting for its close record to be committed.
    pub(crate) fn leave(&mut self, id: u32, now: Instant) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            if entry.record.is_recorded() {
                entry.record = SyncState::CloseRequested;
            } else if entry.record == SyncState::Recording {
                self.unrecorded.remove(id, entry);
                self.vetoes.set(entry.flow, true);
                entry.record = SyncState::Requested;
            }
        }
        self.set_state(id, FlowState::Leaving, now);
    }

    /// Marks a connection as waiting for a new open record, because it was still in use when its
    /// close record was committed.
    pub(crate) fn reopened(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            (entry.record, entry.users) = (SyncState::Requested, Users::UNSHARED);
        }
    }

    /// Removes a connection. The caller must have taken its held packets.
    pub(crate) fn remove(&mut self, id: u32) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        if entry.state == FlowState::Gone {
            return;
        }
        debug_assert!(!entry.has_held(), "a held packet without an end");
        let (flow, server, before) = (entry.flow, entry.binding.server, entry.state);
        entry.state = FlowState::Gone;
        self.unrecorded.remove(id, entry);
        if !entry.record.relies_on_home() {
            self.vetoes.set(flow, false);
        }
        self.by_reverse_key.remove(id, entry);
        self.fast_path.remove(id, entry.owner());
        self.by_flow.remove(&flow, id);
        self.count(id, flow, server, before, FlowState::Gone);
        self.wheel.cancel(id);
        self.free.push(id);
    }

    /// Sets a connection's binding from a snapshot, and marks the connection as committed.
    pub(crate) fn assign(&mut self, id: u32, binding: Binding, now: Instant) {
        self.confirm(id, binding, now);
        self.set_binding(id, binding);
    }

    /// Removes a replicated connection that is missing from `snapshot`. One that relies on its home
    /// becomes an orphan, because the snapshot of a merge may give its IDs another meaning.
    pub(crate) fn remove_unless_in(&mut self, id: u32, snapshot: &ConnectionTable) {
        let entry = &self.entries[id as usize];
        let is_replicated = entry.record.is_recorded() || self.get_unrecorded(id).is_some();
        if is_replicated && snapshot.get(&entry.flow.key()).is_none() {
            if entry.waits() {
                self.reopened(id);
            } else {
                self.remove(id);
            }
        }
    }

    fn insert(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        binding: Binding,
        state: FlowState,
        record: SyncState,
        now: Instant,
    ) -> u32 {
        let entry = Connection {
            flow,
            binding,
            reverse_key: None,
            is_local: false,
            protocol,
            state: FlowState::Gone,
            record,
            seen: now,
            held: None,
            sequence: 0,
            trust: Trust::None,
            users: Users::UNSHARED,
        };
        self.unrecorded.add(&entry);
        if !record.relies_on_home() {
            self.vetoes.set(flow, true);
        }
        let id = match self.free.pop() {
            Some(id) => {
                self.entries[id as usize] = entry;
                self.begun[id as usize] = ticks(now);
                id
            }
            None => {
                self.entries.push(entry);
                self.begun.push(ticks(now));
                u32::try_from(self.entries.len() - 1)
                    .expect("`admit` and `adopt` bound the table below 2^32 entries")
            }
        };
        debug_assert_eq!(self.find(flow), None, "a flow has one entry");
        let flow_of = |id: u32| Some(self.entries.get(id as usize)?.flow);
        self.by_flow.insert(&flow, id, flow_of);
        self.latest = now;
        self.set_state(id, state, now);
        id
    }

    /// Changes a connection's state and reschedules its expiry. All transitions but removal go
    /// through here.
    fn set_state(&mut self, id: u32, state: FlowState, seen: Instant) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        let before = std::mem::replace(&mut entry.state, state);
        entry.seen = seen;
        let (flow, server, offer) = (entry.flow, entry.binding.server, entry.offer());
        let queue = entry.queue();
        if before == FlowState::Established && state != before {
            self.fast_path.withdraw(id, entry.owner());
        }
        if entry.record == SyncState::Home {
            self.update_lasting(id);
        }
        if state == FlowState::Pending {
            self.waiting_since.get_or_insert(seen);
        }
        self.scan.refresh(id);
        self.count(id, flow, server, before, state);
        if state == FlowState::Remote {
            return self.wheel.cancel(id);
        }
        if !self.has_timers() {
            return;
        }
        match queue {
            // If the server no longer offers the service, only `ConnectionTimeout` applies.
            Some(queue) if queue == ExpiryQueue::Leaving || self.offers.contains(&offer) => {
                self.wheel.append(id, queue);
            }
            None if state == FlowState::Pending => self.wheel.schedule(id, seen + HOLD_MAX),
            None if state.lingers() => self.wheel.schedule(id, seen + LINGER),
            _ => self.wheel.schedule(id, seen + self.timeout),
        }
    }

    /// Updates the load, client, pending and sticky counts for a change of state.
    fn count(
        &mut self,
        id: u32,
        flow: Flow,
        server: ServerId,
        before: FlowState,
        after: FlowState,
    ) {
        self.loads.change((flow.service(), server), before, after);
        self.clients.change(id, flow, before, after);
        self.pending += usize::from(after == FlowState::Pending);
        self.pending -= usize::from(before == FlowState::Pending);
        match (before.is_open(), after.is_open()) {
            (false, true) => self.sticky.add_connection(flow, self.latest),
            (true, false) => self.sticky.remove_connection(flow, self.latest),
            (true, true) | (false, false) => {}
        }
        // A SYN flood must not fill the sticky table, whose clients outlive their connections.
        if matches!(after, FlowState::Established | FlowState::Closing) {
            self.sticky.complete_handshake(flow);
        } else if before == FlowState::HalfOpen
            && !after.is_open()
            && self.sticky.len() > self.max / 2
        {
            self.sticky.fail_handshake(flow, self.latest);
        }
    }

    /// Moves a connection to another binding. The entry must not be free.
    fn set_binding(&mut self, id: u32, binding: Binding) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            let service = entry.flow.service();
            let before = std::mem::replace(&mut entry.binding, binding);
            let state = entry.state;
            if before != binding {
                self.fast_path.remove(id, (entry.flow, before));
            }
            self.loads
                .change((service, before.server), state, FlowState::Gone);
            self.loads
                .change((service, binding.server), FlowState::Gone, state);
        }
    }

    /// Returns whether expiry timers run, which is only the case on the active ATM.
    fn has_timers(&self) -> bool {
        self.active || planted::is(Bug::ExpiryByLocalClock)
    }
}
