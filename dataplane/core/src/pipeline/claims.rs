//! Claims of a VIP by others: watched by every ATM, defended by the active one.

use std::net::IpAddr;

use model::Instant;

use super::Forwarder;
use crate::counters::Event;
use crate::neighbour::atms::Claimant;
use crate::neighbour::ifaces::L2Peer;
use crate::{Conflict, DropReason, IfaceId, OtherAtms, Verdict};

impl Forwarder {
    /// The other ATMs on the network of an interface, and which of them is active, are these from now on.
    pub fn set_other_atms(&mut self, iface: IfaceId, others: OtherAtms, now: Instant) {
        let other_is_active = others.active.is_some() && self.gate.lease().is_none();
        if self.ifaces.get_mut(iface).group.set(others, now) && other_is_active {
            self.connections.forget_unrecorded();
            self.review_some();
        }
    }

    /// Asks the other ATMs on an interface for their Ethernet addresses, so that an interface that works receives
    /// something. Returns whether there is anybody to ask.
    pub fn ask_other_atms(&mut self, iface: IfaceId) -> bool {
        self.ifaces.get_mut(iface).group.want_all()
    }

    /// Who else claims a VIP, oldest first; bounded.
    pub fn conflicts(&self) -> &[Conflict] {
        self.conflicts.all()
    }

    /// Somebody says in an ARP packet or a neighbour discovery message of any kind that this station has `address`.
    pub(super) fn learn(&mut self, address: IpAddr, L2Peer { mac, iface }: L2Peer, now: Instant) {
        let side = self.ifaces.get_mut(iface);
        side.neighbours.learn(address, mac, now);
        if side.group.learn(address, mac, now) {
            self.conflicts.forget(mac);
        }
    }

    /// Somebody else says that it has `vip`.
    pub(super) fn foreign_claim(
        &mut self,
        vip: IpAddr,
        by: L2Peer,
        now: Instant,
    ) -> Result<Verdict, DropReason> {
        self.watch_claim(vip, by, now);
        // To a backup this may be the active ATM's announcement, and its own kernel may learn from it.
        if self.gate.may_speak(now).is_err() {
            return Ok(Verdict::Host);
        }
        self.speaker.defend(now);
        Err(DropReason::ForeignClaim)
    }

    /// Notes that somebody has `vip`, or is about to take it. While this ATM is the active one, everybody else's claim is a
    /// conflict. To a backup no ATM's is: which of them is the active one it may know a moment later than the wire does.
    pub(super) fn watch_claim(&mut self, vip: IpAddr, L2Peer { mac, iface }: L2Peer, now: Instant) {
        let active = self.gate.may_speak(now).is_ok();
        let group = &self.ifaces.get(iface).group;
        let claimant = group.owner(mac);
        let conflict = match claimant {
            Claimant::Foreign => true,
            Claimant::Atm(_) => active,
            Claimant::Unknown => active || !group.has_unknowable(),
        };
        if !conflict {
            return;
        }
        self.counters.note(Event::ForeignClaim);
        if !self.conflicts.heard(vip, mac, claimant, now) {
            self.counters.note(Event::ConflictIgnored);
        }
    }
}
