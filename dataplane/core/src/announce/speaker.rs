//! Speaks for the VIPs in ARP and in neighbour discovery: answers who asks, announces a failover, repeats the announcement, defends it.
//!
//! Everything it sends goes through a [`TxPermit`], so it is silent without the lease.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::nd;
use model::Instant;
use model::planted::{self, Bug};

use crate::counters::{Counters, Event};
use crate::gate::TxPermit;
use crate::neighbour::ifaces::{Ifaces, L2Peer};
use crate::table::services::ServiceTable;
use crate::{MacAddr, Sink};

/// When the announcements of a failover are sent, counted from its start: at once; again while the switch still
/// learns; and twice more for who lost the first ones.
const BURST: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(500),
];
/// `SendArpDelay` below this would only be load.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// VIPs announced in one go; the rest follows in the next call, after the next batch of frames.
const BATCH: usize = 64;
/// A foreign claim is answered with an announcement at most this often (RFC 5227 §1.1, DEFEND_INTERVAL), so that two
/// hosts that claim one address do not shout at each other.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// The schedule of announcements.
#[derive(Debug, Default)]
pub(crate) struct Speaker {
    /// `None` until the first ownership.
    due: Option<Instant>,
    started: Instant,
    /// Announcements of the burst that are over.
    step: usize,
    /// VIPs of the present announcement that are done.
    done: usize,
    defended: Option<Instant>,
}

impl Speaker {
    /// A failover, or VIPs that are new: the burst starts.
    pub(crate) fn begin(&mut self, now: Instant) {
        *self = Self {
            due: Some(now),
            started: now,
            ..Self::default()
        };
    }

    /// New VIPs matter only to one who speaks.
    pub(crate) fn vips_changed(&mut self, now: Instant) {
        if self.due.is_some() {
            self.begin(now);
        }
    }

    /// Whether the first announcement of a burst is still to be made.
    pub(crate) const fn is_beginning(&self) -> bool {
        self.due.is_some() && self.step == 0
    }

    /// Somebody else claims a VIP.
    pub(crate) fn defend(&mut self, now: Instant) {
        if self
            .defended
            .is_none_or(|last| now >= last + DEFEND_INTERVAL)
        {
            self.defended = Some(now);
            self.due = self.due.map(|due| due.min(now));
        }
    }

    /// When the next announcement is due, were the lease held.
    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// The lease ran out at `until` before the announcement that was due: it waits for the next lease.
    pub(crate) fn postpone(&mut self, until: Instant) {
        self.due = self.due.map(|due| due.max(until));
    }

    /// Announces the VIPs if that is due, each on its interface. IPv4: the request form, which RFC 5227 §2.3 prescribes, and the reply form, which
    /// some stacks are alone to believe. IPv6: an unsolicited advertisement that overrides (RFC 4861 §7.2.6).
    pub(crate) fn announce<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        table: &ServiceTable,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
        counters: &mut Counters,
    ) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        let vips = &table.vips;
        for &vip in vips.iter().skip(self.done).take(BATCH) {
            let Some(iface) = table.iface_of(vip) else {
                continue;
            };
            if planted::is(Bug::GatewayAlone) && !table.is_gateway(vip) {
                continue;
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
                    let router = table.is_gateway(vip.into());
                    let advertisement = nd::advertisement(mac, vip, router, None);
                    permit.transmit(iface, &advertisement, &[]);
                    counters.count_event(Event::UnsolicitedAdvertisement);
                }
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

/// Answers a request for a VIP (RFC 826), to the asker alone.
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

/// Answers a solicitation for a VIP (RFC 4861 §7.2.4), to the asker alone; who looks whether the address is free has no address
/// yet, and is told with everybody (RFC 4862 §5.4.3 makes it give the address up). `router`: the address is a `Gateway`.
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
