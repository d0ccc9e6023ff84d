//! Stragglers: frames for a VIP, and answers of servers behind NAT, from who has not heard of a failover yet. A backup passes them to
//! the active ATM, on the interface by which they came.
//!
//! Invariant: what is passed on came from no ATM and goes to one, so it is passed on once (ADR-0010).

use std::time::Duration;

use dataplane_wire::ip::Ip;
use model::Instant;

use super::emitter::{Emitter, Piece};
use crate::frame::{FrameInfo, is_stale};
use crate::gate;
use crate::limiter::Limiter;
use crate::neighbour::ifaces::{Ifaces, L2Peer};
use crate::rewrite::{self, Egress, PlanError};
use crate::routing::Path;
use crate::{DropReason, Sink, Verdict};

/// Frames passed on: 100,000 a second, what a router with a stale entry may bring of all clients, and a fraction of what an
/// engine forwards; the burst is that of 10 ms.
const RELAY_INTERVAL: Duration = Duration::from_micros(10);
const RELAY_BURST: u32 = 1000;

/// Relays frames to the active ATM at a limited rate.
#[derive(Debug)]
pub(super) struct Relay {
    limit: Limiter,
}

impl Relay {
    pub(super) const fn new() -> Self {
        Self {
            limit: Limiter::new(RELAY_INTERVAL, RELAY_BURST),
        }
    }

    /// A frame for a VIP while this ATM may not speak, because of `silent`.
    pub(super) fn relay_vip_frame<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        frame: FrameInfo,
        packet: &mut [u8],
        fenced: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let nic = ifaces.get(frame.iface);
        if frame.link.destination != nic.interface.mac
            || nic.atms.relay_to(frame.link.source).is_none()
        {
            return Err(fenced);
        }
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        let mut packet = Ip::parse_mut(packet).map_err(DropReason::Malformed)?;
        self.relay_packet(ifaces, frame, &mut packet, fenced, now, out)
    }

    /// What a server says goes to the active ATM where this one may not speak: its neighbour entry for the gateway is out of date.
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
            // Without a voice the packet is as it came.
            Err(fenced @ (DropReason::NotActive | DropReason::LeaseExpired)) => {
                self.relay_packet(ifaces, frame, packet, fenced, now, out)
            }
            result => result,
        }
    }

    /// Passes a packet to the active ATM that was addressed to this one, which may not speak because of `silent`.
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
        let Some(mac) = nic.atms.relay_to(frame.link.source) else {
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
        // It came over this very network: only a wrong MTU makes it so, and a backup tells nobody.
        let plan = rewrite::plan(packet, frame.offload, &egress).map_err(PlanError::reason)?;
        gate::relay(hop, out, |permit| {
            let path = Path {
                egress,
                translation: None,
            };
            let piece = Piece::WithHeader;
            // Only a tunnel header takes an identification, so this needs no state.
            Emitter::default().send(packet, plan, frame.offload, &path, piece, permit)
        })?;
        Ok(Verdict::Relayed)
    }
}
