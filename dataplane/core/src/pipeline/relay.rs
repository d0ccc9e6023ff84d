//! Relays frames that reach a backup because of a stale ARP entry. They are sent to the address's
//! owner on the interface where they arrived.
//!
//! A host that missed a failover keeps sending to the old ATM's MAC address. This affects packets
//! for a VIP and replies from servers behind NAT.
//!
//! Invariant: frames that came from an ATM are never relayed, so each is relayed at most once
//! (ADR-0010).

use std::net::IpAddr;
use std::time::Duration;

use dataplane_wire::ip::Ip;
use dataplane_wire::{ethernet, ipv4, ipv6};
use model::Instant;

use super::emitter::{Emitter, Piece};
use crate::frame::{FrameInfo, is_stale};
use crate::gate;
use crate::limiter::Limiter;
use crate::link::L2Peer;
use crate::neighbour::ifaces::Ifaces;
use crate::rewrite::{self, Egress, PlanError};
use crate::routing::{Path, Routing};
use crate::{DropReason, Sink, Verdict};

/// The relay limit is 100,000 frames a second, in bursts of 10 ms. That covers a router with a
/// stale ARP entry, and is a fraction of what the engine can forward.
const RELAY_INTERVAL: Duration = Duration::from_micros(10);
const RELAY_BURST: u32 = 1000;

/// Relays frames to the active ATM at a limited rate.
#[derive(Debug)]
pub(crate) struct Relay {
    limit: Limiter,
}

impl Relay {
    pub(super) const fn new() -> Self {
        Self {
            limit: Limiter::new(RELAY_INTERVAL, RELAY_BURST),
        }
    }

    /// Relays a frame to its VIP's owner. If it cannot be relayed, returns `fenced` as the drop
    /// reason.
    pub(crate) fn relay_vip_frame<S: Sink>(
        &mut self,
        routing: &Routing,
        frame: FrameInfo,
        packet: &mut [u8],
        fenced: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let ifaces = &routing.ifaces;
        let nic = ifaces.get(frame.iface);
        let to = match frame.link.ethertype {
            ethernet::IPV4 => ipv4::destination(packet).map(IpAddr::V4),
            _ => ipv6::destination(packet).map(IpAddr::V6),
        };
        if frame.link.destination != nic.interface.mac
            || to.is_none_or(|to| nic.atms.relay_to(frame.link.source, to).is_none())
        {
            return Err(fenced);
        }
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        let mut packet = Ip::parse_mut(packet).map_err(DropReason::Malformed)?;
        // Filter before relaying: a dropped frame must not use up the limit, and the active ATM
        // cannot tell on which interface a relayed frame first arrived.
        routing.check_sender(&packet)?;
        if routing.is_spoofed_client(packet.source(), packet.destination(), frame) {
            return Err(DropReason::Martian);
        }
        self.relay_packet(ifaces, frame, &mut packet, fenced, now, out)
    }

    /// Relays a server's packet if `result` shows that this ATM has no valid lease. The server sent
    /// it here because of a stale ARP entry for its gateway.
    pub(super) fn relay_if_fenced<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        result: Result<Verdict, DropReason>,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        match result {
            // The lease check failed before any rewriting, so the packet is still unmodified.
            Err(fenced @ (DropReason::NotActive | DropReason::LeaseExpired)) => {
                self.relay_packet(ifaces, frame, packet, fenced, now, out)
            }
            result => result,
        }
    }

    /// Relays a packet to the address's owner, or fails with `fenced` if none is available.
    pub(super) fn relay_packet<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        fenced: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let nic = ifaces.get(frame.iface);
        let Some(mac) = nic.atms.relay_to(frame.link.source, packet.destination()) else {
            return Err(fenced);
        };
        let (iface, mtu) = (frame.iface, nic.interface.mtu);
        let hop = ifaces.hop(L2Peer { mac, iface });
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !self.limit.take(now) {
            return Err(DropReason::RelayLimited);
        }
        let egress = Egress {
            iface,
            source: hop.ours,
            next_hop: Some(hop.to),
            tunnel: None,
            mtu,
            outer_mtu: u16::MAX,
        };
        // The packet arrived on this link, so it is too big only if an MTU is misconfigured. A
        // backup sends no ICMP errors.
        let plan = rewrite::plan(packet, frame.offload, &egress).map_err(PlanError::reason)?;
        gate::relay(hop, out, |permit| {
            let path = Path {
                egress,
                translation: None,
            };
            let piece = Piece::WithHeader;
            // A new `Emitter` is enough, because its IP identification counter is used only for
            // tunnels.
            Emitter::default().send(packet, plan, frame.offload, &path, piece, permit)
        })?;
        Ok(Verdict::Relayed)
    }
}
