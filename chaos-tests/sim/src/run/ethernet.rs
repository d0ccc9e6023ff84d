//! Carries the frames of the ATMs to servers, the tie-breaker, the router and other ATMs, and
//! checks that their senders hold a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dataplane_core::MacAddr;
use model::ha::lease::Lease;
use model::ids::Epoch;
use rand::prelude::*;

use super::{World, mix};
use crate::checker::{CONNECTIONS, FENCING, IFACES_TOGETHER};
use crate::configuration::{self, GATEWAY, ROUTER_MAC, SERVERS, TIE_BREAKER};
use crate::fault::{Fault, LinkFault};
use crate::frames::{self, FrameKind, Segment};
use crate::machine::IFACES;
use crate::shape::Method;

/// The MAC address of the host of [`Fault::ForeignOwner`].
const FOREIGN_MAC: MacAddr = MacAddr([2, 0, 0, 0, 3, 2]);

/// The faults that stop all frames from an ATM, and those that stop all frames to it.
const STOP_SENDING: [LinkFault; 3] = [LinkFault::NoCarrier, LinkFault::Silent, LinkFault::Mute];
const STOP_RECEIVING: [LinkFault; 3] = [LinkFault::NoCarrier, LinkFault::Silent, LinkFault::Deaf];

#[derive(Default)]
pub(super) struct Ethernet {
    /// The tie-breaker's replies that are on their way: the time of arrival, the ATM and the frame.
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
            for (at, frame) in self.atms[atm].machine.port(iface).take_sent() {
                mix(&mut self.fingerprint, at.as_nanos());
                mix(&mut self.fingerprint, frame.len() as u64);
                let kind = frames::classify(&frame);
                let needs_lease = match kind {
                    FrameKind::ArpRequest { .. } | FrameKind::Relayed { .. } => false,
                    FrameKind::Beacon => !self.shape.has_tie_breaker,
                    FrameKind::ArpClaim { address } => {
                        claimed.insert((iface, address));
                        true
                    }
                    FrameKind::Forwarded { segment, .. } => {
                        self.check_sender(atm, segment.host);
                        true
                    }
                    FrameKind::Misdirected { to, segment } => {
                        let message =
                            format!("{segment:?} went to {to} in a form that no server takes");
                        self.checker.report(CONNECTIONS, self.now(), message);
                        true
                    }
                    FrameKind::Reply { .. } | FrameKind::Reset { .. } | FrameKind::Other => true,
                };
                let held = [before, self.atms[atm].forwarding];
                if needs_lease && !held.iter().flatten().any(|lease| at < lease.until) {
                    let message = format!("atm{} transmitted without a lease: {kind:?}", atm + 1);
                    self.checker.report(FENCING, self.now(), message);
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

    /// Gives a frame that has left `atm` to its receivers.
    fn carry(&mut self, atm: usize, iface: usize, kind: FrameKind, frame: &[u8]) {
        for other in (0..self.atms.len()).filter(|other| *other != atm) {
            let is_meant = kind == FrameKind::Relayed { atm: other }
                || frames::is_arp_for(frame, configuration::atm_mac(other));
            if is_meant && self.passes(atm, other, iface) {
                self.deliver(other, iface, frame.to_vec());
            }
        }
        match kind {
            FrameKind::ArpRequest { target, sender } => {
                self.reply_to_arp(atm, iface, target, sender)
            }
            FrameKind::ArpClaim { address } => self.router.learn(address, atm),
            FrameKind::Forwarded { server, segment } => self.reach_server(atm, server, segment),
            FrameKind::Reply { client } => self.answer_probe(client),
            FrameKind::Reset { client } => self.connections.reset(client),
            FrameKind::Beacon
            | FrameKind::Misdirected { .. }
            | FrameKind::Relayed { .. }
            | FrameKind::Other => {}
        }
    }

    fn reach_server(&mut self, atm: usize, server: u8, segment: Segment) {
        let method = configuration::server_method(server);
        if method == Method::Tunnel && self.has(Fault::NoTunnels { atm }) {
            return;
        }
        if !configuration::is_prober(segment.client.0) {
            // Two owners may each choose a server for the same connection.
            let is_private = self.has_no_backup(atm) || self.promises.may_overlap();
            let only_at = is_private.then_some(atm);
            if let Err(message) = self
                .connections
                .arrived(self.now_ms, server, segment, only_at)
            {
                self.checker.report(CONNECTIONS, self.now(), message);
            }
        } else if self.has(Fault::DeadServer { server }) {
            // A dead server takes no new connections.
        } else if method != Method::Nat {
            self.answer_probe(segment.client);
        } else if let Some(gateway) = self.router.neighbour(GATEWAY) {
            let (mac, is_udp) = (
                configuration::atm_mac(gateway),
                self.shape.hosts[segment.host].is_udp,
            );
            self.deliver(
                gateway,
                1,
                frames::from_server(mac, server, segment, is_udp),
            );
        }
    }

    /// Checks that an ATM's first announcement in an epoch has the addresses of both interfaces.
    /// Later ones may defend a single address, and with node leases the addresses come one by one.
    fn check_claims(&mut self, atm: usize, claimed: &BTreeSet<(usize, Ipv4Addr)>) {
        let (shape, epoch) = (&self.shape, self.atms[atm].forwarding.map(|it| it.epoch));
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
            self.checker.report(IFACES_TOGETHER, self.now(), message);
        }
    }

    pub(super) fn deliver_late_replies(&mut self) {
        let (now_ms, late) = (self.now_ms, &mut self.ethernet.late_replies);
        for (_, atm, frame) in Vec::from_iter(late.extract_if(.., |reply| reply.0 <= now_ms)) {
            self.deliver(atm, 0, frame);
        }
    }

    pub(super) fn deliver(&mut self, atm: usize, iface: usize, frame: Vec<u8>) {
        if self.atms[atm].starts_at.is_none() && self.survives(atm, iface, &STOP_RECEIVING) {
            let machine = &self.atms[atm].machine;
            machine
                .port(iface)
                .deliver(machine.clock.at(self.now()), frame);
        }
    }

    /// Returns true if a frame gets from the router to the kernel of `atm`, and its reply back.
    pub(super) fn makes_round_trip(&mut self, atm: usize) -> bool {
        self.survives(atm, 0, &STOP_RECEIVING) && self.survives(atm, 0, &STOP_SENDING)
    }

    /// Decides whether one frame gets over a link, in the direction that `stoppers` stop.
    fn survives(&mut self, atm: usize, iface: usize, stoppers: &[LinkFault]) -> bool {
        let is_lossy = self.has_link_fault(atm, iface, &[LinkFault::Lossy]);
        !(self.has_link_fault(atm, iface, stoppers) || is_lossy && self.rng.random_ratio(1, 4))
    }

    pub(super) fn has_link_fault(&self, index: usize, on: usize, meant: &[LinkFault]) -> bool {
        self.suffers(|it| {
            matches!(it, Fault::Link { atm, iface, fault }
                if atm == index && iface.is_none_or(|it| it == on) && meant.contains(&fault))
        })
    }

    /// Returns true if an interface can both send and receive.
    pub(super) fn has_link(&self, atm: usize, iface: usize) -> bool {
        !self.has_link_fault(atm, iface, &STOP_SENDING)
            && !self.has_link_fault(atm, iface, &STOP_RECEIVING)
    }

    /// Returns true if frames from one ATM can reach another on an interface.
    pub(super) fn passes(&self, from: usize, to: usize, iface: usize) -> bool {
        !(self.has_link_fault(from, iface, &STOP_SENDING)
            || self.has_link_fault(to, iface, &STOP_RECEIVING)
            || self.has(Fault::Split { atm: from })
            || self.has(Fault::Split { atm: to }))
    }

    /// Returns true if frames pass between two ATMs, in both directions.
    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        (0..IFACES).any(|iface| self.passes(a, b, iface) && self.passes(b, a, iface))
    }

    pub(super) fn reaches_tie_breaker(&self, atm: usize) -> bool {
        let is_down =
            |fault| matches!(fault, Fault::TieBreakerDown { atms } if atms & (1 << atm) != 0);
        self.has_link(atm, 0) && !self.suffers(is_down)
    }

    pub(super) fn has_foreign_owner(&self) -> bool {
        self.has(Fault::ForeignOwner)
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
        for other in (0..self.atms.len()).filter(|other| *other != atm) {
            let is_floating = iface == 0
                && self.atms[other]
                    .machine
                    .kernel
                    .uses_address(target, self.now());
            let is_own = target == configuration::atm(other, iface) && !self.atms[other].is_off;
            if (is_own || is_floating)
                && self.passes(atm, other, iface)
                && self.passes(other, atm, iface)
            {
                owners.push(configuration::atm_mac(other));
            }
        }
        if iface == 0 {
            let is_foreign = target == configuration::vip(0) && self.has_foreign_owner();
            let cached = self
                .router
                .neighbour(target)
                .filter(|_| self.has(Fault::CachedArp));
            owners.extend(configuration::is_prober(target).then_some(ROUTER_MAC));
            owners.extend(is_foreign.then_some(FOREIGN_MAC));
            owners.extend(cached.filter(|it| *it != atm).map(configuration::atm_mac));
        }
        for mac in owners {
            self.deliver(atm, iface, reply(mac));
        }
    }

    fn reply_as_tie_breaker(&mut self, atm: usize, reply: Vec<u8>) {
        let (mut delay, mut interval) = (0, 0);
        for fault in self.faults() {
            if let Fault::SlowTieBreaker { delay_ms } = fault {
                delay = delay.max(delay_ms);
            } else if let Fault::LimitedArp { interval_ms } = fault {
                interval = interval.max(interval_ms);
            }
        }
        let last_ms = self.ethernet.replied_ms.get(&atm).copied().unwrap_or(0);
        if self.reaches_tie_breaker(atm) && last_ms + interval <= self.now_ms {
            self.ethernet.replied_ms.insert(atm, self.now_ms);
            self.ethernet
                .late_replies
                .push((self.now_ms + delay, atm, reply));
        }
    }
}
