//! Blocks the forwarder's output unless this ATM holds a valid lease (P1).
//!
//! Invariant: only this file calls [`Sink::transmit`], [`Sink::deliver`], [`Sink::relay`],
//! [`Sink::write`], [`Sink::share`] and [`Sink::commit_hash_table`]. Sending on behalf of a VIP
//! needs a [`TxPermit`], which exists only within a call whose `now` is before the lease's
//! deadline.
//!
//! Without the lease, an ATM can only resolve next hops from its own address ([`solicit`]), report
//! its role to the cluster ([`broadcast`], [`route_beacon`]), [`ping`] another ATM from its own
//! address, and pass packets to one ([`relay`]).

use std::net::{IpAddr, Ipv4Addr};

use dataplane_wire::arp::{Arp, Operation};
use dataplane_wire::beacon::MemberBeacon;
use dataplane_wire::{ethernet, nd, word};
use model::Instant;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ha::ownership::AddressRole;
use model::ids::{Epoch, ServerId, VirtualServiceId};
use model::lease::Lease;
use model::planted::{self, Bug};

use crate::link::L2Hop;
use crate::neighbour::UNRESOLVED;
use crate::table::services::ServiceTable;
use crate::{
    Counters, DatagramKey, DropReason, Event, FiveTuple, IfaceId, Interface, MacAddr, Sink,
    TsoParams,
};

/// The effect of setting the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseChange {
    /// The epoch is unchanged, or there is still no lease.
    None,
    /// This is the first lease of a newer epoch.
    NewEpoch,
    /// The lease was withdrawn.
    Gone,
}

/// Holds the lease, and issues permits while it is valid.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    lease: Option<Lease>,
    /// The newest epoch seen. Leases of older epochs are rejected.
    newest: Option<Epoch>,
    /// Set between installing a snapshot's table and loading the last of its connections.
    pub(crate) is_loading: bool,
    /// The addresses whose notes this ATM has yet to take over, sorted (ADR-0066).
    pub(crate) awaited: Vec<IpAddr>,
}

impl Gate {
    /// Replaces the lease, and returns what changed.
    pub(crate) fn set(&mut self, lease: Option<Lease>) -> LeaseChange {
        let lease = lease.filter(|lease| self.newest.is_none_or(|newest| lease.epoch >= newest));
        let Some(lease) = lease else {
            if planted::is(Bug::LeaseOff) {
                return LeaseChange::None;
            }
            return if self.lease.take().is_some() {
                LeaseChange::Gone
            } else {
                LeaseChange::None
            };
        };
        self.lease = Some(lease);
        if self.newest.replace(lease.epoch) == Some(lease.epoch) {
            LeaseChange::None
        } else {
            LeaseChange::NewEpoch
        }
    }

    /// Returns the lease that was set last, even if it has expired.
    pub(crate) const fn lease(&self) -> Option<Lease> {
        self.lease
    }

    pub(crate) const fn awaits_notes(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Succeeds if the lease is valid at `now`, and otherwise returns why this ATM is fenced.
    pub(crate) fn check_lease(&self, now: Instant) -> Result<(), DropReason> {
        let lease = self.lease.ok_or(DropReason::NotActive)?;
        if now < lease.until || planted::is(Bug::LeaseOff) {
            Ok(())
        } else {
            Err(DropReason::LeaseExpired)
        }
    }

    /// Succeeds if this ATM may send for `address` at `now`, and otherwise returns why not.
    #[inline]
    pub(crate) fn check_role(
        &self,
        table: &ServiceTable,
        address: IpAddr,
        now: Instant,
    ) -> Result<(), DropReason> {
        let lacks_role = || self.is_loading || table.role(address) == AddressRole::None;
        if (!table.roles.has_all() && lacks_role()) || self.awaited.binary_search(&address).is_ok()
        {
            return Err(DropReason::NotActive);
        }
        self.check_lease(now)
    }

    /// Like [`check_role`](Self::check_role), but for the VIP of a service.
    #[inline]
    pub(crate) fn check_service(
        &self,
        table: &ServiceTable,
        service: VirtualServiceId,
        now: Instant,
    ) -> Result<(), DropReason> {
        if table.roles.has_all() && !self.awaits_notes() {
            return self.check_lease(now);
        }
        self.check_role(table, table.service_of(service)?.vip, now)
    }

    /// Like [`check_role`](Self::check_role), for the address that received a server's packet:
    /// either a full NAT source address or the gateway.
    pub(crate) fn check_reverse_path(
        &self,
        table: &ServiceTable,
        destination: IpAddr,
        now: Instant,
    ) -> Result<(), DropReason> {
        let gateway = table
            .gateway_of(destination)
            .filter(|_| !table.is_vip(destination));
        self.check_role(table, gateway.unwrap_or(destination), now)
    }

    /// Returns a permit to send during this call, or why this ATM is fenced.
    pub(crate) fn permit<'a, S: Sink>(
        &self,
        now: Instant,
        out: &'a mut S,
    ) -> Result<TxPermit<'a, S>, DropReason> {
        self.check_lease(now).map(|()| TxPermit { out })
    }
}

/// Proof that the lease is valid at the `now` of the current call.
#[derive(Debug)]
pub(crate) struct TxPermit<'a, S> {
    out: &'a mut S,
}

impl<S: Sink> TxPermit<'_, S> {
    pub(crate) fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.out.transmit(iface, head, body);
    }

    #[must_use]
    pub(crate) fn transmit_tso(
        &mut self,
        iface: IfaceId,
        head: &[u8],
        body: &[u8],
        tso: TsoParams,
    ) -> bool {
        self.out.transmit_tso(iface, head, body, tso)
    }

    pub(crate) fn last_use(&self, key: &FiveTuple) -> Option<Instant> {
        self.out.last_use(key)
    }

    pub(crate) fn deliver(&mut self, head: &[u8], body: &[u8]) {
        self.out.deliver(head, body);
    }

    #[must_use]
    pub(crate) fn share(&mut self, key: ConnectionKey, change: EcmpChange, seen: u32) -> bool {
        self.out.share(key, change, seen)
    }

    #[must_use]
    pub(crate) fn watch(&mut self, service: VirtualServiceId, server: ServerId) -> bool {
        self.out.watch(service, server)
    }

    #[must_use]
    pub(crate) fn find_datagram(&mut self, key: DatagramKey) -> bool {
        self.out.find_datagram(key)
    }

    #[must_use]
    pub(crate) fn write(&mut self, change: ConnectionChange) -> bool {
        self.out.write(change)
    }

    #[must_use]
    pub(crate) fn mark_hashed(&mut self, service: VirtualServiceId) -> bool {
        self.out.mark_hashed(service)
    }

    #[must_use]
    pub(crate) fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool {
        self.out.commit_hash_table(service, version)
    }
}

/// Sends an ARP request or a neighbour solicitation for `target`, by unicast if its MAC address is
/// `known`. This needs no lease, because the source is the ATM's own address and not a VIP.
///
/// Does nothing if the interface has no address of that family.
pub(crate) fn solicit<S: Sink>(
    iface: IfaceId,
    interface: &Interface,
    target: IpAddr,
    known: Option<MacAddr>,
    out: &mut S,
    counters: &mut Counters,
) {
    match target {
        IpAddr::V4(target) => {
            let Some(sender) = interface.address else {
                return;
            };
            let request = Arp {
                operation: Operation::Request,
                sender_mac: interface.mac,
                sender,
                target_mac: MacAddr::ZERO,
                target,
            };
            let request = request.frame(known.unwrap_or(MacAddr::BROADCAST));
            out.transmit(iface, &request, &[]);
            counters.count_event(Event::ArpRequest);
        }
        IpAddr::V6(target) => {
            let Some(source) = interface.link_local.or(interface.address6) else {
                return;
            };
            let solicitation = nd::solicitation(interface.mac, source, target, known);
            out.transmit(iface, &solicitation, &[]);
            counters.count_event(Event::NeighbourSolicitation);
        }
    }
}

/// Sends an ICMP echo request to another ATM. Like [`solicit`], this needs no lease.
pub(crate) fn ping<S: Sink>(
    iface: IfaceId,
    interface: &Interface,
    atm: (MacAddr, Ipv4Addr),
    out: &mut S,
) {
    if let Some(source) = interface.address {
        let request = dataplane_wire::ping::request((interface.mac, source), atm);
        out.relay(iface, &request, &[]);
    }
}

/// Broadcasts `beacon` in an ARP request for `target`. Like [`solicit`], this needs no lease.
pub(crate) fn broadcast<S: Sink>(
    iface: IfaceId,
    interface: &Interface,
    beacon: &MemberBeacon,
    target: Ipv4Addr,
    out: &mut S,
    counters: &mut Counters,
) {
    let request = beacon.frame(interface.mac, interface.address, target);
    out.transmit(iface, &request, &[]);
    counters.count_event(Event::ArpRequest);
}

/// Sends `beacon` to the MAC address of a `router`, as an IP packet for another `atm`. Like
/// [`solicit`], this needs no lease. Does nothing if the interface has no address of that family.
pub(crate) fn route_beacon<S: Sink>(
    iface: IfaceId,
    interface: &Interface,
    beacon: &MemberBeacon,
    (router, atm): (MacAddr, IpAddr),
    out: &mut S,
) {
    let build = |own| beacon.routed_frame((interface.mac, own), (router, atm));
    if let Some(frame) = interface.addresses().find_map(build) {
        out.relay(iface, &frame, &[]);
    }
}

/// A sink that forwards all output except IP packets for [`UNRESOLVED`] next hops. The caller
/// queues those packets, and needs a new permit to send them.
#[derive(Debug)]
pub(crate) struct Resolving<'a, S> {
    out: &'a mut S,
    pub(crate) unresolved: Vec<(IfaceId, Vec<u8>)>,
}

impl<'a, S> Resolving<'a, S> {
    pub(crate) const fn new(out: &'a mut S) -> Self {
        Self {
            out,
            unresolved: Vec::new(),
        }
    }

    #[cold]
    fn keep(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.unresolved.push((iface, [head, body].concat()));
    }
}

impl<S: Sink> Sink for Resolving<'_, S> {
    #[inline(always)]
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        if is_unresolved(head) {
            self.keep(iface, head, body);
        } else {
            self.out.transmit(iface, head, body);
        }
    }

    fn transmit_tso(&mut self, iface: IfaceId, head: &[u8], body: &[u8], tso: TsoParams) -> bool {
        !is_unresolved(head) && self.out.transmit_tso(iface, head, body, tso)
    }

    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.out.relay(iface, head, body);
    }

    fn deliver(&mut self, head: &[u8], body: &[u8]) {
        self.out.deliver(head, body);
    }

    fn last_use(&self, key: &FiveTuple) -> Option<Instant> {
        self.out.last_use(key)
    }

    fn share(&mut self, key: ConnectionKey, change: EcmpChange, seen: u32) -> bool {
        self.out.share(key, change, seen)
    }

    fn find_datagram(&mut self, key: DatagramKey) -> bool {
        self.out.find_datagram(key)
    }

    fn watch(&mut self, service: VirtualServiceId, server: ServerId) -> bool {
        self.out.watch(service, server)
    }

    fn mark_hashed(&mut self, service: VirtualServiceId) -> bool {
        self.out.mark_hashed(service)
    }

    fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool {
        self.out.commit_hash_table(service, version)
    }

    fn write(&mut self, change: ConnectionChange) -> bool {
        self.out.write(change)
    }
}

#[inline(always)]
fn is_unresolved(head: &[u8]) -> bool {
    head.first_chunk::<{ ethernet::HEADER_LEN }>()
        .is_some_and(|link| link[..6] == UNRESOLVED.0 && word(link, 12) != ethernet::ARP)
}

/// Runs `send` with a permit that can only send IP packets to one other ATM. This needs no lease,
/// because nothing reaches a client or a server, and no sync record can be requested.
pub(crate) fn relay<S: Sink, T>(
    L2Hop { iface, ours, to }: L2Hop,
    out: &mut S,
    send: impl FnOnce(&mut TxPermit<'_, ToAtm<'_, S>>) -> T,
) -> T {
    let link = mac_addresses(to, ours);
    let mut to_atm = ToAtm { iface, link, out };
    send(&mut TxPermit { out: &mut to_atm })
}

/// A sink that can send only to one other ATM.
#[derive(Debug)]
pub(crate) struct ToAtm<'a, S> {
    iface: IfaceId,
    link: [u8; 12],
    out: &'a mut S,
}

impl<S: Sink> Sink for ToAtm<'_, S> {
    /// Discards frames for any other destination, and frames that are not IP.
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        let Some(link) = head.first_chunk::<{ ethernet::HEADER_LEN }>() else {
            return;
        };
        let is_ip = [ethernet::IPV4, ethernet::IPV6].contains(&word(link, 12));
        if iface == self.iface && link[..12] == self.link && is_ip {
            self.out.relay(iface, head, body);
        }
    }

    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.transmit(iface, head, body);
    }

    fn deliver(&mut self, _head: &[u8], _body: &[u8]) {}

    fn mark_hashed(&mut self, _service: VirtualServiceId) -> bool {
        false
    }

    fn commit_hash_table(&mut self, _service: VirtualServiceId, _version: u32) -> bool {
        false
    }

    fn write(&mut self, _change: ConnectionChange) -> bool {
        false
    }
}

fn mac_addresses(destination: MacAddr, source: MacAddr) -> [u8; 12] {
    let mut addresses = [0; 12];
    addresses[..6].copy_from_slice(&destination.0);
    addresses[6..].copy_from_slice(&source.0);
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Recorder;

    #[test]
    fn a_relay_reaches_another_atm_alone() {
        let [ours, atm, other] = [1, 2, 3].map(|last| MacAddr([2, 0, 0, 0, 0, last]));
        let frame = |destination: MacAddr, source: MacAddr, kind: [u8; 2]| {
            [&destination.0[..], &source.0, &kind, b"packet"].concat()
        };
        let mut out = Recorder::default();
        let iface = IfaceId(1);
        let hop = L2Hop {
            iface,
            ours,
            to: atm,
        };
        relay(hop, &mut out, |permit| {
            for bytes in [
                frame(other, ours, [8, 0]),
                frame(MacAddr::BROADCAST, ours, [8, 0]),
                frame(atm, other, [8, 0]),
                frame(atm, ours, [8, 6]),
                vec![2; 13],
            ] {
                permit.transmit(iface, &bytes, b"");
            }
            permit.deliver(&frame(atm, ours, [8, 0]), b"s data");
            permit.transmit(IfaceId(0), &frame(atm, ours, [8, 0]), b"s data");
            permit.transmit(iface, &frame(atm, ours, [8, 0]), b"s data");
        });
        assert!(out.frames.is_empty() && out.delivered.is_empty());
        assert_eq!(
            out.relayed,
            [frame(atm, ours, [8, 0])
                .iter()
                .chain(b"s data")
                .copied()
                .collect::<Vec<_>>()]
        );
    }
}
