//! Resolves the MAC addresses of next hops with ARP (RFC 826) and neighbour discovery (RFC 4861).
//! Backups resolve them too, so that they can forward immediately after a failover.
//!
//! Every next hop towards a server has an entry. Next hops towards clients, which NAT replies need,
//! are resolved on demand, up to [`ON_DEMAND_MAX`].

pub(crate) mod atms;
pub(crate) mod ifaces;
pub(crate) mod probe;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use model::Instant;

use crate::counters::{Counters, Event};
use crate::hashing::ConfigMap;
use crate::{IfaceId, Interface, MacAddr, Sink, gate};

/// The time between requests for an unresolved address. Replies on a LAN take microseconds, but a
/// server may be rebooting, and one request a second is negligible.
const RETRY: Duration = Duration::from_secs(1);
/// The shorter retry interval while packets are waiting for an unresolved next hop.
const RETRY_WANTED: Duration = Duration::from_millis(100);
/// The age at which an entry is verified with a unicast request (RFC 1122 §2.3.2.1). Common network
/// stacks consider an entry stale after twice this time.
const REFRESH: Duration = Duration::from_secs(30);
/// The retry interval for verifying a known MAC address after a different one has claimed the same
/// IP address. Traffic may be lost meanwhile, so the three tries take only 300 ms.
const RETRY_DOUBTED: Duration = Duration::from_millis(100);
/// The number of unanswered requests after which a MAC address is forgotten. RFC 1122 §2.3.2.1
/// suggests at least two.
const TRIES_MAX: u8 = 3;
/// Requests are sent in batches, 6,400 a second. That resolves 1,000 servers (the default
/// `NumServers`) within 160 ms without flooding the switch.
const BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// The maximum number of on-demand entries for routers, and separately for on-link clients. If
/// there is no room, a client is resolved when a later packet needs it.
const ON_DEMAND_MAX: usize = 1024;
/// An on-demand entry is removed after being unused for this long.
const ON_DEMAND_IDLE: Duration = Duration::from_secs(60);

/// The neighbour table of one interface. Entry indexes are stable until the next `install`.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    all: Vec<NeighbourEntry>,
    by_address: ConfigMap<IpAddr, usize>,
    /// The on-demand entries of routers, then those of on-link clients. Packets with forged sources
    /// can fill only the second table, and the first is served before it.
    on_demand: [BTreeMap<IpAddr, (NeighbourEntry, Instant)>; 2],
    /// The earliest `due` of any entry, or the end of the pause after a batch.
    next: Option<Instant>,
}

#[derive(Clone, Debug)]
struct NeighbourEntry {
    address: IpAddr,
    mac: Option<MacAddr>,
    /// A different MAC address that has claimed this IP address. ARP is easy to spoof, so the new
    /// address is used only if the known one stops replying.
    claimed: Option<MacAddr>,
    /// The number of requests since the last reply.
    unanswered: u8,
    asked: Instant,
    due: Instant,
}

impl Neighbours {
    /// Sets the next hops for a new forwarding table. Existing entries are kept, and new ones are
    /// scheduled for immediate resolution.
    pub(crate) fn install(&mut self, next_hops: impl Iterator<Item = IpAddr>, now: Instant) {
        let mut old = std::mem::take(self);
        self.on_demand = std::mem::take(&mut old.on_demand);
        for address in next_hops {
            self.by_address.entry(address).or_insert_with(|| {
                let known = old
                    .by_address
                    .get(&address)
                    .and_then(|&at| old.all.get(at))
                    .cloned();
                self.all.push(known.unwrap_or(NeighbourEntry {
                    address,
                    mac: None,
                    claimed: None,
                    unanswered: 0,
                    asked: Instant::BOOT,
                    due: now,
                }));
                self.all.len() - 1
            });
        }
        self.next = self.earliest();
    }

    /// Returns the MAC address of a next hop towards a client, or starts resolving it and returns
    /// `None`.
    pub(crate) fn resolve(
        &mut self,
        address: IpAddr,
        is_router: bool,
        now: Instant,
    ) -> Option<MacAddr> {
        if let Some(position) = self.position(address) {
            let mac = self.mac(position);
            if mac.is_none() {
                self.solicit_soon(position);
            }
            return mac;
        }
        if let Some((neighbour, needed)) = self.on_demand_mut(address) {
            *needed = now;
            if neighbour.mac.is_none() {
                neighbour.due = neighbour.due.min(neighbour.asked + RETRY_WANTED);
                let due = neighbour.due;
                self.next = Some(self.next.map_or(due, |next| next.min(due)));
                return None;
            }
            return neighbour.mac;
        }
        let on_demand = &mut self.on_demand[usize::from(!is_router)];
        if on_demand.len() < ON_DEMAND_MAX {
            let neighbour = NeighbourEntry {
                address,
                mac: None,
                claimed: None,
                unanswered: 0,
                asked: Instant::BOOT,
                due: now,
            };
            on_demand.insert(address, (neighbour, now));
            self.next = Some(self.next.map_or(now, |next| next.min(now)));
        }
        None
    }

    fn on_demand_mut(&mut self, address: IpAddr) -> Option<&mut (NeighbourEntry, Instant)> {
        let mut tables = self.on_demand.iter_mut();
        tables.find_map(|table| table.get_mut(&address))
    }

    fn earliest(&self) -> Option<Instant> {
        let on_demand = self.on_demand.iter().flat_map(BTreeMap::values);
        let on_demand = on_demand.map(|(neighbour, _)| neighbour.due);
        let all = self.all.iter().map(|neighbour| neighbour.due);
        all.chain(on_demand).min()
    }

    /// Returns the index of the entry for `address`, ignoring on-demand entries.
    pub(crate) fn position(&self, address: IpAddr) -> Option<usize> {
        self.by_address.get(&address).copied()
    }

    /// Returns the MAC address of the entry at index `position`, if it is resolved.
    pub(crate) fn mac(&self, position: usize) -> Option<MacAddr> {
        self.all.get(position)?.mac
    }

    /// Returns whether the next hop at `address` has left [`TRIES_MAX`] requests unanswered.
    /// On-demand entries are ignored.
    pub(crate) fn is_absent(&self, address: IpAddr) -> bool {
        let neighbour = self.position(address).and_then(|at| self.all.get(at));
        neighbour.is_some_and(|neighbour| neighbour.unanswered >= TRIES_MAX)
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
        let neighbour = match self.by_address.get(&address) {
            Some(&at) => self.all.get_mut(at),
            None => self.on_demand_mut(address).map(|(neighbour, _)| neighbour),
        };
        let Some(neighbour) = neighbour else { return };
        if neighbour.mac.is_some_and(|known| known != mac) {
            if neighbour.claimed.replace(mac).is_none() {
                neighbour.unanswered = 0;
                neighbour.due = now.max(neighbour.asked + RETRY_DOUBTED);
                let due = neighbour.due;
                self.next = Some(self.next.map_or(due, |next| next.min(due)));
            }
            return;
        }
        neighbour.mac = Some(mac);
        neighbour.claimed = None;
        neighbour.unanswered = 0;
        neighbour.due = now + REFRESH;
    }

    /// Refreshes an entry if `mac` is its known address, and otherwise does nothing.
    pub(crate) fn confirm(&mut self, address: IpAddr, mac: MacAddr, now: Instant) {
        let known = match self.position(address) {
            Some(position) => self.mac(position),
            None => self.on_demand_mut(address).and_then(|(it, _)| it.mac),
        };
        if known == Some(mac) {
            self.learn(address, mac, now);
        }
    }

    /// Returns when the next request is due. The result may be too early, which is harmless.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next
    }

    /// Sends up to [`BATCH`] requests that are due. Returns whether any entry, other than an
    /// on-demand one, lost or changed its MAC address.
    pub(crate) fn solicit<S: Sink>(
        &mut self,
        iface: IfaceId,
        interface: &Interface,
        now: Instant,
        out: &mut S,
        counters: &mut Counters,
    ) -> bool {
        if self.next.is_none_or(|next| next > now) {
            return false;
        }
        let mut gave_up = false;
        for table in &mut self.on_demand {
            table.retain(|_, (_, needed)| *needed + ON_DEMAND_IDLE > now);
        }
        let on_demand = self.on_demand.iter_mut().flat_map(BTreeMap::values_mut);
        let on_demand = on_demand.map(|(neighbour, _)| neighbour);
        for neighbour in self
            .all
            .iter_mut()
            .chain(on_demand)
            .filter(|neighbour| neighbour.due <= now)
            .take(BATCH)
        {
            if neighbour.unanswered >= TRIES_MAX && neighbour.mac.is_some() {
                gave_up |= self.by_address.contains_key(&neighbour.address);
                neighbour.mac = neighbour.claimed.take();
                if neighbour.mac.is_some() {
                    neighbour.unanswered = 0;
                    neighbour.due = now + REFRESH;
                    continue;
                }
                counters.count_event(Event::NeighbourLost);
            }
            if gate::solicit(iface, interface, neighbour.address, neighbour.mac, out) {
                counters.count_event(match neighbour.address {
                    IpAddr::V4(_) => Event::ArpRequest,
                    IpAddr::V6(_) => Event::NeighbourSolicitation,
                });
            }
            neighbour.unanswered = neighbour.unanswered.saturating_add(1);
            neighbour.asked = now;
            neighbour.due = now
                + match neighbour.claimed {
                    Some(_) => RETRY_DOUBTED,
                    None => RETRY,
                };
        }
        let due = self.earliest();
        self.next = due.map(|due| due.max(now + BATCH_PAUSE));
        gave_up
    }
}
