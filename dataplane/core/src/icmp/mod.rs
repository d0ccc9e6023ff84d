//! The packets that the ATM sends back itself: echo replies, ICMP errors and TCP resets.

mod reply;
mod reset;

use std::ops::Deref;
use std::time::Duration;

use conf::Protocol;
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv6;
use model::Instant;

use crate::frame::FrameInfo;
use crate::gate::TxPermit;
use crate::limiter::Limiter;
use crate::rewrite;
use crate::routing::Routing;
use crate::transport::Segment;
use crate::{DropReason, Sink, Verdict};
use reply::IcmpError;

/// All of them together: the sustained rate is 100 a second, for a router must limit its errors (RFC 1812 §4.3.2.8);
/// the burst lets as many clients learn an MTU at once.
const INTERVAL: Duration = Duration::from_millis(10);
const BURST: u32 = 100;
/// Refusals: 1,000 a second, as a Linux host answers (`net.ipv4.icmp_msgs_per_sec`).
const REFUSAL_INTERVAL: Duration = Duration::from_millis(1);
const REFUSAL_BURST: u32 = 1000;

/// Replies to the sender of a packet, within rate limits.
#[derive(Debug)]
pub(crate) struct IcmpResponder {
    icmp_limit: Limiter,
    refusal_limit: Limiter,
    /// The last IP identification of an ICMP message or TCP reset.
    identification: u32,
}

impl IcmpResponder {
    pub(crate) const fn new() -> Self {
        Self {
            icmp_limit: Limiter::new(INTERVAL, BURST),
            refusal_limit: Limiter::new(REFUSAL_INTERVAL, REFUSAL_BURST),
            identification: 0,
        }
    }

    /// Replies to an echo request.
    pub(crate) fn echo<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &mut Ip<&mut [u8]>,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        rewrite::finish(packet, frame.offload)?;
        let hop = routing.reply_hop(packet.source(), frame, now);
        let hop = hop.ok_or(DropReason::NoNeighbour)?;
        reply::echo(packet, hop, &mut self.identification, permit);
        Ok(Verdict::Replied)
    }

    /// Resets a client whose server is down, so that it reconnects. Not rate-limited.
    pub(crate) fn reset<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Ip<&mut [u8]>,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let hop = routing.reply_hop(packet.source(), frame, now);
        let hop = hop.ok_or(DropReason::NoNeighbour)?;
        reset::reset(packet, hop, &mut self.identification, permit)
            .map_err(DropReason::Malformed)?;
        Ok(Verdict::Reset)
    }

    /// Rejects a packet as a host would, with an RST (RFC 9293 §3.10.7.1) or with port unreachable
    /// (RFC 1122 §4.1.3.1). Returns whether a reply was sent.
    pub(crate) fn refuse<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Ip<B>,
        segment: &Segment,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        if segment.resets() || !self.refusal_limit.take(now) {
            return false;
        }
        let Some(hop) = routing.reply_hop(packet.source(), frame, now) else {
            return false;
        };
        let identification = &mut self.identification;
        match segment.protocol {
            Protocol::Tcp => reset::reset(packet, hop, identification, permit).is_ok(),
            Protocol::Udp => {
                let (problem, source) = (IcmpError::PortUnreachable, packet.destination());
                reply::error(packet, problem, source, hop, identification, permit);
                true
            }
        }
    }

    pub(crate) fn send_too_big<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Ip<B>,
        mtu: u16,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        // Less than this is nothing that an IPv6 host would do (RFC 8200 §5).
        if matches!(packet, Ip::V6(_)) && mtu < ipv6::MTU_MIN {
            return Err(DropReason::PathTooNarrow);
        }
        if !self.icmp_limit.take(now) {
            return Err(DropReason::IcmpLimited);
        }
        if self.send_error(
            routing,
            packet,
            IcmpError::TooBig { mtu },
            frame,
            now,
            permit,
        ) {
            Ok(Verdict::FragmentationNeeded)
        } else {
            Err(DropReason::PathTooNarrow)
        }
    }

    /// A packet between a client and a server behind NAT has passed as many routers as it may.
    pub(crate) fn send_time_exceeded<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Ip<B>,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if !self.icmp_limit.take(now) {
            return Err(DropReason::IcmpLimited);
        }
        if self.send_error(routing, packet, IcmpError::TimeExceeded, frame, now, permit) {
            Ok(Verdict::TimeExceeded)
        } else {
            Err(DropReason::TtlExpired)
        }
    }

    /// Tells who sent a packet what is wrong with it: a client in the name of the VIP it wrote to,
    /// a server behind NAT in that of its gateway, as a router would (RFC 1812 §4.3.2.4), or of the
    /// address of full NAT that it answers to. `false`: there is no such gateway, and nobody speaks
    /// in a client's name; or the way to the sender is not known.
    fn send_error<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Ip<B>,
        problem: IcmpError,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        let to = packet.destination();
        let source = if routing.table.is_vip(to) {
            Some(to)
        } else {
            routing.table.gateway_of(to)
        };
        let Some(source) = source else { return false };
        let Some(hop) = routing.reply_hop(packet.source(), frame, now) else {
            return false;
        };
        let identification = &mut self.identification;
        reply::error(packet, problem, source, hop, identification, permit);
        true
    }
}
