//! Directs traffic for the VIPs to this ATM, using ARP and neighbour discovery.
//!
//! Every ATM learns neighbours and watches for address conflicts. Only a VIP's owner replies for
//! it, announces it and defends it, unless it has yielded the VIP to another cluster. For a
//! floating address, the replies are left to the kernel.

pub(crate) mod conflicts;
pub(crate) mod foreign_clusters;
mod speaker;
pub(crate) mod tie_breaker;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use conflicts::ConflictTable;
use dataplane_wire::arp::{self, Arp, Operation};
use dataplane_wire::beacon::{Beacon, Rank};
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::ipv6::{self, Ipv6};
use dataplane_wire::nd::{self, Neighbour};
use model::Instant;

use crate::frame::{FrameInfo, is_stale};
use crate::gate::Gate;
use crate::link::L2Peer;
use crate::neighbour::budget::PATIENCE;
use crate::neighbour::ifaces::{Ifaces, Nic};
use crate::table::services::ServiceTable;
use crate::{
    Claimant, Conflict, Counters, DropReason, Event, IfaceId, Lease, MacAddr, Sink, Verdict,
};
use foreign_clusters::{ForeignCluster, ForeignClusters, Sender};
use speaker::Speaker;
use tie_breaker::TieBreaker;

/// Handles ARP and neighbour discovery for the VIPs.
#[derive(Debug, Default)]
pub(crate) struct Announcer {
    speaker: Speaker,
    conflicts: ConflictTable,
    foreign_clusters: ForeignClusters,
    pub(crate) tie_breaker: TieBreaker,
}

/// The state that the [`Announcer`] borrows to handle one frame.
pub(crate) struct Context<'a> {
    pub(crate) ifaces: &'a mut Ifaces,
    pub(crate) table: &'a ServiceTable,
    pub(crate) gate: &'a Gate,
    pub(crate) counters: &'a mut Counters,
}

impl Context<'_> {
    /// Returns true if this ATM serves `vip` under a valid lease.
    fn holds(&self, vip: IpAddr, now: Instant) -> bool {
        self.gate.check_lease(now).is_ok() && self.table.may_claim(vip)
    }
}

impl Announcer {
    /// Handles an ARP packet, or an IPv6 packet that [`nd::is_message`] accepts.
    pub(crate) fn receive<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        frame: FrameInfo,
        packet: &[u8],
        now: Instant,
        out: &mut S,
    ) -> Verdict {
        let handled = match frame.link.ethertype {
            ethernet::ARP => self.arp(cx, frame, packet, now, out),
            _ => self.neighbour(cx, frame, packet, now, out),
        };
        handled.unwrap_or_else(Verdict::Drop)
    }

    /// Starts the burst of announcements that follows a failover.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.speaker.begin(now);
        self.foreign_clusters.begin(now);
    }

    pub(crate) const fn set_rank(&mut self, rank: Rank) {
        self.foreign_clusters.set_rank(rank);
        self.tie_breaker.set_rank(rank);
    }

    pub(crate) fn set_withheld(&mut self, all: bool, addresses: BTreeSet<IpAddr>, now: Instant) {
        (
            self.foreign_clusters.is_withheld,
            self.foreign_clusters.withheld,
        ) = (all, addresses);
        self.speaker.vips_changed(now);
    }

    pub(crate) fn foreign_clusters(&self) -> Vec<ForeignCluster> {
        self.foreign_clusters.all()
    }

    /// Restarts the burst of announcements, unless this ATM has never been active.
    pub(crate) fn vips_changed(&mut self, now: Instant) {
        self.speaker.vips_changed(now);
    }

    /// Announces VIPs that are new to this ATM, and no others.
    pub(crate) fn add_vips(&mut self, vips: &[IpAddr], now: Instant) {
        self.speaker.add_vips(vips, now);
    }

    /// Returns whether an announcement of a new or disputed VIP is due.
    pub(crate) fn has_new_vips(&self, now: Instant) -> bool {
        self.speaker.single_due().is_some_and(|due| due <= now)
    }

    /// Returns whether the first announcement of a burst is still to be sent.
    pub(crate) const fn is_beginning(&self) -> bool {
        self.speaker.is_beginning()
    }

    /// Returns the current address conflicts, oldest first.
    pub(crate) fn conflicts(&self) -> &[Conflict] {
        self.conflicts.all()
    }

    /// Requests the MAC address of one VIP, so that a second host with that address replies. The
    /// request is left out if the ARP budget is spent, unless there is a conflict.
    pub(crate) fn look_for_conflicts<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        out: &mut S,
    ) {
        let is_spent =
            |(_, nic): (IfaceId, &Nic)| nic.budget.delay(1, now + PATIENCE, now).is_some();
        if self.conflicts.all().is_empty() && cx.ifaces.iter().any(is_spent) {
            return;
        }
        let vips = cx.table.vips.iter().copied();
        let others = vips.filter(|vip| !cx.holds(*vip, now) && !cx.table.is_routed(*vip));
        if let Some(vip) = self.conflicts.next_request(others, now)
            && let Some(iface) = cx.table.iface_of(vip)
        {
            let nic = cx.ifaces.get(iface);
            nic.budget.spend(now);
            crate::gate::solicit(iface, &nic.interface, vip, None, out, cx.counters);
        }
    }

    /// Returns the time of the next conflict expiry or announcement. Announcements that fall after
    /// the end of `lease` are ignored.
    pub(crate) fn poll_timeout(&self, lease: Option<Lease>) -> Option<Instant> {
        let due = self
            .speaker
            .due()
            .into_iter()
            .chain(self.foreign_clusters.due());
        due.filter(|&due| lease.is_some_and(|lease| due < lease.until))
            .chain(self.conflicts.poll_timeout())
            .chain(self.foreign_clusters.poll_timeout())
            .min()
    }

    /// Removes expired conflicts, and reclaims VIPs that were yielded to a cluster that is gone.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.conflicts.expire(now);
        if self.foreign_clusters.expire(now) {
            self.speaker.vips_changed(now);
        }
    }

    pub(crate) fn announce<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        table: &ServiceTable,
        gate: &Gate,
        counters: &mut Counters,
        now: Instant,
        out: &mut S,
    ) {
        match gate.permit(now, out) {
            Ok(mut permit) => {
                self.speaker.announce(
                    ifaces,
                    table,
                    &self.foreign_clusters,
                    now,
                    &mut permit,
                    counters,
                );
                self.foreign_clusters
                    .send_beacons(ifaces, table, now, &mut permit);
            }
            Err(_) => {
                if let Some(lease) = gate.lease() {
                    self.speaker.postpone(lease.until);
                    self.foreign_clusters.postpone(lease.until);
                }
            }
        }
    }

    fn arp<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        frame: FrameInfo,
        packet: &[u8],
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let FrameInfo {
            iface,
            link,
            waited,
            ..
        } = frame;
        let Some((sender, target)) = arp::addresses(packet) else {
            return Ok(Verdict::Host);
        };
        if let Claimant::Atm(_) = cx.ifaces.get(iface).atms.owner(link.source)
            && Arp::parse(packet).is_ok_and(|arp| arp.operation == Operation::Request)
        {
            self.tie_breaker.record_request(link.source, now);
        }
        let own = &cx.ifaces.get(iface).interface;
        if link.source == own.mac && own.addresses().next().is_none() {
            self.tie_breaker.record_shared_mac(iface);
        }
        // VIPs that are announced on another interface are ignored here.
        let claims = cx.table.is_vip_on(iface, sender.into());
        let asks = cx.table.is_vip_on(iface, target.into());
        let by = |mac| L2Peer { mac, iface };
        if !claims && !asks {
            if let Ok(arp) = Arp::parse(packet)
                && !cx.ifaces.is_own_mac(arp.sender_mac)
            {
                self.learn(cx, sender.into(), by(arp.sender_mac), now);
                if arp.operation == Operation::Reply {
                    cx.ifaces.record_reply(
                        sender.into(),
                        by(arp.sender_mac),
                        link.destination,
                        now,
                    );
                    let from = (sender.into(), arp.sender_mac);
                    self.tie_breaker.record_reply(cx.ifaces, from, frame, now);
                } else {
                    self.tie_breaker.record_beacon(iface, packet, now);
                    let nic = cx.ifaces.get_mut(iface);
                    nic.probe.record_request(sender.into(), arp.sender_mac);
                    nic.loss.record_activity(sender.into(), now);
                }
                if link.destination == cx.ifaces.mac(iface) {
                    add_client(cx, sender.into(), by(arp.sender_mac), now);
                }
                if let Some(beacon) = Beacon::parse(packet) {
                    self.beacon(cx, iface, &arp, &beacon, now, out);
                }
            }
            return Ok(Verdict::Host);
        }
        let arp = Arp::parse(packet).map_err(DropReason::Malformed)?;
        if cx.ifaces.is_own_mac(arp.sender_mac) {
            return Ok(Verdict::Host);
        }
        if claims {
            return self.foreign_claim(cx, sender.into(), by(arp.sender_mac), link, now);
        }
        if sender.is_unspecified() {
            // An ARP probe: another host is checking whether it can take the VIP (RFC 5227 §2.1.1).
            self.watch_claim(cx, target.into(), by(arp.sender_mac), now);
        }
        self.learn(cx, sender.into(), by(arp.sender_mac), now);
        add_client(cx, sender.into(), by(arp.sender_mac), now);
        if arp.operation == Operation::Reply || !is_to_us(cx.ifaces, iface, link) {
            return Ok(Verdict::Host);
        }
        let probe = &mut cx.ifaces.get_mut(iface).probe;
        probe.record_requester(sender.into());
        if cx.table.is_floating(target.into()) {
            return Ok(Verdict::Host);
        }
        let mut permit = cx.gate.permit(now, out)?;
        if is_stale(waited) {
            return Err(DropReason::Stale);
        }
        if !cx.table.may_claim(target.into()) || self.foreign_clusters.is_yielded(target.into()) {
            return Err(DropReason::NotActive);
        }
        cx.ifaces.get(iface).budget.spend(now);
        speaker::reply_to_arp(cx.ifaces.ours(iface), &arp, &mut permit);
        Ok(Verdict::Replied)
    }

    /// Handles an active ATM's beacon, and announces any VIP that the sender's cluster must yield.
    fn beacon<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        iface: IfaceId,
        arp: &Arp,
        beacon: &Beacon<'_>,
        now: Instant,
        out: &mut S,
    ) {
        let sender = Sender {
            rank: beacon.rank,
            address: beacon.address6.map_or(IpAddr::V4(arp.sender), IpAddr::V6),
            mac: arp.sender_mac,
        };
        for vip in beacon.vips() {
            if cx.table.is_vip_on(iface, vip)
                && self.foreign_clusters.record_beacon(vip, sender, now)
                && let Ok(mut permit) = cx.gate.permit(now, out)
            {
                for form in speaker::FORMS {
                    let claim = (vip, form);
                    speaker::announce_vip(
                        cx.ifaces,
                        cx.table,
                        claim,
                        now,
                        &mut permit,
                        cx.counters,
                    );
                }
            }
        }
    }

    /// Handles a neighbour solicitation or advertisement, the IPv6 counterpart of ARP.
    fn neighbour<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        frame: FrameInfo,
        packet: &[u8],
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let FrameInfo {
            iface,
            link,
            waited,
            ..
        } = frame;
        let is_vip = |address: Option<Ipv6Addr>| {
            address.is_some_and(|v6| cx.table.is_vip_on(iface, v6.into()))
        };
        let concerns_vip = is_vip(nd::target(packet)) || is_vip(ipv6::source(packet));
        let parsed = Ipv6::parse(packet).and_then(|packet| Neighbour::parse(&packet));
        let neighbour = match parsed {
            Ok(neighbour) if !cx.ifaces.is_own_mac(link.source) => neighbour,
            Err(malformed) if concerns_vip => return Err(DropReason::Malformed(malformed)),
            Ok(_) | Err(_) => return Ok(Verdict::Host),
        };
        let asks = neighbour.kind == nd::Kind::Solicitation;
        let speaker = if asks {
            neighbour.source
        } else {
            neighbour.target
        };
        let claimed = [neighbour.source, speaker].map(IpAddr::from);
        if let Some(vip) = claimed
            .into_iter()
            .find(|claimed| cx.table.is_vip_on(iface, *claimed))
        {
            let mac = neighbour.link.unwrap_or(link.source);
            return self.foreign_claim(cx, vip, L2Peer { mac, iface }, link, now);
        }
        if let Some(mac) = neighbour.link {
            self.learn(cx, speaker.into(), L2Peer { mac, iface }, now);
        } else if !asks {
            // The reply to a unicast solicitation may omit the link-layer address (RFC 4861
            // §7.2.4).
            let nic = cx.ifaces.get_mut(iface);
            nic.neighbours.confirm(speaker.into(), link.source, now);
            nic.atms.confirm(speaker.into(), link.source, now);
        }
        if !asks {
            let mac = link.source;
            cx.ifaces
                .record_reply(speaker.into(), L2Peer { mac, iface }, link.destination, now);
            let from = (speaker.into(), neighbour.link.unwrap_or(mac));
            self.tie_breaker.record_reply(cx.ifaces, from, frame, now);
        } else if concerns_vip {
            let probe = &mut cx.ifaces.get_mut(iface).probe;
            probe.record_requester(speaker.into());
        }
        if concerns_vip || link.destination == cx.ifaces.mac(iface) {
            let mac = neighbour.link.unwrap_or(link.source);
            add_client(cx, speaker.into(), L2Peer { mac, iface }, now);
        }
        if asks && neighbour.source.is_unspecified() && concerns_vip {
            // Duplicate address detection: another host wants to take the VIP (RFC 4862 §5.4.2).
            let mac = link.source;
            self.watch_claim(cx, neighbour.target.into(), L2Peer { mac, iface }, now);
        }
        if !asks
            || !concerns_vip
            || cx.table.is_floating(neighbour.target.into())
            || !(is_to_us(cx.ifaces, iface, link) || link.destination.is_group())
        {
            return Ok(Verdict::Host);
        }
        let mut permit = cx.gate.permit(now, out)?;
        if is_stale(waited) {
            return Err(DropReason::Stale);
        }
        let vip = neighbour.target.into();
        if !cx.table.may_claim(vip) || self.foreign_clusters.is_yielded(vip) {
            return Err(DropReason::NotActive);
        }
        let requester = if neighbour.source.is_unspecified() {
            None
        } else {
            Some((neighbour.link.unwrap_or(link.source), neighbour.source))
        };
        let (ours, target) = (cx.ifaces.ours(iface), neighbour.target);
        let router = cx.table.is_gateway(target.into());
        speaker::advertise(ours, target, router, requester, &mut permit);
        Ok(Verdict::Replied)
    }

    /// Updates the neighbour tables with an address seen in any ARP or neighbour discovery packet.
    fn learn(
        &mut self,
        cx: &mut Context<'_>,
        address: IpAddr,
        L2Peer { mac, iface }: L2Peer,
        now: Instant,
    ) {
        let nic = cx.ifaces.get_mut(iface);
        nic.neighbours.learn(address, mac, now);
        if nic.atms.learn(address, mac, now) {
            self.conflicts.forget(mac);
        }
    }

    /// Handles another host's claim of `vip`, and defends the address if this ATM owns it.
    fn foreign_claim(
        &mut self,
        cx: &mut Context<'_>,
        vip: IpAddr,
        by: L2Peer,
        link: Ethernet,
        now: Instant,
    ) -> Result<Verdict, DropReason> {
        self.watch_claim(cx, vip, by, now);
        self.foreign_clusters.record_claim(vip, by.mac, now);
        let claimant = cx.ifaces.get(by.iface).atms.owner(by.mac);
        self.tie_breaker
            .record_claim((vip, cx.table.vips.len()), (by.mac, claimant), now);
        // This may be the owner's announcement, which the kernel should learn.
        if !cx.holds(vip, now) {
            return Ok(Verdict::Host);
        }
        if !self.foreign_clusters.is_yielded(vip) {
            // Another ATM may be this one's successor, if this host's clock stood still. Contest it
            // only under a lease that is renewed from now on. If it is a backup, it relays
            // meanwhile (ADR-0057).
            let at = match (claimant, cx.gate.lease()) {
                (Claimant::Atm(_), Some(lease)) => lease.until,
                _ => now,
            };
            self.speaker
                .defend(vip, link.destination.is_group(), now, at);
        }
        Err(DropReason::ForeignClaim)
    }

    /// Records another host's claim of `vip`, or its probe for `vip`, if that is an address
    /// conflict.
    ///
    /// The owner treats every claim as a conflict. The other ATMs ignore claims by ATMs, because an
    /// announcement can arrive before Raft reports the failover.
    fn watch_claim(
        &mut self,
        cx: &mut Context<'_>,
        vip: IpAddr,
        L2Peer { mac, iface }: L2Peer,
        now: Instant,
    ) {
        let active = cx.holds(vip, now);
        let atms = &cx.ifaces.get(iface).atms;
        let claimant = atms.owner(mac);
        let conflict = match claimant {
            Claimant::Foreign => !atms.is_departing(mac, now),
            Claimant::Atm(_) => active,
            Claimant::Unknown => active || !atms.has_remote_atms(),
        };
        if !conflict {
            return;
        }
        cx.counters.count_event(Event::ForeignClaim);
        if !self.conflicts.record_claim(vip, mac, claimant, now) {
            cx.counters.count_event(Event::ConflictIgnored);
        }
    }
}

/// Creates a neighbour entry for a host that resolves a VIP or addresses this ATM, because the ATM
/// will probably soon send to that host (RFC 826, RFC 4861 §7.2.3).
fn add_client(cx: &mut Context<'_>, address: IpAddr, L2Peer { mac, iface }: L2Peer, now: Instant) {
    if cx.table.is_on_link(address, iface) {
        let neighbours = &mut cx.ifaces.get_mut(iface).neighbours;
        neighbours.add_client(address, mac, now);
    }
}

fn is_to_us(ifaces: &Ifaces, iface: IfaceId, link: Ethernet) -> bool {
    link.destination == ifaces.mac(iface) || link.destination == MacAddr::BROADCAST
}
