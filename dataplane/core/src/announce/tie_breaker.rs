//! Sends and receives the frames for the tie-breaker lease (ADR-0031). `failover::tie_breaker`
//! makes the decisions.
//!
//! Invariant: the query to the tie-breaker follows the probes and the broadcasts, so its reply
//! arrives only after those were sent. Routed beacons come last: they cause echoes and redirects,
//! which would take the reply's place in a full queue.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use dataplane_wire::beacon::{MemberBeacon, NOBODY, Rank};
use model::Instant;
use model::ha::beacon::{Beacon, PROBES, Request, Role};
use model::ids::{Epoch, NodeId};
use model::planted::{self, Bug};

use crate::frame::FrameInfo;
use crate::neighbour::ifaces::Ifaces;
use crate::table::services::ServiceTable;
use crate::{Claimant, Counters, Hop, IfaceId, MacAddr, Sink, gate};

/// The maximum number of ATMs whose beacons are kept. A cluster has at most seven, so only forged
/// beacons reach the limit.
const ATMS_MAX: usize = 16;

/// The maximum number of MAC addresses of other ATMs whose requests are tracked.
const MACS_MAX: usize = 256;

/// The maximum number of VIPs per probe. The other ATM has either all probed VIPs or none, so a
/// sample is enough. Successive probes rotate through the VIPs.
const PROBED_MAX: usize = 16;

/// The time after an ATM's last ARP request for which a reply from its MAC address counts as a
/// claim. A running ATM sends a request every second, and the floating addresses of a stopped one
/// expire after two more. A later reply comes from the cache of a switch with ARP suppression.
const REQUEST_VALIDITY: Duration = Duration::from_secs(4);

/// The time for which a foreign host's claim counts. It spans several probes.
const CLAIM_VALIDITY: Duration = Duration::from_secs(1);

/// While a substitute answers, one request in this many still goes to the tie-breaker.
const RETRY_EVERY: u32 = 10;

/// The time after a beacon for which an older one that a router has delayed is ignored. It is less
/// than the sender needs to reboot, which resets its clock, and to wait for a takeover.
const REORDERING_MAX: Duration = Duration::from_secs(1);

/// The roles, indexed by their number in a beacon.
const ROLES: [Role; 4] = [Role::Standby, Role::Wants, Role::Serves, Role::Leads];

/// The latest frame of each kind that the tie-breaker lease depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkReplies {
    /// The time at which a reply of the tie-breaker reached this host.
    pub reply: Option<Instant>,
    /// The neighbour that sent this reply in place of the tie-breaker, if any.
    pub substitute: Option<IpAddr>,
    /// The latest claim that forbids a takeover: the VIP, the host's MAC address, and the time it
    /// was read.
    pub claim: Option<(IpAddr, MacAddr, Instant)>,
    /// The beacon of each ATM in this cluster, and the time at which it was read.
    pub beacons: BTreeMap<NodeId, (Beacon, Instant)>,
    /// The ATMs among `beacons` of which a broadcast has arrived, and the time of the last one.
    pub broadcasts: BTreeMap<NodeId, Instant>,
    /// Whether the latest beacon on the interface of an IPv4 tie-breaker had a frame of its own.
    /// If the request for the tie-breaker arrives too, it comes later.
    pub had_own_frame: Option<bool>,
    /// The interfaces on which another host has sent ARP from this ATM's MAC address.
    pub shared_macs: BTreeSet<IfaceId>,
}

#[derive(Debug, Default)]
pub(crate) struct TieBreaker {
    /// `None` until this ATM belongs to a cluster.
    rank: Option<Rank>,
    /// The tie-breaker of the last request.
    hop: Option<Hop>,
    /// The tie-breaker that has last replied, and its MAC address.
    router: Option<(Hop, MacAddr)>,
    /// The neighbour that is asked while the tie-breaker is silent (rule 14).
    substitute: Option<Hop>,
    /// The host that the last request asked, until it replies.
    awaited: Option<Hop>,
    /// The number of requests since the last one for the tie-breaker.
    substituted: u32,
    /// The position of the next VIP to probe for.
    next_vip: usize,
    /// The time of the last ARP request from each MAC address of another ATM.
    requests: BTreeMap<MacAddr, Instant>,
    /// The time of the last claim of each VIP by a foreign host, for at most [`PROBED_MAX`] VIPs.
    disputed: BTreeMap<IpAddr, Instant>,
    heard: LinkReplies,
    has_news: bool,
}

impl TieBreaker {
    pub(crate) const fn set_rank(&mut self, rank: Rank) {
        self.rank = Some(rank);
    }

    /// Probes for the owners of some VIPs, so that [`PROBES`] calls cover all of them. The requests
    /// come from this ATM's own address, so that the active ATM does not mistake them for an
    /// address conflict.
    pub(crate) fn probe<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        table: &ServiceTable,
        now: Instant,
        out: &mut S,
        counters: &mut Counters,
    ) {
        let vips = table.vips.iter();
        let vips = vips.filter_map(|vip| Some((*vip, table.iface_of(*vip)?)));
        // If any VIPs belong to the other ATM, probe only those. Even if that ATM is alive, it does
        // not answer for our VIPs.
        let has_theirs = vips.clone().any(|(vip, _)| !table.serves(vip));
        let vips = vips.filter(|(vip, _)| !(has_theirs && table.serves(*vip)));
        let total = vips.clone().count();
        let count = total.div_ceil(PROBES.into()).min(PROBED_MAX);
        for (vip, iface) in vips.cycle().skip(self.next_vip).take(count) {
            let nic = ifaces.get(iface);
            nic.budget.spend(now);
            gate::solicit(iface, &nic.interface, vip, None, out, counters);
        }
        self.next_vip = (self.next_vip + count) % total.max(1);
    }

    /// Chooses the host to ask: the tie-breaker at `hop` while it replies, and otherwise, if that
    /// is allowed, each known neighbour in turn until one replies.
    fn choose(&mut self, ifaces: &Ifaces, hop: Hop, accepts_substitute: bool) -> Hop {
        let has_missed = self.awaited.is_some();
        let was_retry = self.awaited == Some(hop) && self.substitute.is_some();
        if !accepts_substitute {
            self.substitute = None;
        } else if has_missed && !was_retry {
            let mut known = Vec::new();
            for (iface, nic) in ifaces.iter() {
                for neighbour in nic.probe.neighbours().map(|address| Hop { iface, address }) {
                    if neighbour != hop && !known.contains(&neighbour) {
                        known.push(neighbour);
                    }
                }
            }
            // After the last neighbour, it is the tie-breaker's turn again.
            let last = known.iter().position(|it| Some(*it) == self.substitute);
            self.substitute = known.get(last.map_or(0, |at| at + 1)).copied();
        }
        let substitute = self
            .substitute
            .filter(|_| self.substituted + 1 < RETRY_EVERY);
        self.substituted = substitute.map_or(0, |_| self.substituted + 1);
        self.hop = Some(hop);
        *self.awaited.insert(substitute.unwrap_or(hop))
    }

    /// Broadcasts the beacon on every interface, queries the tie-breaker at `hop` or its
    /// substitute, and sends the beacon through the tie-breaker if the request says so.
    pub(crate) fn ask<S: Sink>(
        &mut self,
        ifaces: &mut Ifaces,
        hop: Hop,
        request: Request,
        now: Instant,
        out: &mut S,
        counters: &mut Counters,
    ) {
        let Some(rank) = self.rank else { return };
        let router = self
            .router
            .filter(|(at, _)| request.is_routed && *at == hop);
        let (hop, beacon) = (
            self.choose(ifaces, hop, request.accepts_substitute),
            request.beacon,
        );
        let loss = &mut ifaces.get_mut(hop.iface).loss;
        loss.record_request(hop.address, now);
        let role = (0..).zip(ROLES).find(|(_, role)| *role == beacon.role);
        let is_active = matches!(beacon.role, Role::Serves | Role::Leads);
        let lease_ms = beacon.lease.as_micros().div_ceil(1000);
        let beacon = MemberBeacon {
            rank,
            node: beacon.node.0,
            epoch: beacon.epoch.0,
            lease_ms: u32::try_from(lease_ms).unwrap_or(u32::MAX),
            role: role.map_or(0, |(number, _)| number),
            is_ready: beacon.is_ready,
            timestamp: beacon.sent.as_nanos(),
            acknowledges: beacon
                .acknowledges
                .and_then(|it| NonZeroU64::new(it.as_nanos())),
        };
        for (iface, nic) in ifaces.iter() {
            // Without an address of its own, the interface may share its MAC address with another
            // ATM. A backup's frame would then attract that ATM's traffic.
            let may_send = is_active || nic.interface.addresses().next().is_some();
            let is_wanted = match iface == hop.iface {
                true => hop.address.is_ipv6() || request.needs_own_frame,
                false => may_send,
            };
            if is_wanted {
                nic.budget.spend(now);
                gate::broadcast(iface, &nic.interface, &beacon, NOBODY, out, counters);
            }
        }
        if let IpAddr::V4(target) = hop.address {
            let nic = ifaces.get(hop.iface);
            nic.budget.spend(now);
            gate::broadcast(hop.iface, &nic.interface, &beacon, target, out, counters);
        }
        if hop.address.is_ipv6() {
            let interface = &ifaces.get(hop.iface).interface;
            gate::solicit(hop.iface, interface, hop.address, None, out, counters);
        }
        if let Some((Hop { iface, .. }, mac)) = router {
            // A router may forward only one IP version, and not the one in which it is asked.
            let nic = ifaces.get(iface);
            for atm in nic.atms.addresses_of_both_versions() {
                gate::route_beacon(iface, &nic.interface, &beacon, (mac, atm), out);
            }
        }
    }

    /// Records an ARP reply or a neighbour advertisement for `address`, if it is addressed to this
    /// ATM. Unsolicited announcements are ignored, because they do not prove that this ATM can
    /// send.
    pub(crate) fn record_reply(
        &mut self,
        ifaces: &Ifaces,
        (address, mac): (IpAddr, MacAddr),
        frame: FrameInfo,
        now: Instant,
    ) {
        let iface = frame.iface;
        let from = Some(Hop { iface, address });
        if [self.hop, self.substitute].contains(&from)
            && frame.link.destination == ifaces.mac(iface)
        {
            self.awaited = None;
            if from == self.hop && !mac.is_group() {
                self.router = from.map(|hop| (hop, mac));
            }
            self.substitute = self.substitute.filter(|_| from != self.hop);
            self.heard.substitute = self.substitute.map(|it| it.address);
            self.heard.reply = Some(now.saturating_sub(frame.waited));
            self.has_news = true;
        }
    }

    /// Records the beacon in an ARP request, if there is one from this cluster.
    pub(crate) fn record_beacon(&mut self, iface: IfaceId, packet: &[u8], now: Instant) {
        let found = MemberBeacon::parse(packet).filter(|found| Some(found.rank) == self.rank);
        let Some(found) = found else { return };
        if self
            .hop
            .is_some_and(|it| it.iface == iface && it.address.is_ipv4())
        {
            let target = dataplane_wire::arp::addresses(packet).map(|(_, target)| target);
            self.heard.had_own_frame = Some(target == Some(NOBODY));
        }
        self.heard.broadcasts.insert(NodeId(found.node), now);
        self.keep_beacon(found, now);
    }

    /// Records a beacon that came through a router, if it is from this cluster and is neither a
    /// copy of the sender's last beacon nor older (rule 16).
    pub(crate) fn record_routed(&mut self, found: MemberBeacon, now: Instant) {
        let last = self.heard.beacons.get(&NodeId(found.node));
        let is_late = last.is_some_and(|(last, at)| {
            found.timestamp <= last.sent.as_nanos() && now < *at + REORDERING_MAX
        });
        if Some(found.rank) == self.rank && !is_late {
            self.keep_beacon(found, now);
        }
    }

    fn keep_beacon(&mut self, found: MemberBeacon, now: Instant) {
        let beacon = Beacon {
            node: NodeId(found.node),
            // A newer version may send an unknown role. Assume that such a sender may hold a lease.
            role: *ROLES.get(usize::from(found.role)).unwrap_or(&Role::Serves),
            epoch: Epoch(found.epoch),
            lease: Duration::from_millis(found.lease_ms.into()),
            is_ready: found.is_ready,
            sent: Instant::from_nanos(found.timestamp),
            acknowledges: found.acknowledges.map(|it| Instant::from_nanos(it.get())),
        };
        let beacons = &mut self.heard.beacons;
        beacons.insert(beacon.node, (beacon, now));
        if beacons.len() > ATMS_MAX
            && let Some((&oldest, _)) = beacons.iter().min_by_key(|(_, (_, at))| *at)
        {
            beacons.remove(&oldest);
            self.heard.broadcasts.remove(&oldest);
        }
        self.has_news = true;
    }

    pub(crate) fn record_shared_mac(&mut self, iface: IfaceId) {
        self.has_news |= self.heard.shared_macs.insert(iface);
    }

    /// Records an ARP request from another ATM's MAC address.
    pub(crate) fn record_request(&mut self, mac: MacAddr, now: Instant) {
        self.requests.retain(|_, at| now < *at + REQUEST_VALIDITY);
        // Forged requests can give an ATM any number of MAC addresses.
        if self.requests.len() >= MACS_MAX {
            self.requests.pop_first();
        }
        self.requests.insert(mac, now);
    }

    /// Records that the host at `mac` claims `vip`, one of this cluster's `vips` addresses. The
    /// claim forbids a takeover if it comes from a running ATM, or if foreign hosts have all
    /// addresses (rule 5).
    pub(crate) fn record_claim(
        &mut self,
        (vip, vips): (IpAddr, usize),
        (mac, claimant): (MacAddr, Claimant),
        now: Instant,
    ) {
        let is_veto = match claimant {
            Claimant::Atm(_) if planted::is(Bug::RunningAtmIgnored) => false,
            Claimant::Atm(_) => self
                .requests
                .get(&mac)
                .is_some_and(|at| now < *at + REQUEST_VALIDITY),
            Claimant::Foreign | Claimant::Unknown => {
                self.disputed.retain(|_, at| now < *at + CLAIM_VALIDITY);
                self.disputed.insert(vip, now);
                if self.disputed.len() > PROBED_MAX {
                    self.disputed.pop_first();
                }
                self.disputed.len() >= vips.min(PROBED_MAX)
            }
        };
        if is_veto {
            self.heard.claim = Some((vip, mac, now));
            self.has_news |= self.hop.is_some();
        }
    }

    pub(crate) fn take_heard(&mut self) -> Option<&LinkReplies> {
        std::mem::take(&mut self.has_news).then_some(&self.heard)
    }
}
