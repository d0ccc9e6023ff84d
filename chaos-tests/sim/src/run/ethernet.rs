//! Carries the frames of the ATMs to servers, the tie-breaker, the router and other ATMs, and
//! checks that their senders hold a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dataplane_core::MacAddr;
use model::ids::Epoch;
use model::lease::Lease;
use rand::prelude::*;

use super::cluster::{STOP_RECEIVING, STOP_SENDING};
use super::{World, mix};
use crate::checker::{CONNECTIONS, FENCING, IFACES_TOGETHER};
use crate::configuration::{self, GATEWAY, ROUTER_MAC, SERVERS, TIE_BREAKER};
use crate::fault::{Fault, LinkFault};
use crate::frames::{self, FrameKind, Segment};
use crate::machine::IFACES;
use crate::shape::Method;

/// The MAC address of the host that claims the VIP during [`Fault::ForeignOwner`].
const FOREIGN_MAC: MacAddr = MacAddr([2, 0, 0, 0, 3, 2]);

/// The length of an Ethernet header and an ARP packet for IPv4 (RFC 826).
const ARP_FRAME_BYTES: usize = 42;

#[derive(Default)]
pub(super) struct Ethernet {
    /// The tie-breaker's replies and routed packets in flight, as (arrival time, ATM, frame).
    late_replies: Vec<(u64, usize, Vec<u8>)>,
    /// The time of the tie-breaker's last reply to each ATM.
    replied_ms: BTreeMap<usize, u64>,
    /// The epoch in which each ATM last announced an address.
    announced: BTreeMap<usize, Option<Epoch>>,
}

impl World<'_> {
    /// Delivers the frames that an ATM has sent, and checks that it held a lease where one is
    /// required. `before` is its lease in the previous step.
    pub(super) fn deliver_sent(&mut self, atm: usize, before: Option<Lease>) {
        let mut claimed = BTreeSet::new();
        for iface in 0..IFACES {
            for (at, frame) in self.cluster.atms[atm].machine.port(iface).take_sent() {
                mix(&mut self.fingerprint, at.as_nanos());
                mix(&mut self.fingerprint, frame.len() as u64);
                let kind = frames::classify(&frame);
                let needs_lease = match kind {
                    FrameKind::ArpRequest { .. } | FrameKind::Relayed { .. } => false,
                    FrameKind::Beacon | FrameKind::RoutedBeacon { .. } => {
                        !self.cluster.shape.has_tie_breaker
                    }
                    FrameKind::ArpClaim { address } => {
                        claimed.insert((iface, address));
                        true
                    }
                    FrameKind::Forwarded { segment, .. } => {
                        self.addresses
                            .check_sender(&mut self.checker, atm, segment.host);
                        true
                    }
                    FrameKind::Misdirected { to, segment } => {
                        let message =
                            format!("{segment:?} went to {to} in a form that no server takes");
                        self.checker.report(CONNECTIONS, message);
                        true
                    }
                    FrameKind::Reply { .. } | FrameKind::Reset { .. } | FrameKind::Other => true,
                };
                let held = [before, self.cluster.atms[atm].forwarding];
                if needs_lease && !held.iter().flatten().any(|lease| at < lease.until) {
                    let message = format!("atm{} transmitted without a lease: {kind:?}", atm + 1);
                    self.checker.report(FENCING, message);
                }
                if self.survives(atm, iface, &STOP_SENDING) {
                    self.carry(atm, iface, kind, &frame);
                }
            }
        }
        if !claimed.is_empty() {
            self.check_claims(atm, &claimed);
        }
    }

    /// Delivers a frame sent by `atm` to its receivers.
    fn carry(&mut self, atm: usize, iface: usize, kind: FrameKind, mut frame: &[u8]) {
        if self.cluster.faults.has(Fault::ShortArp) && frames::is_arp_for(frame, MacAddr::BROADCAST)
        {
            frame = &frame[..frame.len().min(ARP_FRAME_BYTES)];
        }
        for other in (0..self.cluster.atms.len()).filter(|other| *other != atm) {
            let is_meant = kind == FrameKind::Relayed { atm: other }
                || frames::is_arp_for(frame, configuration::atm_mac(other));
            if is_meant && self.cluster.faults.passes(atm, other, iface) {
                self.deliver(other, iface, frame.to_vec());
            }
        }
        match kind {
            FrameKind::ArpRequest { target, sender } => {
                self.reply_to_arp(atm, iface, target, sender)
            }
            FrameKind::RoutedBeacon { to } => self.route_as_tie_breaker(atm, to, frame),
            FrameKind::ArpClaim { address } => self.router.learn(address, atm),
            FrameKind::Forwarded { server, segment } => self.reach_server(atm, server, segment),
            FrameKind::Reply { client, host } => self.reply_to(client, host),
            FrameKind::Reset { client } => self.connections.reset(client),
            FrameKind::Beacon
            | FrameKind::Misdirected { .. }
            | FrameKind::Relayed { .. }
            | FrameKind::Other => {}
        }
    }

    fn reach_server(&mut self, atm: usize, server: u8, segment: Segment) {
        let now_ms = self.cluster.now_ms;
        tracing::debug!(now_ms, atm = atm + 1, server, ?segment, "forwarded");
        let method = configuration::server_method(server);
        if method == Method::Tunnel && self.cluster.faults.has(Fault::NoTunnels { atm }) {
            return;
        }
        if configuration::is_client(segment.client.0) {
            // While two ATMs own the address, each may choose a server for the same connection.
            let is_private = self.cluster.has_no_backup(atm) || self.promises.may_overlap();
            let only_at = is_private.then_some(atm);
            if let Err(message) = self.connections.arrived(now_ms, server, segment, only_at) {
                self.checker.report(CONNECTIONS, message);
            }
        } else if self.cluster.faults.has(Fault::DeadServer { server }) {
            // A dead server takes no new connections.
        } else if method != Method::Nat {
            self.reply_to(segment.client, segment.host);
        } else if let Some(gateway) = self.router.neighbour(GATEWAY) {
            let mac = configuration::atm_mac(gateway);
            let is_udp = self.cluster.shape.hosts[segment.host].is_udp;
            let reply = frames::from_server(mac, server, segment, is_udp);
            self.deliver(gateway, 1, reply);
        }
    }

    /// Checks that an ATM's first announcement in an epoch covers both interfaces. Later ones may
    /// defend a single address, and with node leases the addresses are announced one at a time.
    fn check_claims(&mut self, atm: usize, claimed: &BTreeSet<(usize, Ipv4Addr)>) {
        let shape = &self.cluster.shape;
        let epoch = self.cluster.atms[atm].forwarding.map(|it| it.epoch);
        let is_first = self.ethernet.announced.insert(atm, epoch) != Some(epoch);
        let both = [(0, configuration::vip(0)), (1, GATEWAY)];
        if is_first
            && shape.hosts[0].uses(Method::Nat)
            && !(shape.hosts[0].is_routed() || shape.redraws || shape.needs_node_leases())
            && !both.iter().all(|it| claimed.contains(it))
        {
            let message = format!(
                "atm{} claims only {claimed:?} (interface, address)",
                atm + 1
            );
            self.checker.report(IFACES_TOGETHER, message);
        }
    }

    pub(super) fn deliver_late_replies(&mut self) {
        let (now_ms, late) = (self.cluster.now_ms, &mut self.ethernet.late_replies);
        for (_, atm, frame) in Vec::from_iter(late.extract_if(.., |reply| reply.0 <= now_ms)) {
            self.deliver(atm, 0, frame);
        }
    }

    pub(super) fn deliver(&mut self, atm: usize, iface: usize, frame: Vec<u8>) {
        if self.cluster.atms[atm].starts_at.is_none() && self.survives(atm, iface, &STOP_RECEIVING)
        {
            let machine = &self.cluster.atms[atm].machine;
            machine
                .port(iface)
                .deliver(machine.clock.at(self.cluster.now()), frame);
        }
    }

    /// Returns true if a frame can make a round trip between the router and `atm`'s kernel.
    pub(super) fn makes_round_trip(&mut self, atm: usize) -> bool {
        self.survives(atm, 0, &STOP_RECEIVING) && self.survives(atm, 0, &STOP_SENDING)
    }

    /// Decides whether a frame crosses a link. `stoppers` are the faults that block its direction.
    fn survives(&mut self, atm: usize, iface: usize, stoppers: &[LinkFault]) -> bool {
        let faults = &self.cluster.faults;
        let is_lossy = faults.has_link_fault(atm, iface, &[LinkFault::Lossy]);
        !(faults.has_link_fault(atm, iface, stoppers) || is_lossy && self.rng.random_ratio(1, 4))
    }

    /// Sends the replies of other hosts' kernels to an ARP request of `atm`.
    fn reply_to_arp(
        &mut self,
        atm: usize,
        iface: usize,
        target: Ipv4Addr,
        sender: (MacAddr, Ipv4Addr),
    ) {
        let reply = |mac| frames::arp_reply((mac, target), sender);
        if (iface, target) == (0, TIE_BREAKER.1) {
            return self.reply_as_tie_breaker(atm, reply(TIE_BREAKER.0));
        }
        let is_server = |it: &u8| {
            (configuration::server_iface(*it), configuration::server(*it)) == (iface, target)
        };
        let mut owners =
            Vec::from_iter((0..SERVERS).find(is_server).map(configuration::server_mac));
        for other in (0..self.cluster.atms.len()).filter(|other| *other != atm) {
            let is_floating = iface == 0 && self.cluster.uses_address(other, target);
            let is_own =
                target == configuration::atm(other, iface) && !self.cluster.atms[other].is_off;
            if (is_own || is_floating)
                && self.cluster.faults.passes(atm, other, iface)
                && self.cluster.faults.passes(other, atm, iface)
            {
                owners.push(configuration::atm_mac(other));
            }
        }
        if iface == 0 {
            let is_foreign =
                target == configuration::vip(0) && self.cluster.faults.has(Fault::ForeignOwner);
            let cached = self
                .router
                .neighbour(target)
                .filter(|_| self.cluster.faults.has(Fault::CachedArp));
            owners.extend(configuration::is_prober(target).then_some(ROUTER_MAC));
            owners.extend(is_foreign.then_some(FOREIGN_MAC));
            owners.extend(cached.filter(|it| *it != atm).map(configuration::atm_mac));
        }
        for mac in owners {
            self.deliver(atm, iface, reply(mac));
        }
    }

    /// Passes on a packet of `atm`. It takes up to twice as long as a reply, so it may arrive after
    /// the reply to a later request, and after a later packet.
    fn route_as_tie_breaker(&mut self, atm: usize, address: Ipv4Addr, frame: &[u8]) {
        let to = (0..self.cluster.atms.len()).find(|it| configuration::atm(*it, 0) == address);
        if let Some(to) = to.filter(|to| self.cluster.faults.routes(atm, *to)) {
            let longest = 2 * self.tie_breaker_delay_ms() + 2;
            let at = self.cluster.now_ms + self.rng.random_range(0..=longest);
            let frame = frames::route(frame, configuration::atm_mac(to));
            self.ethernet.late_replies.push((at, to, frame));
        }
    }

    fn tie_breaker_delay_ms(&self) -> u64 {
        self.cluster.faults.largest(|fault| {
            let Fault::SlowTieBreaker { delay_ms } = fault else {
                return None;
            };
            Some(delay_ms)
        })
    }

    fn reply_as_tie_breaker(&mut self, atm: usize, reply: Vec<u8>) {
        let (now_ms, delay) = (self.cluster.now_ms, self.tie_breaker_delay_ms());
        let interval = self.cluster.faults.largest(|fault| {
            let Fault::LimitedArp { interval_ms } = fault else {
                return None;
            };
            Some(interval_ms)
        });
        let last_ms = self.ethernet.replied_ms.get(&atm).copied().unwrap_or(0);
        if self.cluster.faults.reaches_tie_breaker(atm) && last_ms + interval <= now_ms {
            self.ethernet.replied_ms.insert(atm, now_ms);
            self.ethernet
                .late_replies
                .push((now_ms + delay, atm, reply));
        }
    }
}
