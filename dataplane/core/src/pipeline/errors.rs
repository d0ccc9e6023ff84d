//! ICMP errors of our own: who sent a packet hears what is wrong with it, and not too often.

use std::net::IpAddr;
use std::ops::Deref;
use std::time::Duration;

use conf::Protocol;
use model::Instant;

use super::segment::Segment;
use super::{Forwarder, Received};
use crate::counters::Event;
use crate::gate::TxPermit;
use crate::icmp::reply::{self, Problem};
use crate::icmp::reset;
use crate::neighbour::ifaces::Exit;
use crate::{DropReason, Sink, Verdict};
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv6;

/// All of them together: the sustained rate is 100 a second, for a router must limit its errors (RFC 1812 §4.3.2.8);
/// the burst lets as many clients learn an MTU at once.
pub(super) const INTERVAL: Duration = Duration::from_millis(10);
pub(super) const BURST: u32 = 100;
/// Refusals: 1,000 a second, as a Linux host answers (`net.ipv4.icmp_msgs_per_sec`).
pub(super) const REFUSAL_INTERVAL: Duration = Duration::from_millis(1);
pub(super) const REFUSAL_BURST: u32 = 1000;

impl Forwarder {
    pub(super) fn too_big<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        packet: &Ip<B>,
        mtu: u16,
        frame: Received,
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
        if self.complain(packet, Problem::TooBig { mtu }, frame, now, permit) {
            Ok(Verdict::FragmentationNeeded)
        } else {
            Err(DropReason::PathTooNarrow)
        }
    }

    /// Tells who sent a packet what is wrong with it: a client in the name of the VIP it wrote to,
    /// a server behind NAT in that of its gateway, as a router would (RFC 1812 §4.3.2.4), or of the
    /// address of full NAT that it answers to. `false`: there is no such gateway, and nobody speaks
    /// in a client's name; or the way to the sender is not known.
    fn complain<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        packet: &Ip<B>,
        problem: Problem,
        frame: Received,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> bool {
        let to = packet.destination();
        let name = if self.routes.is_vip(to) {
            Some(to)
        } else {
            self.routes.gateway_of(to)
        };
        let Some(name) = name else { return false };
        let Some(exit) = self.back_to(packet.source(), frame, now) else {
            return false;
        };
        let identification = &mut self.reply_identification;
        reply::error(packet, problem, name, exit, identification, permit);
        true
    }

    /// A packet between a client and a server behind NAT has passed as many routers as it may.
    pub(super) fn time_exceeded<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        packet: &Ip<B>,
        frame: Received,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if !self.icmp_limit.take(now) {
            return Err(DropReason::IcmpLimited);
        }
        if self.complain(packet, Problem::TimeExceeded, frame, now, permit) {
            Ok(Verdict::TimeExceeded)
        } else {
            Err(DropReason::TtlExpired)
        }
    }
    /// Tells who sent a packet that nobody takes it, as a host with the VIP would: with an RST (RFC
    /// 9293 §3.10.7.1), or port unreachable (RFC 1122 §4.1.3.1). The packet is dropped all the
    /// same.
    #[cold]
    pub(super) fn refuse_sender<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        packet: &Ip<B>,
        segment: &Segment,
        frame: Received,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let silent = match self.labels.service {
            Some(service) => self
                .routes
                .service_of(service)
                .is_ok_and(|service| service.silent),
            None => self.routes.is_silent(packet.destination()),
        };
        let silent = silent || self.is_gateway_of_others(packet.destination(), frame.iface);
        if silent || segment.resets() || !self.refusal_limit.take(now) {
            return;
        }
        let Some(exit) = self.back_to(packet.source(), frame, now) else {
            return;
        };
        let identification = &mut self.reply_identification;
        let answered = match segment.protocol {
            Protocol::Tcp => reset::reset(packet, exit, identification, permit).is_ok(),
            Protocol::Udp => {
                let (problem, name) = (Problem::PortUnreachable, packet.destination());
                reply::error(packet, problem, name, exit, identification, permit);
                true
            }
        };
        if answered {
            self.counters.note(Event::RefusalSent);
        }
    }

    /// How the sender of a packet is answered: where its frame came from, unless an ATM passed it
    /// on; then as the kernel's routes say. `None`: that is not known yet, and was asked for.
    pub(super) fn back_to(
        &mut self,
        sender: IpAddr,
        frame: Received,
        now: Instant,
    ) -> Option<Exit> {
        if self.came_directly(frame) {
            return Some(self.ifaces.exit(frame.sender()));
        }
        let route = self.route_to_client(sender, None, now).ok()?;
        Some(Exit {
            iface: route.iface,
            ours: route.source,
            to: route.next_hop?,
        })
    }

    /// Whether a frame came from its sender, or from the sender's router: no ATM passed it on.
    pub(super) fn came_directly(&self, frame: Received) -> bool {
        let group = &self.ifaces.get(frame.iface).group;
        group.is_direct(frame.link.source)
    }
}
