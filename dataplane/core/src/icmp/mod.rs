//! Generates the ATM's own replies: ICMP echo replies, ICMP errors and TCP resets.

mod reply;
pub(crate) mod reset;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use conf::Protocol;
use dataplane_wire::icmp::Icmp;
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv6;

use crate::flow::Flow;
use crate::fragments::DatagramKey;
use crate::fragments::part::FragmentInfo;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::limiter::SenderLimiter;
use crate::link::L2Hop;
use crate::rewrite;
use crate::routing::Routing;
use crate::transport::Segment;
use crate::verdict::Outcome;
use crate::{DropReason, Sink, Verdict};
use reply::IcmpError;

/// Each sender gets at most 100 time-exceeded errors a second (RFC 1812 §4.3.2.8).
const INTERVAL: Duration = Duration::from_millis(10);
const BURST: u32 = 100;
/// Each sender gets at most 1,000 rejections a second, which is enough for a proxy or a NAT router.
const REFUSAL_INTERVAL: Duration = Duration::from_millis(1);
const REFUSAL_BURST: u32 = 1000;
/// The number of fragmented echo requests that may be interleaved. A datagram's fragments nearly
/// always arrive together.
const ECHOES_MAX: usize = 16;

/// Replies to the sender of a packet, within rate limits.
#[derive(Debug)]
pub(crate) struct IcmpResponder {
    icmp_limit: SenderLimiter,
    refusal_limit: SenderLimiter,
    /// The IP identification used for the most recent ICMP message or TCP reset.
    identification: u32,
    /// The latest fragmented echo requests, newest first, each with the offset in bytes of its next
    /// fragment.
    echoes: VecDeque<(DatagramKey, usize)>,
}

impl IcmpResponder {
    pub(crate) fn new() -> Self {
        Self {
            icmp_limit: SenderLimiter::new(INTERVAL, BURST),
            refusal_limit: SenderLimiter::new(REFUSAL_INTERVAL, REFUSAL_BURST),
            identification: 0,
            echoes: VecDeque::new(),
        }
    }

    pub(crate) fn echo<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &mut Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let offload = packet.frame.offload;
        rewrite::finish(packet, offload)?;
        let hop = routing.reply_hop(packet)?;
        reply::echo(packet, hop, &mut self.identification, permit);
        Ok(Verdict::Replied)
    }

    /// Replies to one fragment of an echo request with the same fragment of the reply, so nothing
    /// is reassembled. The fragments must arrive in order. That keeps two clusters from sending a
    /// forged one back and forth.
    #[cold]
    pub(crate) fn echo_fragment<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &mut Packet<'_>,
        (key, part): (DatagramKey, FragmentInfo),
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let offset = usize::from(part.offset) * 8;
        let known = self.echoes.iter().position(|it| *it == (key, offset));
        let is_expected = match offset {
            0 => matches!(Icmp::parse(packet), Ok(Icmp::EchoRequest)),
            _ => known.and_then(|at| self.echoes.remove(at)).is_some(),
        };
        // The reply has no extension headers, so none may be among the fragmented data.
        if !is_expected || packet.payload().len() != part.len {
            return Err(DropReason::Fragment);
        }
        if part.more {
            self.echoes.truncate(ECHOES_MAX - 1);
            self.echoes.push_front((key, offset + part.len));
        }
        let hop = routing.reply_hop(packet)?;
        reply::echo_fragment(packet, (key, part), hop, permit);
        Ok(Verdict::Replied)
    }

    /// Resets a client, so that it reconnects to another server. Not rate-limited.
    pub(crate) fn reset<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let hop = routing.reply_hop(packet)?;
        reset::reset(packet, hop, &mut self.identification, permit)
            .map_err(DropReason::Malformed)?;
        Ok(Verdict::Reset)
    }

    /// Asks the sender of a SYN whether it still has an earlier connection on these ports. The
    /// reply needs no rate limit: it is no larger than the SYN, and replaces the server's.
    #[cold]
    pub(crate) fn challenge<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        number: u32,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let hop = routing.reply_hop(packet)?;
        reset::challenge(packet, number, hop, &mut self.identification, permit)
            .map_err(DropReason::Malformed)?;
        Ok(Verdict::Challenge)
    }

    /// Asks the sender of `packet` whether it still has its connection between these ports of the
    /// VIP and its own. The caller limits the rate.
    pub(crate) fn ask<S: Sink>(
        &mut self,
        packet: &Ip<&mut [u8]>,
        ports: (u16, u16),
        number: u32,
        hop: L2Hop,
        permit: &mut TxPermit<'_, S>,
    ) {
        reset::ask(packet, ports, number, hop, &mut self.identification, permit);
    }

    /// Makes the client of `flow` send a segment: it answers one outside its window with an ACK
    /// (RFC 9293 §3.10.7.4). The caller limits the rate.
    pub(crate) fn prompt<S: Sink>(
        &mut self,
        flow: Flow,
        vip: IpAddr,
        hop: L2Hop,
        permit: &mut TxPermit<'_, S>,
    ) {
        let mut buffer = [0; reset::BARE_LEN_MAX];
        if let Some(of_client) = reset::bare_reset(&mut buffer, (flow.client(), vip), flow, 0) {
            self.ask(&of_client, (flow.vip_port(), flow.port()), 0, hop, permit);
        }
    }

    /// Rejects a packet as a host would, with an RST (RFC 9293 §3.10.7.1) or with port unreachable
    /// (RFC 1122 §4.1.3.1). Returns whether a reply was sent.
    pub(crate) fn refuse<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        if segment.resets() || !self.refusal_limit.take(packet.source(), packet.now) {
            return false;
        }
        let Ok(hop) = routing.reply_hop(packet) else {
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

    /// Reports the path MTU to a sender. As in Linux, this is not rate-limited: a connection hangs
    /// without the message, and forged packets could use up any limit. The message is about as
    /// large as the smallest packet that causes it, so there is no amplification.
    pub(crate) fn send_too_big<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        mtu: u16,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        // IPv6 hosts ignore an MTU below 1280 (RFC 8200 §5).
        if packet.source().is_ipv6() && mtu < ipv6::MTU_MIN {
            return Err(DropReason::PathTooNarrow);
        }
        let sent = self.send_error(routing, packet, IcmpError::TooBig { mtu }, permit);
        sent.ok_or(DropReason::PathTooNarrow)?;
        Ok(Verdict::FragmentationNeeded)
    }

    /// Sends an ICMP time-exceeded error for a NAT packet whose TTL or hop limit has expired.
    pub(crate) fn send_time_exceeded<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        if !self.icmp_limit.take(packet.source(), packet.now) {
            return Err(DropReason::IcmpLimited);
        }
        let sent = self.send_error(routing, packet, IcmpError::TimeExceeded, permit);
        sent.ok_or(DropReason::TtlExpired)?;
        Ok(Verdict::TimeExceeded)
    }

    /// Sends an ICMP error to the sender of `packet`.
    ///
    /// The error's source address is the packet's destination, if that is a VIP or a full NAT
    /// address. Otherwise it is the servers' gateway address, as for a router (RFC 1812 §4.3.2.4).
    /// Returns `None` if there is no gateway, or if the sender is unreachable.
    fn send_error<S: Sink>(
        &mut self,
        routing: &mut Routing,
        packet: &Packet<'_>,
        problem: IcmpError,
        permit: &mut TxPermit<'_, S>,
    ) -> Option<()> {
        let (table, to) = (&routing.table, packet.destination());
        let vip = table.is_vip(to).then_some(to);
        let source = vip.or_else(|| table.gateway_of(to))?;
        let hop = routing.reply_hop(packet).ok()?;
        let identification = &mut self.identification;
        reply::error(packet, problem, source, hop, identification, permit);
        Some(())
    }
}
