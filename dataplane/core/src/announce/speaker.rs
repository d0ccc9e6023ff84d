//! Sends the ARP and neighbour discovery packets for the VIPs: replies, announcements after a
//! failover, periodic repeats, and defences against other claims.
//!
//! All of them need a [`TxPermit`], so nothing is sent without the lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::nd;
use model::Instant;
use model::planted::{self, Bug};

use super::foreign_clusters::ForeignClusters;
use crate::counters::{Counters, Event};
use crate::gate::TxPermit;
use crate::link::L2Peer;
use crate::neighbour::budget::{self, PATIENCE};
use crate::neighbour::ifaces::Ifaces;
use crate::table::services::ServiceTable;
use crate::{MacAddr, Sink};

/// The pauses before the VIP announcements after a failover. The first is immediate, the second
/// goes out while the switch is still learning, and the next two guard against packet loss. The
/// last comes after 5 s, like keepalived's `garp_master_delay`, for a port that was still blocked.
const BURST: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(20),
    Duration::from_millis(80),
    Duration::from_millis(400),
    Duration::from_millis(4500),
];
/// The two steps of an announcement: a gratuitous ARP request (RFC 5227 §2.3), and then a reply,
/// because some stacks accept only replies.
pub(crate) const FORMS: [Operation; 2] = [Operation::Request, Operation::Reply];
/// The announcements of more VIPs than this do not wait for the ARP budget, which they exceed in
/// any case.
const PACED_MAX: usize = 8;
/// The lower bound for `SendArpDelay`. Announcing more often only adds load.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The number of VIPs announced per call. The rest follow after the next batch of frames.
const BATCH: usize = 64;
/// The minimum time between two defences of a VIP (RFC 5227 §1.1). It prevents a broadcast storm
/// between two hosts that claim the same address.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces [`DEFEND_INTERVAL`] after a broadcast claim.
///
/// TODO-rfc: RFC 5227 §2.4 (c) has no such exception. But a broadcast redirects every client at
/// once, and they stay without service until the next announcement.
const BROADCAST_DEFEND_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of queued single-VIP announcements. Beyond it, all VIPs are announced.
const SINGLES_MAX: usize = 2 * conf::VIRTUAL_ADDRESSES_MAX;

/// The next step in the burst of a newly added VIP, or in a defence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Single {
    due: Instant,
    step: usize,
    vip: IpAddr,
    /// The time until which the step may wait for the ARP budget.
    deadline: Instant,
}

/// The schedule of announcements. Only the first step of a burst or a defence is urgent.
#[derive(Debug, Default)]
pub(crate) struct Speaker {
    /// When the next announcement is due. `None` until this ATM first becomes active.
    due: Option<Instant>,
    /// The time until which the due step may wait for the ARP budget.
    deadline: Instant,
    /// The number of completed steps since the burst began.
    step: usize,
    /// The last VIP that the current step has covered. A new table then repeats no other.
    last: Option<IpAddr>,
    /// The time of each VIP's latest defence, which may still be pending.
    defended: BTreeMap<IpAddr, Instant>,
    /// The pending announcements of single VIPs, ordered by due time.
    singles: BTreeSet<Single>,
    /// The end of the last lease under which an announcement could not be sent.
    postponed: Instant,
}

impl Speaker {
    /// Starts a burst of announcements, after a failover or a change to the VIPs.
    pub(crate) fn begin(&mut self, now: Instant) {
        *self = Self {
            due: Some(now),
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
        if self.due.is_none() {
            return;
        }
        self.singles.extend(vips.iter().map(|&vip| Single {
            due: now,
            step: 0,
            vip,
            deadline: now,
        }));
        if self.singles.len() > SINGLES_MAX {
            self.begin(now);
        }
    }

    /// Returns when the next announcement of a single VIP is due.
    pub(crate) fn single_due(&self) -> Option<Instant> {
        self.singles
            .first()
            .map(|single| self.postponed.max(single.due))
    }

    /// Returns whether the first announcement of a burst is still to be sent.
    pub(crate) const fn is_beginning(&self) -> bool {
        self.due.is_some() && self.step == 0
    }

    /// Announces `vip` once more, not before `at`, because another host has claimed it. The defence
    /// against a broadcast is delayed if it would come too soon, and that against a unicast is left
    /// out.
    pub(crate) fn defend(&mut self, vip: IpAddr, is_broadcast: bool, now: Instant, at: Instant) {
        let due = match self.defended.get(&vip) {
            None => now,
            Some(&last) if is_broadcast && last <= now => now.max(last + BROADCAST_DEFEND_INTERVAL),
            Some(&last) if last + DEFEND_INTERVAL <= now => now,
            Some(_) => return,
        };
        let due = due.max(at);
        if self.defended.len() >= SINGLES_MAX {
            self.defended.retain(|_, at| now < *at + DEFEND_INTERVAL);
        }
        self.defended.insert(vip, due);
        self.singles.insert(Single {
            due,
            step: FORMS.len() * (BURST.len() - 1),
            vip,
            deadline: due,
        });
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
        foreign_clusters: &ForeignClusters,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
        counters: &mut Counters,
    ) {
        let delay = |frames, deadline| {
            let later = ifaces.arp_delay(frames, deadline, now);
            later.filter(|_| table.vips.len() <= PACED_MAX)
        };
        let mut send = |vip, step: usize| {
            if !foreign_clusters.is_yielded(vip) {
                let claim = (vip, FORMS[step % FORMS.len()]);
                announce_vip(ifaces, table, claim, now, permit, counters);
            }
        };
        for _ in 0..FORMS.len() * BATCH {
            let is_due = self.single_due().is_some_and(|due| due <= now);
            let Some(single) = is_due.then(|| self.singles.pop_first()).flatten() else {
                break;
            };
            if let Some(due) = delay(1, single.deadline) {
                self.singles.insert(Single { due, ..single });
                continue;
            }
            send(single.vip, single.step);
            let step = single.step + 1;
            let next = pause_before(step).map(|pause| Single {
                due: now + pause,
                deadline: now + pause + PATIENCE,
                step,
                ..single
            });
            self.singles.extend(next);
        }
        for _ in FORMS {
            if self.due.is_none_or(|due| due > now) {
                return;
            }
            let batch = match self.step > 0 && table.vips.len() <= PACED_MAX {
                true => budget::BURST as usize,
                false => BATCH,
            };
            let done = table.vips.partition_point(|vip| Some(*vip) <= self.last);
            let vips = table.vips.iter().skip(done).take(batch);
            if let Some(later) = delay(vips.len(), self.deadline) {
                self.due = Some(later);
                return;
            }
            vips.for_each(|vip| send(*vip, self.step));
            if done + batch < table.vips.len() {
                self.last = Some(table.vips[done + batch - 1]);
                return;
            }
            (self.last, self.step) = (None, self.step.saturating_add(1));
            let interval = table.arp_interval.max(INTERVAL_MIN);
            let due = now + pause_before(self.step).map_or(interval, |it| it.min(interval));
            (self.due, self.deadline) = (Some(due), due + PATIENCE);
        }
    }
}

/// Returns the pause before a step, or `None` if the step begins an announcement after the burst.
fn pause_before(step: usize) -> Option<Duration> {
    match step % FORMS.len() {
        0 => BURST.get(step / FORMS.len()).copied(),
        _ => Some(Duration::ZERO),
    }
}

/// Announces one VIP on its interface in one of the [`FORMS`], unless it is another ATM's.
///
/// IPv6 gets an unsolicited advertisement with the override flag (RFC 4861 §7.2.6) in place of the
/// request, and nothing in place of the reply.
pub(crate) fn announce_vip<S: Sink>(
    ifaces: &Ifaces,
    table: &ServiceTable,
    (vip, operation): (IpAddr, Operation),
    now: Instant,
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
    match (vip, operation) {
        (IpAddr::V4(vip), _) => {
            let claim = Arp {
                operation,
                sender_mac: mac,
                sender: vip,
                target_mac: match operation {
                    Operation::Request => MacAddr::ZERO,
                    Operation::Reply => MacAddr::BROADCAST,
                },
                target: vip,
            };
            ifaces.get(iface).budget.spend(now);
            permit.transmit(iface, &claim.frame(MacAddr::BROADCAST), &[]);
            counters.count_event(Event::GratuitousArp);
        }
        (IpAddr::V6(vip), Operation::Request) => {
            let router = table.may_be_router(vip.into());
            let advertisement = nd::advertisement(mac, vip, router, None);
            permit.transmit(iface, &advertisement, &[]);
            counters.count_event(Event::UnsolicitedAdvertisement);
        }
        (IpAddr::V6(_), Operation::Reply) => {}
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
