//! Stores the entries of the connection table, and finds them by their ID or key. The methods that
//! other modules can call change nothing that a count or a timer depends on.

use std::ops::{self, Range};
use std::time::Duration;

use model::Instant;
use model::connections::ecmp::RefSet;
use model::connections::{Binding, ConnectionKey};

use super::held::HeldPackets;
use super::id_set::IdSet;
use super::log::Log;
use super::noted::Noted;
use super::reverse::ReverseIndex;
use super::{Connection, ExpiryQueue, FlowState, GRACE, Index, Journal, Paged, Progress, Trust};
use crate::flow::Flow;
use crate::frame::{FrameInfo, Packet};
use crate::{DropReason, FiveTuple, HashSeed, Limits};

/// The resolution of a connection's age. A 32-bit tick count wraps after 13 years.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// A connection that ends within this time is never recorded in the log.
pub(super) const SHORT: Duration = Duration::from_secs(1);
/// A half-open connection is protected for this long in case its final ACK was lost. The server
/// retransmits the SYN-ACK after 1 s and 3 s (RFC 6298 §5.5).
const HANDSHAKE: Duration = Duration::from_secs(4);

/// A page of connections, and the position of the next page, if any.
pub type Listing = (Vec<Listed>, Option<usize>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub key: ConnectionKey,
    pub binding: Binding,
    /// Set if it counts towards its server's load.
    pub is_live: bool,
}

/// The entries by ID. An ID remains a valid index after its connection is removed.
#[derive(Debug)]
pub(crate) struct Entries {
    pub(super) slots: Paged<Connection>,
    /// The time at which each entry was created or its sequence number became tentative, in
    /// [`ticks`]. It is stored separately because forwarding rarely reads it.
    begun: Paged<u32>,
    free: Paged<u32>,
    by_flow: Index,
    pub(super) by_reverse_key: ReverseIndex,
    /// The entries that still belong to an earlier epoch. Unused while no scan is running.
    pub(super) stale: IdSet,
    pub(crate) noted: Noted,
    pub(crate) held: HeldPackets,
    pub(crate) journal: Journal,
    pub(crate) log: Log,
    /// The secret behind the numbers in challenges.
    pub(super) seed: HashSeed,
}

impl Entries {
    pub(super) fn new(limits: &Limits, seed: &HashSeed) -> Self {
        Self {
            slots: Paged::default(),
            begun: Paged::default(),
            free: Paged::default(),
            by_flow: Index::new(seed),
            by_reverse_key: ReverseIndex::new(seed),
            stale: IdSet::default(),
            noted: Noted::default(),
            held: HeldPackets::new(limits.pending_max),
            journal: Journal::default(),
            log: Log::default(),
            seed: seed.clone(),
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(crate) fn get(&self, flow: Flow) -> Option<&Connection> {
        self.find(flow).map(|id| &self[id])
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: u32) -> &mut Connection {
        &mut self.slots[id as usize]
    }

    pub(crate) fn find(&self, flow: Flow) -> Option<u32> {
        let flow_of = |id: u32| Some(self.slots.get(id as usize)?.flow);
        self.by_flow.find(&flow, flow_of)
    }

    /// Returns up to `len` ids starting at `first`, including those of free entries.
    pub(crate) fn slice(&self, first: usize, len: usize) -> Range<u32> {
        let bound = |at: usize| u32::try_from(at.min(self.slots.len())).unwrap_or(u32::MAX);
        bound(first)..bound(first + len)
    }

    /// Returns all IDs, including those of free entries.
    pub(crate) fn ids(&self) -> Range<u32> {
        self.slice(0, self.slots.len())
    }

    /// Lists `count` entries from position `from`, omitting those that only other ATMs forward.
    pub(crate) fn list(&self, from: usize, count: usize) -> Listing {
        let end = from.saturating_add(count).min(self.slots.len());
        let entries = (from..end).filter_map(|at| self.slots.get(at));
        let found = entries
            .filter(|it| !matches!(it.state, FlowState::Gone | FlowState::Remote) && !it.is_void());
        let found = found.map(|entry| Listed {
            key: entry.flow.key(),
            binding: entry.binding,
            is_live: entry.standing().apparent().is_live(),
        });
        (found.collect(), (end < self.slots.len()).then_some(end))
    }

    /// Returns whether a connection counted as long-lived at time `at`.
    pub(crate) fn is_old(&self, id: u32, at: Instant) -> bool {
        // A SYN with a new sequence number resets the age and makes the entry tentative. Treat such
        // an entry as old, so that forged SYNs cannot delay its record.
        self[id].trust == Trust::Tentative || self.age(id, at) > SHORT
    }

    pub(super) fn age(&self, id: u32, at: Instant) -> Duration {
        TICK * ticks(at).wrapping_sub(self.begun[id as usize])
    }

    pub(crate) fn restart_age(&mut self, id: u32, now: Instant) {
        self.begun[id as usize] = ticks(now);
    }

    #[inline]
    pub(super) fn insert(&mut self, entry: Connection, now: Instant) -> u32 {
        let flow = entry.flow;
        let id = if let Some(id) = self.free.pop() {
            self.slots[id as usize] = entry;
            self.restart_age(id, now);
            id
        } else {
            self.slots.push(entry);
            self.begun.push(ticks(now));
            u32::try_from(self.slots.len() - 1)
                .expect("`admit` and `adopt` bound the table below 2^32 entries")
        };
        debug_assert_eq!(self.find(flow), None, "a flow has one entry");
        let flow_of = |id: u32| Some(self.slots.get(id as usize)?.flow);
        self.by_flow.insert(&flow, id, flow_of);
        id
    }

    pub(super) fn free(&mut self, id: u32, flow: Flow) {
        self.by_reverse_key.remove(id, &mut self.slots[id as usize]);
        self.by_flow.remove(&flow, id);
        self.noted.remove(id, flow);
        self.free.push(id);
    }

    /// Returns a connection's state and age, taking fast-path traffic into account.
    pub(crate) fn progress(
        &self,
        flow: Flow,
        now: Instant,
        last_use: impl Fn(&FiveTuple) -> Option<Instant>,
    ) -> Option<Progress> {
        let id = self.find(flow)?;
        let entry = &self[id];
        let used = self.last_use(id, last_use).unwrap_or(entry.seen);
        let idle = now.saturating_since(entry.seen.max(used));
        Some(Progress {
            state: entry.standing().apparent().as_str(entry.protocol),
            idle,
            // The last packet may be older than this ATM's entry.
            age: self.age(id, now).max(idle),
        })
    }

    /// Holds another packet of a pending connection.
    pub(crate) fn hold(&mut self, id: u32, packet: &Packet<'_>) -> Result<(), DropReason> {
        let (entry, bytes) = (&mut self.slots[id as usize], packet.bytes());
        let owner = (id, entry.flow.service());
        entry.held = Some(self.held.put(owner, entry.held, bytes, &packet.frame)?);
        Ok(())
    }

    /// Moves a connection's oldest held packet into `packet`, and returns its frame's metadata.
    pub(crate) fn next_held(&mut self, id: u32, packet: &mut Vec<u8>) -> Option<FrameInfo> {
        let entry = &mut self.slots[id as usize];
        let (frame, next) = self.held.take((entry.held?, entry.flow.service()), packet);
        entry.held = next;
        Some(frame)
    }

    pub(crate) fn set_users(&mut self, id: u32, users: RefSet) {
        self.get_mut(id).users = users;
    }

    /// Records that a connection's client is on this host.
    #[cold]
    pub(crate) fn set_local(&mut self, id: u32) {
        if !std::mem::replace(&mut self.get_mut(id).is_local, true) {
            self.rebind(id);
        }
    }

    pub(crate) fn set_sampled(&mut self, id: u32, is_sampled: bool) {
        self.get_mut(id).is_sampled = is_sampled;
    }

    /// Returns how long a connection has been idle, or `None` if it is protected from eviction.
    pub(crate) fn evictable_idle(&self, id: u32, now: Instant) -> Option<Duration> {
        let entry = Some(&self[id]).filter(|_| !self.stale.contains(id))?;
        let grace = match entry.queue()? {
            ExpiryQueue::HalfOpen => HANDSHAKE,
            ExpiryQueue::Over | ExpiryQueue::Exchange => GRACE,
            ExpiryQueue::Idle | ExpiryQueue::Silent => Duration::ZERO,
            ExpiryQueue::Leaving => return None,
        };
        let silence = now.saturating_since(entry.seen);
        (silence >= grace).then_some(silence)
    }
}

impl ops::Index<u32> for Entries {
    type Output = Connection;

    #[inline]
    fn index(&self, id: u32) -> &Connection {
        &self.slots[id as usize]
    }
}

#[expect(clippy::cast_possible_truncation, reason = "only differences count")]
const fn ticks(now: Instant) -> u32 {
    (now.as_nanos() / TICK.as_nanos() as u64) as u32
}
