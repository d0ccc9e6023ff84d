//! Detects other clusters that serve one of our VIPs, and decides which cluster yields it
//! (ADR-0019).
//!
//! Invariant: a VIP is yielded only while the sender of lower-ranked beacons also claims that VIP.
//! Forged beacons alone therefore have no effect, and an attacker who forges claims could take an
//! address from any host anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use dataplane_wire::beacon::{self, Rank};
use model::Instant;

use crate::gate::TxPermit;
use crate::neighbour::budget::PATIENCE;
use crate::neighbour::ifaces::Ifaces;
use crate::table::services::ServiceTable;
use crate::{MacAddr, Sink};

/// The interval between beacons. Two clusters agree on a VIP's owner within two intervals.
const BEACON_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a beacon or a claim stays valid. It is longer than a failover of the other
/// cluster with the default heartbeats.
const HOLD: Duration = Duration::from_secs(10);
/// The minimum time between two announcements of a VIP in reply to beacons.
const DEFEND_INTERVAL: Duration = Duration::from_secs(1);

/// The active ATM of another cluster that has one of our VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForeignCluster {
    pub vip: IpAddr,
    /// The ATM's own address on the VIP's network, as stated in its beacon.
    pub address: IpAddr,
    pub mac: MacAddr,
    /// Whether this ATM yields the VIP to the other cluster.
    pub is_yielded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) rank: Rank,
    pub(crate) address: IpAddr,
    pub(crate) mac: MacAddr,
}

#[derive(Debug)]
struct Entry {
    sender: Sender,
    heard: Instant,
    /// The time of the last claim that made this ATM yield.
    claimed: Option<Instant>,
    defended: Option<Instant>,
}

impl Entry {
    fn deadline(&self) -> Instant {
        self.heard.min(self.claimed.unwrap_or(self.heard)) + HOLD
    }
}

/// This cluster's beacons, and the lowest-ranked foreign cluster for each VIP.
#[derive(Debug, Default)]
pub(crate) struct ForeignClusters {
    /// The cluster's rank, or `None` until this ATM joins a cluster. Without a rank, the ATM
    /// neither sends nor reads beacons.
    rank: Option<Rank>,
    beacon_due: Instant,
    /// The time until which the due beacon may wait for the ARP budget.
    beacon_deadline: Instant,
    /// True while this ATM claims no VIP at all, because of `on-fail=drop`.
    pub(super) is_withheld: bool,
    /// The individual VIPs that this ATM does not claim because of `on-fail=drop`.
    pub(super) withheld: BTreeSet<IpAddr>,
    /// Only our own VIPs get an entry, which bounds the map.
    by_vip: BTreeMap<IpAddr, Entry>,
    /// No entry expires before this time.
    next_expiry: Option<Instant>,
}

impl ForeignClusters {
    pub(crate) const fn set_rank(&mut self, rank: Rank) {
        self.rank = Some(rank);
    }

    /// Schedules the next beacon for `due`.
    pub(crate) fn begin(&mut self, due: Instant) {
        (self.beacon_due, self.beacon_deadline) = (due, due + PATIENCE);
    }

    /// Returns when the next beacon is due, regardless of the lease.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.rank.map(|_| self.beacon_due)
    }

    /// Defers the due beacon to the next lease, because the current one ended at `until`.
    pub(crate) fn postpone(&mut self, until: Instant) {
        self.beacon_due = self.beacon_due.max(until);
    }

    /// Sends the beacons if they are due. Beacons also list yielded VIPs, so that the other cluster
    /// keeps claiming those VIPs.
    pub(crate) fn send_beacons<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        table: &ServiceTable,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let Some(rank) = self.rank.filter(|_| self.beacon_due <= now) else {
            return;
        };
        if let Some(later) = ifaces.arp_delay(1, self.beacon_deadline, now) {
            self.beacon_due = later;
            return;
        }
        self.begin(now + BEACON_INTERVAL);
        for (iface, nic) in ifaces.iter() {
            let Some(own) = nic.interface.addresses().next() else {
                continue;
            };
            let vips = table
                .vips
                .iter()
                .copied()
                .filter(|vip| table.may_claim(*vip));
            let vips: Vec<IpAddr> = vips.filter(|vip| table.is_vip_on(iface, *vip)).collect();
            for vips in vips.chunks(beacon::VIPS_MAX) {
                let frame = beacon::frame(nic.interface.mac, own, rank, vips);
                nic.budget.spend(now);
                permit.transmit(iface, &frame, &[]);
            }
        }
    }

    /// Records a beacon that lists `vip`. Returns true if the active ATM should announce the VIP,
    /// so that the sender yields it and clients switch to this ATM.
    pub(crate) fn record_beacon(&mut self, vip: IpAddr, sender: Sender, now: Instant) -> bool {
        let Some(rank) = self.rank.filter(|rank| *rank != sender.rank) else {
            return false;
        };
        let entry = self.by_vip.entry(vip).or_insert(Entry {
            sender,
            heard: now,
            claimed: None,
            defended: None,
        });
        if sender.rank <= entry.sender.rank {
            (entry.sender, entry.heard) = (sender, now);
        }
        self.next_expiry.get_or_insert(now + HOLD);
        let is_due = entry.defended.is_none_or(|at| now >= at + DEFEND_INTERVAL);
        let defends = rank < sender.rank && entry.claimed.is_none() && is_due;
        let defends = defends && !self.is_withheld && !self.withheld.contains(&vip);
        if defends {
            entry.defended = Some(now);
        }
        defends
    }

    /// Records that `mac` claims `vip`. Yields the VIP if `mac` is a lower-ranked cluster's ATM.
    pub(crate) fn record_claim(&mut self, vip: IpAddr, mac: MacAddr, now: Instant) {
        if let Some(entry) = self.by_vip.get_mut(&vip)
            && entry.sender.mac == mac
            && self.rank.is_some_and(|rank| entry.sender.rank < rank)
        {
            entry.claimed = Some(now);
        }
    }

    pub(crate) fn is_yielded(&self, vip: IpAddr) -> bool {
        let entry = self.by_vip.get(&vip);
        self.is_withheld
            || self.withheld.contains(&vip)
            || entry.is_some_and(|entry| entry.claimed.is_some())
    }

    pub(crate) fn all(&self) -> Vec<ForeignCluster> {
        let foreign = |(vip, entry): (&IpAddr, &Entry)| ForeignCluster {
            vip: *vip,
            address: entry.sender.address,
            mac: entry.sender.mac,
            is_yielded: entry.claimed.is_some(),
        };
        self.by_vip.iter().map(foreign).collect()
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next_expiry
    }

    /// Removes clusters whose beacons or claims have stopped. Returns true if a VIP is reclaimed.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        if self.next_expiry.is_none_or(|next| now < next) {
            return false;
        }
        let mut resumes = false;
        self.by_vip.retain(|_, entry| {
            let is_over = now >= entry.deadline();
            resumes |= is_over && entry.claimed.is_some();
            !is_over
        });
        self.next_expiry = self.by_vip.values().map(Entry::deadline).min();
        resumes
    }
}
