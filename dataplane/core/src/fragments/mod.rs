//! Routes later IP fragments the same way as the first fragment, which is the only one with ports.
//!
//! The ATM does not reassemble. It remembers the decision for each first fragment, and briefly
//! holds fragments that overtake it. Overlapping data is left to the server's reassembly (RFC 8200
//! §4.5, RFC 5722). [`part::FragmentInfo::place`] ensures that no fragment can overwrite the header
//! fields on which the decision was based.
//!
//! **Floods.** If a full table refused new datagrams, 1,100 bogus fragments a second would block it
//! for everyone (16,384 in 15 s). So the oldest datagram is evicted instead, and an attacker must
//! fill the table in the milliseconds between a datagram's first and last fragment. Even then only
//! that datagram is lost, not its connection. Datagrams without a first fragment are the cheapest
//! to forge, and evict only each other.
//!
//! Invariants: only undecided and waiting datagrams hold packets, and every count stays within
//! [`Bounds`]. The table knows nothing of connections.

pub(crate) mod part;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use model::Instant;

/// The time for which a decision is remembered after the first fragment.
///
/// Reassembly timeouts are 15 s (RFC 791 §3.2), 60 to 120 s (RFC 1122 §3.3.2) or 60 s (RFC 8200
/// §4.5). 15 s is enough for 64 KiB at 35 kbit/s. A longer time would confuse datagrams with the
/// same identification field, which wraps every second at 1 Gbit/s (RFC 4963 §2).
const DECISION_LIFE: Duration = Duration::from_secs(15);
/// How long later fragments wait for the first fragment. Reordering takes only milliseconds, so
/// after this time the first fragment is presumed lost.
const HOLD_LIFE: Duration = Duration::from_secs(1);
/// The number of datagrams that one call of `expire` examines, in well under 1 ms.
const EXPIRE_BATCH: usize = 512;

/// Identifies the datagram that a fragment belongs to.
///
/// These keys are stored in a B-tree, so that a sender cannot provoke hash collisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatagramKey {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub identification: u32,
    /// The IP protocol number for IPv4, or 0 for IPv6.
    pub protocol: u8,
}

impl DatagramKey {
    /// Builds the key of an IPv4 datagram, which RFC 791 §3.2 calls the BUFID.
    pub(crate) fn ipv4(
        source: Ipv4Addr,
        destination: Ipv4Addr,
        identification: u16,
        protocol: u8,
    ) -> Self {
        Self {
            source: source.into(),
            destination: destination.into(),
            identification: identification.into(),
            protocol,
        }
    }

    /// Builds the key of an IPv6 datagram. It omits the protocol, which may differ between
    /// fragments (RFC 8200 §4.5).
    pub(crate) fn ipv6(source: Ipv6Addr, destination: Ipv6Addr, identification: u32) -> Self {
        Self {
            source: source.into(),
            destination: destination.into(),
            identification,
            protocol: 0,
        }
    }
}

/// The limits of the fragment table. Each count must be at least 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// The maximum number of datagrams with a forwarding decision.
    pub(crate) decided_max: usize,
    /// The limit on datagrams whose first fragment has not arrived.
    pub(crate) undecided_max: usize,
    /// The limit on held fragments per datagram.
    pub(crate) held_max: usize,
    /// The maximum number of held bytes. The limit applies separately to datagrams waiting for
    /// their first fragment and to datagrams waiting for a sync record.
    pub(crate) held_bytes_max: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            // These entries take 2 MiB. At 100,000 fragmented datagrams a second, each is evicted
            // after 160 ms.
            decided_max: 16_384,
            // Under a flood of 100,000 bogus fragments a second, an early fragment is held for 10
            // ms.
            undecided_max: 1024,
            // A 64 KiB datagram has 54 fragments at the minimum IPv6 MTU of 1280.
            held_max: 64,
            // This allows 4 KiB per datagram on average, or 32 ms of traffic at 1 Gbit/s.
            held_bytes_max: 4 << 20,
        }
    }
}

/// The outcome for a fragment other than the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaterFragment<D> {
    /// Forward the fragment in the same way as the datagram's first fragment.
    Follow(D),
    /// A copy is held until the first fragment arrives or is released.
    Held,
    /// There is no capacity to hold the fragment.
    Full(Full),
}

/// The limit that kept a fragment from being held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Full {
    /// Too many fragments of this datagram are held.
    Datagram,
    /// Too many bytes are held, and none can be evicted for this fragment.
    Bytes,
}

/// The numbers of held fragments that were dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    /// Fragments that waited too long.
    pub(crate) expired: u64,
    /// Fragments that were evicted for newer ones.
    pub(crate) displaced: u64,
}

/// The fragment table. `D` is the forwarding decision made for a first fragment. A decision must
/// stay valid over time, so it should hold a connection's key rather than its ID.
#[derive(Debug)]
pub(crate) struct Fragments<D> {
    bounds: Bounds,
    datagrams: BTreeMap<DatagramKey, Datagram<D>>,
    /// The keys of undecided datagrams, oldest first. `decided` lists all other datagrams in the
    /// same way.
    undecided: BTreeMap<u64, DatagramKey>,
    decided: BTreeMap<u64, DatagramKey>,
    /// The keys of the datagrams in the state `Waiting`.
    waiting: BTreeSet<DatagramKey>,
    undecided_bytes: usize,
    waiting_bytes: usize,
    /// The sequence number of the next datagram, which orders datagrams by age.
    next: u64,
    dropped: Dropped,
}

#[derive(Debug)]
struct Datagram<D> {
    age: u64,
    since: Instant,
    state: DatagramState<D>,
    /// The held fragments in arrival order.
    held: Vec<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug)]
enum DatagramState<D> {
    /// The first fragment has not arrived yet.
    Undecided,
    Decided(D),
    /// The first fragment is itself held, waiting for its connection's sync record.
    Waiting(D),
}

impl<D> Datagram<D> {
    fn end(&self) -> Instant {
        self.since
            + match self.state {
                DatagramState::Undecided => HOLD_LIFE,
                DatagramState::Decided(_) | DatagramState::Waiting(_) => DECISION_LIFE,
            }
    }

    fn bytes(&self) -> usize {
        self.held.iter().map(|packet| packet.len()).sum()
    }
}

impl<D: Copy> Fragments<D> {
    pub(crate) const fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            datagrams: BTreeMap::new(),
            undecided: BTreeMap::new(),
            decided: BTreeMap::new(),
            waiting: BTreeSet::new(),
            undecided_bytes: 0,
            waiting_bytes: 0,
            next: 0,
            dropped: Dropped {
                expired: 0,
                displaced: 0,
            },
        }
    }

    /// Records the decision for a first fragment, and returns any fragments that arrived before it.
    /// The caller must send those after the first fragment.
    ///
    /// If `waits` is set, the first fragment is held, so all others are held until
    /// [`release`](Self::release). A repeated first fragment may start a new datagram with the same
    /// identification, so the newest decision wins.
    pub(crate) fn first(
        &mut self,
        key: DatagramKey,
        decision: D,
        waits: bool,
        now: Instant,
    ) -> Vec<Box<[u8]>> {
        self.forget_old(key, now);
        let before = self.take(key);
        if self.decided.len() >= self.bounds.decided_max {
            let oldest = self.decided.first_key_value().map(|(_, key)| *key);
            self.displace(oldest);
        }
        let mut held = before.map(|datagram| datagram.held).unwrap_or_default();
        let (state, mut kept) = if waits {
            (DatagramState::Waiting(decision), std::mem::take(&mut held))
        } else {
            (DatagramState::Decided(decision), Vec::new())
        };
        let bytes: usize = kept.iter().map(|packet| packet.len()).sum();
        if self.waiting_bytes + bytes > self.bounds.held_bytes_max {
            self.dropped.displaced += kept.len() as u64;
            kept.clear();
        }
        self.insert(key, state, kept, now);
        held
    }

    /// Looks up a fragment other than the first, and holds a copy if it cannot be forwarded yet.
    pub(crate) fn later(
        &mut self,
        key: DatagramKey,
        packet: &[u8],
        now: Instant,
    ) -> LaterFragment<D> {
        self.forget_old(key, now);
        let known = self.datagrams.get(&key);
        let held = known.map_or(0, |datagram| datagram.held.len());
        let state = known.map_or(DatagramState::Undecided, |datagram| datagram.state);
        if let DatagramState::Decided(decision) = state {
            return LaterFragment::Follow(decision);
        }
        if held >= self.bounds.held_max {
            return LaterFragment::Full(Full::Datagram);
        }
        let room = match state {
            DatagramState::Undecided => self.make_room(key, packet.len()),
            DatagramState::Decided(_) | DatagramState::Waiting(_) => {
                self.waiting_bytes + packet.len() <= self.bounds.held_bytes_max
            }
        };
        if !room {
            return LaterFragment::Full(Full::Bytes);
        }
        match self.datagrams.get_mut(&key) {
            Some(datagram) => {
                datagram.held.push(packet.into());
                *self.bytes_of(state) += packet.len();
            }
            None => self.insert(key, DatagramState::Undecided, vec![packet.into()], now),
        }
        LaterFragment::Held
    }

    /// Returns the forwarding decision for a datagram, if there is one. Never holds a fragment.
    pub(crate) fn decision(&mut self, key: DatagramKey, now: Instant) -> Option<D> {
        self.forget_old(key, now);
        match self.datagrams.get(&key)?.state {
            DatagramState::Decided(decision) => Some(decision),
            DatagramState::Undecided | DatagramState::Waiting(_) => None,
        }
    }

    /// Like [`decision`](Self::decision), but does not remove an expired datagram.
    pub(crate) fn peek(&self, key: DatagramKey, now: Instant) -> Option<D> {
        match self.datagrams.get(&key).filter(|it| now < it.end())?.state {
            DatagramState::Decided(decision) => Some(decision),
            DatagramState::Undecided | DatagramState::Waiting(_) => None,
        }
    }

    /// Returns the number of fragments that wait for the first fragment of a datagram.
    pub(crate) fn unmatched(&self, key: DatagramKey) -> usize {
        let datagram = self.datagrams.get(&key);
        let undecided = datagram.filter(|it| matches!(it.state, DatagramState::Undecided));
        undecided.map_or(0, |datagram| datagram.held.len())
    }

    /// Removes and returns the fragments that wait for the first fragment of a datagram.
    pub(crate) fn take_unmatched(&mut self, key: DatagramKey) -> Vec<Box<[u8]>> {
        if self.unmatched(key) == 0 {
            return Vec::new();
        }
        self.take(key).map(|it| it.held).unwrap_or_default()
    }

    /// Releases the waiting datagrams whose decision satisfies `is_released`, and returns their
    /// held fragments in arrival order per datagram. Any further fragments are forwarded at once.
    ///
    /// This visits every waiting datagram. Their number is bounded by the number of pending
    /// connections.
    pub(crate) fn release(&mut self, is_released: impl Fn(&D) -> bool) -> Vec<Box<[u8]>> {
        let mut released = Vec::new();
        let datagrams = &mut self.datagrams;
        let bytes = &mut self.waiting_bytes;
        self.waiting.retain(|key| {
            let Some(datagram) = datagrams.get_mut(key) else {
                return false;
            };
            match datagram.state {
                DatagramState::Waiting(decision) if is_released(&decision) => {
                    *bytes -= datagram.bytes();
                    datagram.state = DatagramState::Decided(decision);
                    released.append(&mut datagram.held);
                    false
                }
                DatagramState::Waiting(_) => true,
                DatagramState::Undecided | DatagramState::Decided(_) => false,
            }
        });
        released
    }

    /// Empties the table when a lease ends, and returns how many fragments were held.
    pub(crate) fn clear(&mut self) -> u64 {
        let held = self.held() as u64;
        let dropped = self.dropped;
        *self = Self {
            dropped,
            ..Self::new(self.bounds)
        };
        held
    }

    /// Returns when the next datagram expires, which may be in the past.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        [&self.undecided, &self.decided]
            .into_iter()
            .filter_map(|order| self.oldest(order))
            .map(|(_, end)| end)
            .min()
    }

    /// Removes a bounded number of expired datagrams. `poll_timeout` shows whether more are due.
    pub(crate) fn expire(&mut self, now: Instant) {
        for _ in 0..EXPIRE_BATCH {
            let due = [&self.undecided, &self.decided]
                .into_iter()
                .filter_map(|order| self.oldest(order))
                .find(|&(_, end)| end <= now);
            let Some((key, _)) = due else { return };
            self.forget_old(key, now);
        }
    }

    /// Returns the counts of dropped fragments and resets them to zero.
    pub(crate) const fn take_dropped(&mut self) -> Dropped {
        let dropped = self.dropped;
        self.dropped = Dropped {
            expired: 0,
            displaced: 0,
        };
        dropped
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.datagrams.len()
    }

    /// Counts the held fragments by walking the whole table.
    pub(crate) fn held(&self) -> usize {
        self.datagrams
            .values()
            .map(|datagram| datagram.held.len())
            .sum()
    }

    fn oldest(&self, order: &BTreeMap<u64, DatagramKey>) -> Option<(DatagramKey, Instant)> {
        let (_, key) = order.first_key_value()?;
        Some((*key, self.datagrams.get(key)?.end()))
    }

    /// Evicts older undecided datagrams until a fragment of `bytes` bytes fits. Fails if the
    /// fragment's own datagram, `key`, is the oldest, because evicting that would make the fragment
    /// useless.
    fn make_room(&mut self, key: DatagramKey, bytes: usize) -> bool {
        if bytes > self.bounds.held_bytes_max {
            return false;
        }
        let is_new = !self.datagrams.contains_key(&key);
        while self.undecided_bytes + bytes > self.bounds.held_bytes_max
            || (is_new && self.undecided.len() >= self.bounds.undecided_max)
        {
            let oldest = self.undecided.first_key_value().map(|(_, key)| *key);
            if oldest.is_none_or(|oldest| oldest == key) {
                return false;
            }
            self.displace(oldest);
        }
        true
    }

    fn displace(&mut self, key: Option<DatagramKey>) {
        if let Some(datagram) = key.and_then(|key| self.take(key)) {
            self.dropped.displaced += datagram.held.len() as u64;
        }
    }

    /// Removes a datagram if it has expired, so that no result depends on when `expire` runs.
    fn forget_old(&mut self, key: DatagramKey, now: Instant) {
        if self
            .datagrams
            .get(&key)
            .is_some_and(|datagram| datagram.end() <= now)
            && let Some(datagram) = self.take(key)
        {
            self.dropped.expired += datagram.held.len() as u64;
        }
    }

    fn insert(
        &mut self,
        key: DatagramKey,
        state: DatagramState<D>,
        held: Vec<Box<[u8]>>,
        now: Instant,
    ) {
        let age = self.next;
        self.next += 1;
        let datagram = Datagram {
            age,
            since: now,
            state,
            held,
        };
        *self.bytes_of(state) += datagram.bytes();
        match state {
            DatagramState::Undecided => self.undecided.insert(age, key),
            DatagramState::Decided(_) => self.decided.insert(age, key),
            DatagramState::Waiting(_) => {
                self.waiting.insert(key);
                self.decided.insert(age, key)
            }
        };
        self.datagrams.insert(key, datagram);
    }

    fn take(&mut self, key: DatagramKey) -> Option<Datagram<D>> {
        let datagram = self.datagrams.remove(&key)?;
        self.undecided.remove(&datagram.age);
        self.decided.remove(&datagram.age);
        self.waiting.remove(&key);
        *self.bytes_of(datagram.state) -= datagram.bytes();
        Some(datagram)
    }

    /// Returns the byte count for datagrams in this state. A decided datagram holds nothing.
    const fn bytes_of(&mut self, state: DatagramState<D>) -> &mut usize {
        match state {
            DatagramState::Undecided => &mut self.undecided_bytes,
            DatagramState::Decided(_) | DatagramState::Waiting(_) => &mut self.waiting_bytes,
        }
    }
}
