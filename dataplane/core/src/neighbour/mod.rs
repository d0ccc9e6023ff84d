//! Resolves the MAC addresses of next hops with ARP (RFC 826) and neighbour discovery (RFC 4861).
//! Backups resolve them too, so that they can forward immediately after a failover.
//!
//! Every router, and every next hop towards a server, has a permanent entry. Clients on the link
//! are resolved on demand, and their entries expire (ADR-0011).
//!
//! Invariant: only ARP and neighbour discovery supply MAC addresses. No IP packet does.

pub(crate) mod atms;
pub(crate) mod budget;
pub(crate) mod ifaces;
pub(crate) mod loss;
pub(crate) mod probe;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use crate::counters::{Counters, Event};
use crate::hashing::ConfigMap;
use crate::neighbour::budget::ArpBudget;
use crate::{DropReason, IfaceId, Interface, MacAddr, Sink, gate};

/// The time between requests for an unresolved address. Replies on a LAN take microseconds, but a
/// server may be rebooting, and one request a second is negligible.
const RETRY: Duration = Duration::from_secs(1);
/// The shorter retry interval while packets are waiting for an unresolved next hop.
const RETRY_WANTED: Duration = Duration::from_millis(100);
/// The age at which an entry is verified with a unicast request (RFC 1122 §2.3.2.1). Common network
/// stacks consider an entry stale after twice this time.
const REFRESH: Duration = Duration::from_secs(30);
/// The longest time for which such a request waits for the ARP budget. That spreads the requests
/// for about a hundred servers.
const REFRESH_PATIENCE: Duration = Duration::from_secs(15);
/// The retry interval for verifying a known MAC address after a different one has claimed the same
/// IP address. It is short (300 ms for all three tries), because traffic may be lost during
/// verification.
const RETRY_DOUBTED: Duration = Duration::from_millis(100);
/// The number of unanswered requests after which a MAC address is forgotten. RFC 1122 §2.3.2.1
/// suggests at least two.
const TRIES_MAX: u8 = 3;
/// Requests are sent in batches, 6,400 a second. That resolves 1,000 servers (the default
/// `NumServers`) within 160 ms without flooding the switch.
const BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// The maximum number of resolved clients: four times the limit of Linux (`gc_thresh3`). Beyond it,
/// a new client replaces one that has not been needed lately.
const CLIENTS_MAX: usize = 4096;
/// The number of candidates examined when a client must be replaced.
const VICTIMS: usize = 8;
/// A client's neighbour entry is no longer refreshed once it has been unused for this long.
const CLIENT_IDLE: Duration = Duration::from_secs(60);
/// The maximum number of clients that are being resolved. Packets with forged sources can fill only
/// this table, and cause at most 2,560 broadcasts a second.
const PENDING_MAX: usize = 256;
/// The limit on bytes queued for an unresolved next hop. It is enough for TCP's initial window (RFC
/// 6928), and adds up to about 4 MiB for all clients.
const QUEUE_BYTES_MAX: usize = 16 * 1024;

/// The placeholder destination of a frame whose next hop is still being resolved.
/// [`gate::Resolving`] prevents such a frame from being sent.
pub(crate) const UNRESOLVED: MacAddr = MacAddr::ZERO;

/// The neighbour table of one interface. Entry indexes are stable until the next `install`.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    all: Vec<NeighbourEntry>,
    by_address: ConfigMap<IpAddr, usize>,
    /// The resolved clients, each with the time until which it is worth refreshing.
    clients: BTreeMap<IpAddr, (NeighbourEntry, Instant)>,
    /// The clients that are being resolved.
    pending: BTreeMap<IpAddr, NeighbourEntry>,
    changes: Changes,
    /// The earliest `due` of any entry, or the end of the pause after a batch.
    next: Option<Instant>,
}

/// The changes of a neighbour table that the forwarder has yet to act on.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The queued frames whose next hop has replied, with its MAC address filled in.
    pub(crate) released: Vec<Vec<u8>>,
    /// The number of queued frames that were discarded.
    pub(crate) discarded: usize,
    /// Set if a permanent entry has lost or changed its MAC address.
    pub(crate) has_moved: bool,
    /// The clients whose entry was due. The fast path must leave their next packet to the
    /// forwarder, which finds the current MAC address and keeps the entry in use.
    pub(crate) moved_clients: Vec<IpAddr>,
}

#[derive(Debug)]
struct NeighbourEntry {
    address: IpAddr,
    mac: Option<MacAddr>,
    /// A different MAC address that has claimed this IP address. ARP is easy to spoof, so the new
    /// address is used only if the known one stops replying.
    claimed: Option<MacAddr>,
    /// The number of requests since the last reply.
    unanswered: u8,
    asked: Instant,
    /// The time at which `mac` was last seen.
    confirmed: Instant,
    due: Instant,
    /// The frames that wait for the MAC address (RFC 1122 §2.3.2.2, RFC 4861 §7.2.2).
    queue: Vec<Vec<u8>>,
    /// For a default router, the indexes of the entries that stand in while it is absent.
    spares: Vec<usize>,
}

impl NeighbourEntry {
    const fn new(address: IpAddr, now: Instant) -> Self {
        Self {
            address,
            mac: None,
            claimed: None,
            unanswered: 0,
            asked: Instant::BOOT,
            confirmed: Instant::BOOT,
            due: now,
            queue: Vec::new(),
            spares: Vec::new(),
        }
    }

    const fn is_absent(&self) -> bool {
        self.unanswered >= TRIES_MAX
    }

    fn learn(&mut self, mac: MacAddr, now: Instant, changes: &mut Changes) {
        if self.mac.is_some_and(|known| known != mac) {
            if self.claimed.replace(mac).is_none() {
                self.unanswered = 0;
                self.due = now.max(self.asked + RETRY_DOUBTED);
            }
            return;
        }
        changes.has_moved |= self.mac.is_none() && !self.spares.is_empty();
        self.mac = Some(mac);
        self.claimed = None;
        self.unanswered = 0;
        self.confirmed = now;
        self.due = now + REFRESH;
        for mut frame in std::mem::take(&mut self.queue) {
            if let Some(destination) = frame.first_chunk_mut() {
                *destination = mac.0;
            }
            changes.released.push(frame);
        }
    }

    /// Discards a MAC address that has stopped replying. If another MAC address has claimed the IP
    /// address, switches to that one. Returns whether the entry changed.
    fn give_up(&mut self, now: Instant, counters: &mut Counters) -> bool {
        if !self.is_absent() || self.mac.is_none() {
            return false;
        }
        self.mac = self.claimed.take();
        if self.mac.is_some() {
            self.unanswered = 0;
            self.due = now + REFRESH;
        } else {
            counters.count_event(Event::NeighbourLost);
        }
        true
    }

    fn discard_queue(&mut self, changes: &mut Changes) {
        changes.discarded += std::mem::take(&mut self.queue).len();
    }
}

impl Neighbours {
    /// Sets the permanent entries for a new forwarding table. Existing entries are kept, and new
    /// ones are scheduled for immediate resolution.
    pub(crate) fn install(&mut self, next_hops: impl Iterator<Item = IpAddr>, now: Instant) {
        let old = self.all.drain(..).map(|entry| (entry.address, entry));
        let mut old: BTreeMap<_, _> = old.collect();
        self.by_address.clear();
        for address in next_hops {
            self.by_address.entry(address).or_insert_with(|| {
                let known = old
                    .remove(&address)
                    .or_else(|| self.pending.remove(&address))
                    .or_else(|| self.clients.remove(&address).map(|(entry, _)| entry));
                self.all
                    .push(known.unwrap_or(NeighbourEntry::new(address, now)));
                self.all.len() - 1
            });
        }
        for entry in old.values_mut() {
            entry.discard_queue(&mut self.changes);
        }
        self.next = self.earliest();
    }

    /// Takes pairs of a default router and a spare for it, the best spare first (RFC 1122 §3.3.1.5,
    /// RFC 4861 §6.3.6). Call this after each [`install`](Self::install).
    pub(crate) fn set_spares(&mut self, pairs: impl Iterator<Item = (IpAddr, IpAddr)>) {
        self.all.iter_mut().for_each(|entry| entry.spares.clear());
        for (router, spare) in pairs {
            if let Some((router, spare)) = self.position(router).zip(self.position(spare)) {
                self.all[router].spares.push(spare);
            }
        }
    }

    /// Returns the MAC address of a next hop towards a client, or starts resolving it and returns
    /// [`UNRESOLVED`]. Fails if the next hop does not reply, or if too many are being resolved.
    pub(crate) fn resolve(&mut self, address: IpAddr, now: Instant) -> Result<MacAddr, DropReason> {
        if let Some(position) = self.position(address) {
            if let Some(mac) = self.mac(position) {
                return Ok(mac);
            }
            self.solicit_soon(position);
            if self.is_absent(address) {
                return Err(DropReason::NoNeighbour);
            }
        } else if let Some((entry, needed)) = self.clients.get_mut(&address) {
            *needed = now + CLIENT_IDLE;
            return entry.mac.ok_or(DropReason::NoNeighbour);
        } else if !self.pending.contains_key(&address) {
            if self.is_flooded() {
                return Err(DropReason::NoNeighbour);
            }
            self.pending
                .insert(address, NeighbourEntry::new(address, now));
            self.wake_at(now);
        }
        Ok(UNRESOLVED)
    }

    /// Returns the MAC address of any neighbour, if it is resolved.
    pub(crate) fn known_mac(&self, address: IpAddr) -> Option<MacAddr> {
        match self.position(address) {
            Some(position) => self.mac(position),
            None => self.clients.get(&address)?.0.mac,
        }
    }

    /// Returns whether there is no capacity to resolve another client.
    #[inline]
    pub(crate) fn is_flooded(&self) -> bool {
        self.pending.len() >= PENDING_MAX
    }

    /// Returns whether `address` has an entry of any kind.
    pub(crate) fn has(&self, address: IpAddr) -> bool {
        self.position(address).is_some()
            || self.clients.contains_key(&address)
            || self.pending.contains_key(&address)
    }

    /// Queues a frame until the next hop at `address` is resolved. Returns `false` if it does not
    /// fit.
    pub(crate) fn enqueue(&mut self, address: IpAddr, frame: Vec<u8>) -> bool {
        let entry = match self.by_address.get(&address) {
            Some(&at) => self.all.get_mut(at).filter(|entry| entry.mac.is_none()),
            None => self.pending.get_mut(&address),
        };
        match entry {
            Some(entry) if entry.queue.iter().map(Vec::len).sum::<usize>() < QUEUE_BYTES_MAX => {
                entry.queue.push(frame);
                true
            }
            Some(_) | None => false,
        }
    }

    pub(crate) fn discard_queues(&mut self) {
        for entry in self.all.iter_mut().chain(self.pending.values_mut()) {
            entry.discard_queue(&mut self.changes);
        }
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    fn wake_at(&mut self, due: Instant) {
        self.next = Some(self.next.map_or(due, |next| next.min(due)));
    }

    fn earliest(&self) -> Option<Instant> {
        let clients = self.clients.values().map(|(entry, _)| entry);
        let all = self.all.iter().chain(self.pending.values()).chain(clients);
        all.map(|entry| entry.due).min()
    }

    /// Returns the index of the permanent entry for `address`.
    pub(crate) fn position(&self, address: IpAddr) -> Option<usize> {
        self.by_address.get(&address).copied()
    }

    /// Returns the MAC address of the entry at index `position`, if it is resolved. For an absent
    /// default router, returns that of a spare.
    pub(crate) fn mac(&self, position: usize) -> Option<MacAddr> {
        let entry = self.all.get(position)?;
        entry.mac.or_else(|| {
            let mut spares = entry.spares.iter().filter(|_| entry.is_absent());
            spares.find_map(|at| self.all[*at].mac)
        })
    }

    /// Returns whether the next hop at `address` has left [`TRIES_MAX`] requests unanswered. Only
    /// permanent entries count.
    pub(crate) fn is_absent(&self, address: IpAddr) -> bool {
        let neighbour = self.position(address).and_then(|at| self.all.get(at));
        neighbour.is_some_and(NeighbourEntry::is_absent)
    }

    /// Schedules an early request for the entry at index `position`, because a packet needs it.
    pub(crate) fn solicit_soon(&mut self, position: usize) {
        if let Some(neighbour) = self.all.get_mut(position) {
            neighbour.due = neighbour.due.min(neighbour.asked + RETRY_WANTED);
            self.next = self.next.map(|next| next.min(neighbour.due));
        }
    }

    /// Updates an existing entry from any ARP or neighbour discovery packet.
    pub(crate) fn learn(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        if self.pending.contains_key(&address) {
            return self.add_client(address, mac, now);
        }
        let entry = match self.by_address.get(&address) {
            Some(&at) => self.all.get_mut(at),
            None => self.clients.get_mut(&address).map(|(entry, _)| entry),
        };
        if let Some(entry) = entry.filter(|_| mac != UNRESOLVED) {
            entry.learn(mac, now, &mut self.changes);
            let due = entry.due;
            self.wake_at(due);
        }
    }

    /// Adds a resolved client, unless `address` has a permanent or a resolved entry.
    pub(crate) fn add_client(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        if mac == UNRESOLVED
            || self.position(address).is_some()
            || self.clients.contains_key(&address)
        {
            return;
        }
        if self.clients.len() >= CLIENTS_MAX {
            let following = self.clients.range(address..).chain(&self.clients);
            let victim = following.take(VICTIMS).min_by_key(|(_, (_, until))| *until);
            if let Some((&victim, _)) = victim {
                self.clients.remove(&victim);
                self.changes.moved_clients.push(victim);
            }
        }
        let (mut entry, needed) = match self.pending.remove(&address) {
            Some(entry) => (entry, now + CLIENT_IDLE),
            None => (NeighbourEntry::new(address, now), now),
        };
        entry.learn(mac, now, &mut self.changes);
        self.wake_at(entry.due);
        self.clients.insert(address, (entry, needed));
    }

    /// Refreshes an entry if `mac` is its known address, and otherwise does nothing.
    pub(crate) fn confirm(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        let known = match self.position(address) {
            Some(position) => self.all[position].mac,
            None => self.clients.get(&address).and_then(|(entry, _)| entry.mac),
        };
        if known == Some(mac) {
            self.learn(address, mac, now);
        }
    }

    /// Returns when the next request is due. The result may be too early, which is harmless.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next
    }

    /// Removes expired entries, and sends up to [`BATCH`] requests that are due.
    pub(crate) fn solicit<S: Sink>(
        &mut self,
        (iface, interface, budget): (IfaceId, &Interface, &ArpBudget),
        now: Instant,
        out: &mut S,
        counters: &mut Counters,
    ) {
        if self.next.is_none_or(|next| next > now) {
            return;
        }
        self.expire(now, counters);
        let permanent = self.all.iter_mut().map(|entry| (entry, false));
        let pending = self.pending.values_mut().map(|entry| (entry, true));
        let clients = self.clients.values_mut().map(|(entry, _)| (entry, false));
        let entries = permanent.chain(pending).chain(clients);
        for (entry, is_pending) in entries.filter(|(entry, _)| entry.due <= now).take(BATCH) {
            let is_refresh = entry.mac.is_some() && entry.claimed.is_none();
            let deadline = entry.confirmed + REFRESH + REFRESH_PATIENCE;
            if is_refresh
                && entry.unanswered == 0
                && let Some(later) = budget.delay(1, deadline, now)
            {
                entry.due = later;
                continue;
            }
            budget.spend(now);
            gate::solicit(iface, interface, entry.address, entry.mac, out, counters);
            entry.unanswered = entry.unanswered.saturating_add(1);
            entry.asked = now;
            entry.due = now
                + match entry.claimed {
                    Some(_) => RETRY_DOUBTED,
                    None if is_pending || !entry.queue.is_empty() => RETRY_WANTED,
                    None => RETRY,
                };
        }
        let due = self.earliest();
        self.next = due.map(|due| due.max(now + BATCH_PAUSE));
    }

    /// Expires the entries that have not replied in time, and removes unused clients.
    fn expire(&mut self, now: Instant, counters: &mut Counters) {
        let changes = &mut self.changes;
        let has_failed = |entry: &NeighbourEntry| entry.due <= now && entry.is_absent();
        for entry in self.all.iter_mut().filter(|entry| has_failed(entry)) {
            entry.discard_queue(changes);
            changes.has_moved |= entry.give_up(now, counters);
        }
        self.pending.retain(|_, entry| {
            if has_failed(entry) {
                entry.discard_queue(changes);
            }
            !has_failed(entry)
        });
        self.clients.retain(|&address, (entry, needed)| {
            if entry.due > now {
                return true;
            }
            entry.give_up(now, counters);
            changes.moved_clients.push(address);
            entry.mac.is_some() && *needed > now
        });
    }
}
