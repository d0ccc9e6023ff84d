//! Carries the frames of the ATMs to servers, the tie-breaker and other ATMs, and checks that their
//! senders hold a lease.

use std::net::Ipv4Addr;

use dataplane_core::MacAddr;
use model::lease::Lease;

use super::{World, mix};
use crate::checker::{CONNECTIONS, FENCING, IFACES_TOGETHER};
use crate::configuration::{self, Cluster, FLOATING, GATEWAY, TIE_BREAKER, VIP};
use crate::fault::Fault;
use crate::frames::{self, FrameKind};
use crate::machine::IFACES;

/// The MAC address of the host of [`Fault::ForeignOwner`].
const FOREIGN_MAC: MacAddr = MacAddr([2, 0, 0, 0, 3, 2]);

impl World<'_> {
    /// Delivers the frames that an ATM has sent, and checks that it held a lease where one is
    /// required. `before` is its lease in the previous step.
    pub(super) fn deliver_sent(&mut self, index: usize, before: Option<Lease>) {
        let mut claimed = Vec::new();
        for iface in 0..IFACES {
            for (at, frame) in self.atms[index].machine.port(iface).take_sent() {
                mix(&mut self.fingerprint, at.as_nanos());
                mix(&mut self.fingerprint, frame.len() as u64);
                for other in self.hearers(index) {
                    let is_up = self.atms[other].starts_at.is_none();
                    if is_up && frames::is_arp_for(&frame, configuration::atm_mac(other)) {
                        self.deliver(other, iface, frame.clone());
                    }
                }
                let kind = frames::classify(&frame);
                match kind {
                    FrameKind::ArpRequest { target, sender } => {
                        self.reply_to_arp(index, iface, target, sender);
                        continue;
                    }
                    FrameKind::Relayed { to } => {
                        let to = frames::atm_of(to).filter(|atm| *atm < self.atms.len());
                        if let Some(atm) = to.filter(|atm| self.are_connected(index, *atm)) {
                            self.deliver(atm, iface, frame);
                        }
                        continue;
                    }
                    FrameKind::Beacon if self.plan.cluster.has_tie_breaker() => continue,
                    FrameKind::Forwarded { to, segment } if self.has_link(index) => {
                        // Two owners may each choose a server for the same connection.
                        let is_private = self.has_no_backup(index) || self.promises.may_overlap();
                        let only_at = is_private.then_some(index);
                        let arrived = self.connections.arrived(self.now_ms, to, segment, only_at);
                        if let Err(message) = arrived {
                            self.checker.report(CONNECTIONS, self.now(), message);
                        }
                    }
                    FrameKind::Reset { client } if self.has_link(index) => {
                        self.connections.reset(client);
                    }
                    FrameKind::ArpClaim { address } => claimed.push((iface, address)),
                    FrameKind::Beacon
                    | FrameKind::Forwarded { .. }
                    | FrameKind::Reset { .. }
                    | FrameKind::Other => {}
                }
                if self.plan.cluster == Cluster::Holders
                    && matches!(kind, FrameKind::Forwarded { .. })
                {
                    self.check_sender(index);
                }
                let held = [before, self.atms[index].forwarding];
                if !held.iter().flatten().any(|lease| at < lease.until) {
                    let message = format!("atm{} transmitted without a lease: {kind:?}", index + 1);
                    self.checker.report(FENCING, self.now(), message);
                }
            }
        }
        claimed.dedup();
        // An ATM that hears another one claim an address defends just that address.
        let is_whole = claimed.is_empty() || claimed == [(0, VIP), (1, GATEWAY)];
        if !is_whole && self.plan.cluster == Cluster::Quorum {
            let message = format!(
                "atm{} claims only {claimed:?} (interface, address)",
                index + 1
            );
            self.checker.report(IFACES_TOGETHER, self.now(), message);
        }
    }

    pub(super) fn deliver_late_replies(&mut self) {
        let now_ms = self.now_ms;
        let due = self.late_replies.extract_if(.., |reply| reply.0 <= now_ms);
        for (_, atm, frame) in due.collect::<Vec<_>>() {
            self.deliver(atm, 0, frame);
        }
    }

    pub(super) fn deliver(&self, atm: usize, iface: usize, frame: Vec<u8>) {
        let machine = &self.atms[atm].machine;
        if self.has_link(atm) {
            let at = machine.clock.at(self.now());
            machine.port(iface).deliver(at, frame);
        }
    }

    pub(super) fn has_link(&self, index: usize) -> bool {
        !self.suffers(|fault| matches!(fault, Fault::LinkDown { atm, .. } if atm == index))
    }

    pub(super) fn reaches_tie_breaker(&self, atm: usize) -> bool {
        let is_down = |fault: Fault| matches!(fault, Fault::TieBreakerDown { atms, .. } if atms & (1 << atm) != 0);
        self.has_link(atm) && !self.suffers(is_down)
    }

    pub(super) fn has_foreign_owner(&self) -> bool {
        self.suffers(|fault| matches!(fault, Fault::ForeignOwner { .. }))
    }

    /// Returns true if frames pass between two ATMs.
    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        let splits =
            |fault: Fault| matches!(fault, Fault::Split { atm, .. } if atm == a || atm == b);
        self.has_link(a) && self.has_link(b) && !self.suffers(splits)
    }

    /// Returns the ATMs that get the ARP frames of `atm`.
    fn hearers(&self, atm: usize) -> Vec<usize> {
        let hears = |other: &usize| *other != atm && self.are_connected(atm, *other);
        let all = (0..self.atms.len()).filter(|_| self.plan.cluster != Cluster::Quorum);
        all.filter(hears).collect()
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
        if let Some(mac) = configuration::neighbour(iface, target) {
            self.deliver(atm, iface, reply(mac));
        } else if (iface, target) == (0, TIE_BREAKER.1) && self.reaches_tie_breaker(atm) {
            let delays = self.pending_heals.iter().filter_map(|heal| {
                let Fault::SlowTieBreaker { delay_ms, .. } = heal.fault else {
                    return None;
                };
                Some(delay_ms)
            });
            let at_ms = self.now_ms + delays.max().unwrap_or(0);
            self.late_replies.push((at_ms, atm, reply(TIE_BREAKER.0)));
        } else if (iface, target) == (0, VIP) && self.has_foreign_owner() {
            self.deliver(atm, iface, reply(FOREIGN_MAC));
        } else if (iface, target) == (0, FLOATING) {
            for other in self.hearers(atm) {
                if self.atms[other].machine.kernel.uses_address(self.now()) {
                    self.deliver(atm, iface, reply(configuration::atm_mac(other)));
                }
            }
        }
    }
}
