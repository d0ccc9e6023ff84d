//! The connection table: which server each connection is pinned to, how far it is, and which ones
//! give way when room is needed (ADR-0016).
//!
//! Invariants: a connection has one server from its first record to its close; an established
//! connection that speaks within `ConnectionTimeout` is never evicted to admit a new one. Never
//! imports: `wire`, the sink, the lease; the forwarder acts on what this decides.

mod clients;
mod entry;
mod expiry;
mod held;
mod index;
mod loads;
pub(crate) mod packed;
mod reverse;
mod scan;
mod sticky;
mod wheel;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use conf::Protocol;
use model::Instant;
use model::connections::{Binding, ConnectionTable};
use model::ids::{ServerId, VirtualServiceId};
use model::planted::{self, Bug};
use rustc_hash::FxHashSet;

use crate::neighbour::ifaces::L2Peer;
use crate::{DropReason, FastPath, FlowKey, Limits, Offload};
use clients::Clients;
pub(crate) use entry::{Connection, Flow, SegmentKind, SyncState};
use entry::{FlowState, GRACE, HOLD_MAX};
pub(crate) use expiry::Expiry;
use held::HeldPackets;
use index::Index;
pub use loads::Load;
use loads::LoadTable;
use reverse::ReverseIndex;
pub(crate) use reverse::ReverseKey;
use scan::TableScan;
pub(crate) use sticky::Sticky;
use wheel::{ExpiryQueue, Wheel};

/// Committed records are stored up to this many times the limit of admission: the replicated state
/// has the same limit, and beside it there may be connections that are not replicated.
const COMMITTED_FACTOR: usize = 2;

/// How far a connection is, as the active ATM sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// In a word: `pending`, `half-open`, `exchange`, `established`, `inherited`, `idle`, `closing`,
    /// `reset` or `leaving`.
    pub state: &'static str,
    /// Since its last packet, or since the failover.
    pub idle: Duration,
    /// Since this ATM has known of it.
    pub age: Duration,
}

/// The unit of a connection's age, which may be 13 years.
const TICK: Duration = Duration::from_millis(100);

#[expect(clippy::cast_possible_truncation, reason = "only differences count")]
const fn ticks(now: Instant) -> u32 {
    (now.as_nanos() / TICK.as_nanos() as u64) as u32
}

/// Which servers offer which services.
type Offers = FxHashSet<(VirtualServiceId, ServerId)>;

/// The table.
#[derive(Debug)]
pub(crate) struct Connections {
    entries: Vec<Connection>,
    /// When each of them came, in [`ticks`]. No packet needs it, so it is not in their lines of the
    /// cache.
    begun: Vec<u32>,
    free: Vec<u32>,
    by_flow: Index,
    /// In use on the active ATM: who sees no packets knows nothing of their silence.
    wheel: Wheel,
    held: HeldPackets,
    pending: usize,
    loads: LoadTable,
    clients: Clients,
    by_reverse_key: ReverseIndex,
    pub(crate) sticky: Sticky,
    pub(crate) fast_path: FastPath,
    /// The latest instant that was told.
    latest: Instant,
    /// Most entries that `limits` lets us admit, and `NumConnections` of the table.
    max: usize,
    configured_max: usize,
    timeout: Duration,
    active: bool,
    next_sweep: Instant,
    offers: Offers,
    scan: TableScan,
}

impl Connections {
    /// An empty table, allocated for its limit.
    pub(crate) fn new(limits: &Limits) -> Self {
        let max = limits
            .connections_max
            .min(u32::MAX as usize / (2 * COMMITTED_FACTOR));
        Self {
            entries: Vec::with_capacity(max),
            begun: Vec::with_capacity(max),
            free: Vec::new(),
            by_flow: Index::with_capacity(max),
            wheel: Wheel::with_capacity(max),
            held: HeldPackets::new(limits.pending_max),
            pending: 0,
            loads: LoadTable::default(),
            clients: Clients::default(),
            by_reverse_key: ReverseIndex::with_capacity(max),
            sticky: Sticky::new(max.saturating_mul(COMMITTED_FACTOR)),
            fast_path: FastPath::default(),
            latest: Instant::BOOT,
            max,
            configured_max: 0,
            timeout: Duration::ZERO,
            active: false,
            next_sweep: Instant::BOOT,
            offers: Offers::default(),
            scan: TableScan::OVER,
        }
    }

    /// Takes the limits of a new forwarding table. Live connections stay, also above a limit that
    /// went down.
    pub(crate) const fn configure(&mut self, max: usize, timeout: Duration) {
        self.configured_max = max;
        self.timeout = timeout;
    }

    pub(crate) fn len(&self) -> usize {
        self.by_flow.len()
    }

    /// Live connections of a virtual service on a server.
    pub(crate) fn load(&self, service: VirtualServiceId, server: ServerId) -> u32 {
        self.loads.live(service, server)
    }

    /// Connections by virtual service and server.
    pub(crate) fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        self.loads.all()
    }

    /// Packets that wait for a record.
    #[cfg(test)]
    pub(crate) const fn held(&self) -> usize {
        self.held.len()
    }

    /// Connections that wait for their record.
    pub(crate) const fn pending(&self) -> usize {
        self.pending
    }

    pub(crate) fn find(&self, flow: Flow) -> Option<u32> {
        self.by_flow.find(flow, &self.entries)
    }

    pub(crate) fn get(&self, id: u32) -> Option<&Connection> {
        self.entries.get(id as usize)
    }

    /// How far a connection is.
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

    /// This ATM sees no more packets.
    pub(crate) const fn end_ownership(&mut self) {
        self.active = false;
    }

    /// Any one connection that waits for its record, from the pool's slot `from` on, and where to
    /// look next.
    pub(crate) fn pending_from(&self, from: usize) -> Option<(u32, usize)> {
        self.held.owner_from(from)
    }

    /// May a new connection come in, with its first packet held or not?
    pub(crate) fn admit(&self, hold: bool) -> Result<(), DropReason> {
        let max = self.max.min(self.configured_max);
        // The log has the ends of those that leave before the new one.
        if self.len() >= max + self.wheel.len(ExpiryQueue::Leaving)
            || self.len() >= self.max.saturating_mul(COMMITTED_FACTOR)
        {
            return Err(DropReason::TableFull);
        }
        if hold && self.held.is_full() {
            return Err(DropReason::PendingFull);
        }
        Ok(())
    }

    /// A connection whose first packet goes at once.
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

    /// A connection whose first packet waits. An error: there was no room for it after all.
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

    /// Has a packet wait with a connection that waits for its record.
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

    /// Takes out the first packet that waits with a connection, into `packet`.
    pub(crate) fn next_held(&mut self, id: u32, packet: &mut Vec<u8>) -> Option<Offload> {
        let entry = self.entries.get_mut(id as usize)?;
        let (offload, next) = self.held.take(entry.held?, packet);
        entry.held = next;
        Some(offload)
    }

    /// A committed record of a connection that has no entry here. `None`: no room.
    ///
    /// `first_hand`: this ATM is the active one, so it has seen no more of it than a first packet.
    pub(crate) fn adopt(
        &mut self,
        flow: Flow,
        protocol: Protocol,
        binding: Binding,
        first_hand: bool,
        now: Instant,
    ) -> Option<u32> {
        if self.len() >= self.max.saturating_mul(COMMITTED_FACTOR) {
            return None;
        }
        let state = if first_hand {
            FlowState::first(protocol)
        } else {
            FlowState::Established
        };
        Some(self.insert(flow, protocol, binding, state, SyncState::Committed, now))
    }

    /// The record of an entry was committed, with this server. A connection that waited for it goes
    /// to that server.
    pub(crate) fn confirm(&mut self, id: u32, binding: Binding, now: Instant) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        entry.record = SyncState::Committed;
        if entry.waits() {
            let first = FlowState::first(entry.protocol);
            self.set_state(id, first, now);
            self.set_binding(id, binding);
        }
    }

    /// The record of an entry was refused: nothing will be committed.
    pub(crate) fn forget_record(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            entry.record = SyncState::Local;
            if entry.is_leaving() {
                self.remove(id);
            }
        }
    }

    /// Whether it counts among the connections of its server and its client.
    pub(crate) fn is_live(&self, id: u32) -> bool {
        self.get(id).is_some_and(|entry| entry.state.is_live())
    }

    /// A packet of a known connection: its server, unless it waits for its record. `touch` writes
    /// down what it said.
    pub(crate) fn binding(&self, id: u32) -> Result<Binding, DropReason> {
        let entry = self.get(id).ok_or(DropReason::NoConnection)?;
        if entry.waits() {
            Err(DropReason::AlreadyHeld)
        } else {
            Ok(entry.binding)
        }
    }

    /// The connection whose server sends between these ends.
    pub(crate) fn find_reverse(&self, peer: &ReverseKey) -> Option<u32> {
        self.by_reverse_key.find(peer, &self.entries)
    }

    /// Says how the server of this connection knows it. `false`: it knows another one so, and of
    /// this one nothing that it sends can be told.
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
        let added = peer.is_none_or(|peer| self.by_reverse_key.add(peer, id, &mut self.entries));
        if peer.is_none() || !added {
            self.entries[id as usize].client_hop = None;
        }
        added
    }

    /// The numbers of at most `len` entries from `first` on. Free ones are among them.
    pub(crate) fn slice(&self, first: usize, len: usize) -> Range<u32> {
        let bound = |at: usize| u32::try_from(at.min(self.entries.len())).unwrap_or(u32::MAX);
        bound(first)..bound(first + len)
    }

    /// Every connection in the table.
    #[cfg(test)]
    pub(crate) fn ids(&self) -> Vec<u32> {
        let all = (0..).zip(&self.entries);
        all.filter(|(_, entry)| entry.state != FlowState::Gone)
            .map(|(id, _)| id)
            .collect()
    }

    /// Remembers where the client's packets come from, if the server's answers pass here.
    #[inline(always)]
    pub(crate) fn set_client_hop(&mut self, id: u32, from: L2Peer) {
        if let Some(entry) = self.entries.get_mut(id as usize)
            && entry.reverse_key.is_some()
            && entry.client_hop != Some(from)
        {
            entry.client_hop = Some(from);
            if entry.is_established() {
                self.fast_path.withdraw(id, entry.owner());
            }
        }
    }

    /// Where the client's packets of this ownership came from.
    pub(crate) fn client_hop(&self, id: u32) -> Option<L2Peer> {
        self.get(id)?.client_hop.filter(|_| !self.scan.is_stale(id))
    }

    /// A packet of the server passed. It keeps a connection alive, and its RST ends one; a
    /// handshake is only what the client makes of it, or an attacker's server would keep half-open
    /// ones.
    pub(crate) fn touch_reverse(&mut self, id: u32, reset: bool, now: Instant) {
        let Some(entry) = self.get(id) else { return };
        match (entry.state, reset) {
            (_, true) => self.touch(id, SegmentKind::Reset, now),
            (FlowState::HalfOpen, false) => {}
            // What was under way when the client reset it.
            (FlowState::Reset, false) if now < entry.seen + GRACE => {}
            (_, false) => self.touch(id, SegmentKind::Ack, now),
        }
    }

    /// Counts an entry for its sticky client, which a snapshot has brought.
    pub(crate) fn count_for_sticky(&mut self, id: u32, now: Instant) {
        if let Some(entry) = self.get(id).filter(|entry| entry.is_open()) {
            self.sticky.add_connection(entry.flow, now);
        }
    }

    /// Counts the live connections of each client of these services from now on.
    pub(crate) fn count_clients(&mut self, services: impl Iterator<Item = VirtualServiceId>) {
        self.clients.set_services(services);
    }

    /// Live connections of a client, of a service whose clients are counted.
    pub(crate) fn client_count(&self, flow: Flow) -> u32 {
        self.clients.get(flow)
    }

    /// Writes down what a packet said about its connection.
    // On the packet path, most packets need no more than the first lines.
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
            entry.fin = fin;
        }
        if entry.state != after
            || !matches!(
                after,
                FlowState::Gone | FlowState::Pending | FlowState::Exchange
            )
        {
            self.set_state(id, after, now);
        }
    }

    /// The record of its end is asked for.
    pub(crate) fn leave(&mut self, id: u32, now: Instant) {
        self.set_state(id, FlowState::Leaving, now);
    }

    /// Its end was committed, but it lives: its opening is asked for again.
    pub(crate) fn reopened(&mut self, id: u32) {
        if let Some(entry) = self.entries.get_mut(id as usize) {
            entry.record = SyncState::Requested;
        }
    }

    /// Takes an entry out. The caller took out what it holds.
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
        self.by_reverse_key.remove(id, entry);
        self.fast_path.remove(id, entry.owner());
        self.by_flow.remove(flow, id);
        self.count(id, flow, server, before, FlowState::Gone);
        self.wheel.cancel(id);
        self.free.push(id);
    }

    /// Gives an entry the server that a snapshot says.
    pub(crate) fn assign(&mut self, id: u32, binding: Binding, now: Instant) {
        self.confirm(id, binding, now);
        self.set_binding(id, binding);
    }

    /// Removes an entry that came from a record, unless a snapshot has it.
    pub(crate) fn remove_unless_in(&mut self, id: u32, snapshot: &ConnectionTable) {
        let entry = &self.entries[id as usize];
        if entry.record == SyncState::Committed && snapshot.get(&entry.flow.key()).is_none() {
            self.remove(id);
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
            client_hop: None,
            protocol,
            state: FlowState::Gone,
            record,
            seen: now,
            held: None,
            fin: 0,
        };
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
                    .expect("`new` and `adopt` bound the table below 2^32 entries")
            }
        };
        self.by_flow.insert(flow, id, &self.entries);
        self.latest = now;
        self.set_state(id, state, now);
        id
    }

    /// The one place where a connection changes its state, and with it when it ends.
    fn set_state(&mut self, id: u32, state: FlowState, seen: Instant) {
        let Some(entry) = self.entries.get_mut(id as usize) else {
            return;
        };
        let before = std::mem::replace(&mut entry.state, state);
        entry.seen = seen;
        let (flow, server, offer) = (entry.flow, entry.binding.server, entry.offer());
        let queue = state.queue(entry.protocol);
        if before == FlowState::Established && state != before {
            self.fast_path.withdraw(id, entry.owner());
        }
        self.scan.refresh(id);
        self.count(id, flow, server, before, state);
        if !self.has_timers() {
            return;
        }
        match queue {
            // What left the configuration has its guarantee and no more.
            Some(queue) if queue == ExpiryQueue::Leaving || self.offers.contains(&offer) => {
                self.wheel.append(id, queue);
            }
            None if state == FlowState::Pending => self.wheel.schedule(id, seen + HOLD_MAX),
            _ => self.wheel.schedule(id, seen + self.timeout),
        }
    }

    /// The one place where a connection begins or ceases to count.
    fn count(
        &mut self,
        id: u32,
        flow: Flow,
        server: ServerId,
        before: FlowState,
        after: FlowState,
    ) {
        self.loads.change((flow.service(), server), before, after);
        match (before.is_live(), after.is_live()) {
            (false, true) => self.clients.add(id, flow),
            (true, false) => self.clients.remove(id, flow),
            (true, true) | (false, false) => {}
        }
        self.pending += usize::from(after == FlowState::Pending);
        self.pending -= usize::from(before == FlowState::Pending);
        match (before.is_open(), after.is_open()) {
            (false, true) => self.sticky.add_connection(flow, self.latest),
            (true, false) => self.sticky.remove_connection(flow, self.latest),
            (true, true) | (false, false) => {}
        }
    }

    /// Only of an entry that is in the table.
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

    /// A backup ends nothing.
    fn has_timers(&self) -> bool {
        self.active || planted::is(Bug::ExpiryByLocalClock)
    }
}
