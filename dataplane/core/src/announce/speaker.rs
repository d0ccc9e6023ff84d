//! Sends the ARP and neighbour discovery packets for the VIPs: replies, announcements after a
//! failover, periodic repeats, and defences against other claims.
//!
//! All of them need a [`TxPermit`], so nothing is sent without the lease.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::nd;
use model::Instant;
use model::planted::{self, Bug};

use super::rivals::Rivals;
use crate::counters::{Counters, Event};
use crate::gate::TxPermit;
use crate::neighbour::ifaces::{Ifaces, L2Peer};
use crate::table::services::ServiceTable;
use crate::{MacAddr, Sink};

/// The delays of the VIP announcements after a failover. The first is immediate, the second goes
/// out while the switch is still learning, and the last two guard against packet loss.
const BURST: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(500),
];
/// The lower bound for `SendArpDelay`. Announcing more often only adds load.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The number of VIPs announced per call. The rest follow after the next batch of frames.
const BATCH: usize = 64;
/// The minimum time between two defences of the VIPs (RFC 5227 §1.1). It prevents a broadcast storm
/// between two hosts that claim the same address.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of queued single-VIP announcements. Beyond it, all VIPs are announced.
const SINGLES_MAX: usize = BURST.len() * conf::VIRTUAL_ADDRESSES_MAX;

/// The schedule of announcements.
#[derive(Debug, Default)]
pub(crate) struct Speaker {
    /// When the next announcement is due. `None` until this ATM first becomes active.
    due: Option<Instant>,
    started: Instant,
    /// The number of completed announcements since the burst began.
    step: usize,
    /// The number of VIPs already covered by the current announcement.
    done: usize,
    defended: Option<Instant>,
    /// The pending announcements of newly added VIPs, ordered by due time.
    singles: BTreeSet<(Instant, IpAddr)>,
    /// The end of the last lease under which an announcement could not be sent.
    postponed: Instant,
}

impl Speaker {
    /// Starts a burst of announcements, after a failover or a change to the VIPs.
    pub(crate) fn begin(&mut self, now: Instant) {
        *self = Self {
            due: Some(now),
            started: now,
            ..Self::default()
        };
    }

    /// Restarts the burst of announcements, unless this ATM has never been active.
    pub(crate) fn vips_changed(&mut self, now: Instant) {
        if self.due.is_some() {
            self.begin(now);
        }
    }

    /// Starts a burst for these VIPs alone, unless this ATM has never been active.
    pub(crate) fn add_vips(&mut self, vips: &[IpAddr], now: Instant) {
        // Restart the current announcement, because the other VIPs may have moved in the list.
        self.done = 0;
        if self.due.is_none() {
            return;
        }
        let bursts = vips
            .iter()
            .flat_map(|vip| BURST.map(|after| (now + after, *vip)));
        self.singles.extend(bursts);
        if self.singles.len() > SINGLES_MAX {
            self.begin(now);
        }
    }

    /// Returns when the next announcement of a single VIP is due.
    pub(crate) fn single_due(&self) -> Option<Instant> {
        self.singles
            .first()
            .map(|(due, _)| self.postponed.max(*due))
    }

    /// Returns whether the first announcement of a burst is still to be sent.
    pub(crate) const fn is_beginning(&self) -> bool {
        self.due.is_some() && self.step == 0
    }

    /// Defends the VIPs by announcing them immediately, at most once per [`DEFEND_INTERVAL`].
    pub(crate) fn defend(&mut self, now: Instant) {
        if self
            .defended
            .is_none_or(|last| now >= last + DEFEND_INTERVAL)
        {
            self.defended = Some(now);
            self.due = self.due.map(|due| due.min(now));
        }
    }

    /// Returns when the next announcement is due, regardless of the lease.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due.into_iter().chain(self.single_due()).min()
    }

    /// Defers the due announcement to the next lease, because the current one ended at `until`.
    pub(crate) fn postpone(&mut self, until: Instant) {
        self.due = self.due.map(|due| due.max(until));
        self.postponed = until;
    }

    /// Announces each VIP that is not yielded, if an announcement is due.
    pub(crate) fn announce<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        table: &ServiceTable,
        rivals: &Rivals,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
        counters: &mut Counters,
    ) {
        for _ in 0..BATCH {
            if self.single_due().is_some_and(|due| due <= now)
                && let Some((_, vip)) = self.singles.pop_first()
            {
                if !rivals.is_yielded(vip) {
                    announce_vip(ifaces, table, vip, permit, counters);
                }
            } else {
                break;
            }
        }
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        let vips = &table.vips;
        for &vip in vips.iter().skip(self.done).take(BATCH) {
            if !rivals.is_yielded(vip) {
                announce_vip(ifaces, table, vip, permit, counters);
            }
        }
        self.done += BATCH;
        if self.done < vips.len() {
            return;
        }
        self.done = 0;
        self.step = self.step.saturating_add(1);
        self.due = Some(match BURST.get(self.step) {
            Some(&after) => self.started + after,
            None => now + table.arp_interval.max(INTERVAL_MIN),
        });
    }
}

/// Announces one VIP on its interface, unless it is another ATM's.
///
/// IPv4 gets a gratuitous ARP request (RFC 5227 §2.3) and a reply, because some stacks accept
/// only replies. IPv6 gets an unsolicited advertisement with the override flag (RFC 4861
/// §7.2.6).
pub(crate) fn announce_vip<S: Sink>(
    ifaces: &Ifaces,
    table: &ServiceTable,
    vip: IpAddr,
    permit: &mut TxPermit<'_, S>,
    counters: &mut Counters,
) {
    let Some(iface) = table.iface_of(vip).filter(|_| table.may_claim(vip)) else {
        return;
    };
    if planted::is(Bug::GatewayAlone) && !table.is_gateway(vip) {
        return;
    }
    let mac = ifaces.mac(iface);
    match vip {
        IpAddr::V4(vip) => {
            for (operation, target_mac) in [
                (Operation::Request, MacAddr::ZERO),
                (Operation::Reply, MacAddr::BROADCAST),
            ] {
                let claim = Arp {
                    operation,
                    sender_mac: mac,
                    sender: vip,
                    target_mac,
                    target: vip,
                };
                permit.transmit(iface, &claim.frame(MacAddr::BROADCAST), &[]);
                counters.count_event(Event::GratuitousArp);
            }
        }
        IpAddr::V6(vip) => {
            let router = table.may_be_router(vip.into());
            let advertisement = nd::advertisement(mac, vip, router, None);
            permit.transmit(iface, &advertisement, &[]);
            counters.count_event(Event::UnsolicitedAdvertisement);
        }
    }
}

/// Sends a unicast reply to an ARP request for a VIP (RFC 826).
pub(crate) fn reply_to_arp<S: Sink>(ours: L2Peer, request: &Arp, permit: &mut TxPermit<'_, S>) {
    let reply = Arp {
        operation: Operation::Reply,
        sender_mac: ours.mac,
        sender: request.target,
        target_mac: request.sender_mac,
        target: request.sender,
    };
    permit.transmit(ours.iface, &reply.frame(request.sender_mac), &[]);
}

/// Replies to a neighbour solicitation for a VIP (RFC 4861 §7.2.4). `router` is set for a
/// `Gateway`.
///
/// A host doing duplicate address detection has no address yet, so `requester` is `None` and the
/// reply is multicast. That host then gives the address up (RFC 4862 §5.4.3).
pub(crate) fn advertise<S: Sink>(
    ours: L2Peer,
    vip: Ipv6Addr,
    router: bool,
    requester: Option<(MacAddr, Ipv6Addr)>,
    permit: &mut TxPermit<'_, S>,
) {
    let advertisement = nd::advertisement(ours.mac, vip, router, requester);
    permit.transmit(ours.iface, &advertisement, &[]);
}
