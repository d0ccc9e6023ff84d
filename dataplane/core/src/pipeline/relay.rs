//! Relays frames that reach a backup because of a stale ARP entry. They are sent to the address's
//! owner on the interface where they arrived.
//!
//! A host that missed a failover keeps sending to the old ATM's MAC address. This affects packets
//! for a VIP and replies from servers behind NAT.
//!
//! Invariant: frames that came from an ATM are never relayed, so each is relayed at most once
//! (ADR-0063).

use std::net::IpAddr;
use std::time::Duration;

use dataplane_wire::{ethernet, ipv4, ipv6};
use model::Instant;

use super::Pipeline;
use super::emitter::{Emitter, Piece};
use crate::frame::{FrameInfo, Packet, is_stale};
use crate::gate;
use crate::link::L2Peer;
use crate::rewrite::{self, Egress, PlanError};
use crate::routing::Path;
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict};

/// The relay limit is 100,000 frames a second, in bursts of 10 ms. That covers a router with a
/// stale ARP entry, and is a fraction of what the engine can forward.
pub(super) const INTERVAL: Duration = Duration::from_micros(10);
pub(super) const BURST: u32 = 1000;

impl Pipeline {
    /// Relays a frame to its VIP's owner. If it cannot be relayed, returns `fenced` as the drop
    /// reason.
    pub(crate) fn relay_vip_frame<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut [u8],
        fenced: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Outcome {
        let routing = &self.routing;
        let nic = routing.ifaces.get(frame.iface);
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
        let mut packet = Packet::parse(packet, frame, now)?;
        // Filter before relaying: a dropped frame must not use up the limit, and the active ATM
        // cannot tell on which interface a relayed frame first arrived.
        routing.check_sender(&packet)?;
        if routing.is_spoofed_client(packet.source(), packet.destination(), frame) {
            return Err(DropReason::Martian);
        }
        self.relay_packet(&mut packet, fenced, out)
    }

    /// Relays a server's packet if `result` shows that this ATM has no valid lease. The server sent
    /// it here because of a stale ARP entry for its gateway.
    pub(super) fn relay_if_fenced<S: Sink>(
        &mut self,
        result: Outcome,
        packet: &mut Packet<'_>,
        out: &mut S,
    ) -> Outcome {
        match result {
            // The lease check failed before any rewriting, so the packet is still unmodified.
            Err(fenced @ (DropReason::NotActive | DropReason::LeaseExpired)) => {
                self.relay_packet(packet, fenced, out)
            }
            result => result,
        }
    }

    /// Relays a packet to the address's owner, or fails with `fenced` if none is available.
    pub(super) fn relay_packet<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        fenced: DropReason,
        out: &mut S,
    ) -> Outcome {
        let (ifaces, frame) = (&self.routing.ifaces, packet.frame);
        let nic = ifaces.get(frame.iface);
        let Some(mac) = nic.atms.relay_to(frame.link.source, packet.destination()) else {
            return Err(fenced);
        };
        let (iface, mtu) = (frame.iface, nic.interface.mtu);
        let hop = ifaces.hop(L2Peer { mac, iface });
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !self.relay_limit.take(packet.now) {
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
