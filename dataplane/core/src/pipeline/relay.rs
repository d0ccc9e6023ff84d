//! Stragglers: frames for a VIP, and answers of servers behind NAT, from who has not heard of a failover yet. A backup passes them to
//! the active ATM, on the interface by which they came.
//!
//! Invariant: what is passed on came from no ATM and goes to one, so it is passed on once (ADR-0010).

use std::time::Duration;

use dataplane_wire::ip::Ip;
use model::Instant;

use super::emitter::{Emitter, Piece};
use crate::frame::{Received, is_stale};
use crate::gate;
use crate::limiter::Limiter;
use crate::neighbour::ifaces::{Ifaces, L2Peer};
use crate::rewrite::{self, Egress, Refusal};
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
    pub(super) fn straggler<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        frame: Received,
        packet: &mut [u8],
        silent: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let side = ifaces.get(frame.iface);
        if frame.link.destination != side.interface.mac
            || side.group.relay_to(frame.link.source).is_none()
        {
            return Err(silent);
        }
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        let mut packet = Ip::parse_mut(packet).map_err(DropReason::Malformed)?;
        self.pass_on(ifaces, frame, &mut packet, silent, now, out)
    }

    /// What a server says goes to the active ATM where this one may not speak: its neighbour entry for the gateway is out of date.
    pub(super) fn or_pass_on<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        answered: Result<Verdict, DropReason>,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        match answered {
            // Without a voice the packet is as it came.
            Err(silent @ (DropReason::NotActive | DropReason::LeaseExpired)) => {
                self.pass_on(ifaces, frame, packet, silent, now, out)
            }
            answered => answered,
        }
    }

    /// Passes a packet to the active ATM that was addressed to this one, which may not speak because of `silent`.
    pub(super) fn pass_on<S: Sink>(
        &mut self,
        ifaces: &Ifaces,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        silent: DropReason,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let side = ifaces.get(frame.iface);
        let Some(mac) = side.group.relay_to(frame.link.source) else {
            return Err(silent);
        };
        let (iface, mtu) = (frame.iface, side.interface.mtu);
        let exit = ifaces.exit(L2Peer { mac, iface });
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !self.limit.take(now) {
            return Err(DropReason::RelayLimited);
        }
        let route = Egress {
            iface,
            source: exit.ours,
            next_hop: Some(exit.to),
            tunnel: None,
            mtu,
            outer_mtu: u16::MAX,
        };
        // It came over this very network: only a wrong MTU makes it so, and a backup tells nobody.
        let plan = rewrite::plan(packet, frame.offload, &route).map_err(Refusal::reason)?;
        gate::relay(exit, out, |permit| {
            let path = Path {
                route,
                translation: None,
            };
            let piece = Piece::WithHeader;
            // Only a tunnel header takes an identification, so this needs no state.
            Emitter::default().send(packet, plan, frame.offload, &path, piece, permit)
        })?;
        Ok(Verdict::Relayed)
    }
}
