//! The forwarder: the state of one ATM's packet path, and the decision on each frame.
//!
//! `receive` is the packet path; `control` has what comes from the replicated state and from the clock.
//!
//! On the packet path what is larger than a word is taken out of a `Result` by reference, or its maker is inlined. A copy is read in
//! other pieces than it was just written in, and then a processor cannot forward what it stored to who loads it, and waits (Intel 64 and
//! IA-32 Optimization Reference Manual §3.6.4; of AMD the same is true): a dozen such copies were a third of a decision's time.

mod control;
mod emitter;
mod flows;
mod fragments;
mod held;
mod offload;
mod outbound;
mod relay;
mod replacement;
mod reverse;
mod schedule;
mod segment;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::time::Duration;

use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;
use dataplane_wire::nd;
use dataplane_wire::{ipv4, ipv6};
use model::Instant;
use model::connections::{Binding, ConnectionKey};
use model::ids::{ServerId, VirtualServiceId};

use crate::announce::{Announcer, Context};
use crate::conntrack::{Flow, Load, Progress};
use crate::fragments::part::FragmentInfo;
use crate::frame::{FrameInfo, is_stale};
use crate::gate::{Gate, TxPermit};
use crate::icmp::IcmpResponder;
use crate::nat::Nat;
use crate::neighbour::ifaces::Nic;
use crate::rewrite::{self, PlanError};
use crate::routing::{Path, Routing};
use crate::transport::{Segment, protocol};
use crate::{
    Counters, DropReason, Event, FlowKey, Frame, IfaceId, Interface, Limits, MacAddr, Sink, Verdict,
};
use emitter::{Emitter, Piece};
use flows::FlowTracker;
use relay::Relay;

pub use replacement::Replacement;

/// Which virtual service and server a frame concerned, as far as its decision found out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FlowLabels {
    /// The virtual service it was for, or about.
    pub service: Option<VirtualServiceId>,
    /// The server it went to, would have gone to, or came from.
    pub server: Option<ServerId>,
}

/// Decides the fate of every frame of one ATM.
///
/// Owned by one thread. Emits only through the [`Sink`] of the call, and speaks for a VIP only while the lease is held
/// at the `now` of the call (P1).
#[derive(Debug)]
pub struct Forwarder {
    gate: Gate,
    routing: Routing,
    flows: FlowTracker,
    nat: Nat,
    announcer: Announcer,
    icmp: IcmpResponder,
    relay: Relay,
    emitter: Emitter,
    labels: FlowLabels,
    counters: Counters,
}

impl Forwarder {
    /// A forwarder on one interface, with an empty table and no lease: until both are given every frame is the host's.
    pub fn new(interface: Interface, limits: Limits) -> Self {
        Self {
            gate: Gate::default(),
            routing: Routing::new(interface),
            flows: FlowTracker::new(&limits),
            nat: Nat::default(),
            announcer: Announcer::default(),
            icmp: IcmpResponder::new(),
            relay: Relay::new(),
            emitter: Emitter::default(),
            labels: FlowLabels::default(),
            counters: Counters::default(),
        }
    }

    /// Adds the next interface. To be called before anything else; there can be 256.
    pub fn add_iface(&mut self, interface: Interface) {
        self.routing.ifaces.add(interface);
    }

    /// Decides the fate of one frame that came by `iface`, and acts on it. `waited`: how long the frame sat in the socket.
    ///
    /// The frame's bytes may be changed (a partial checksum is finished, an echo is turned round), also when the
    /// verdict is a drop.
    pub fn receive(
        &mut self,
        iface: IfaceId,
        frame: Frame<'_>,
        waited: Duration,
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        self.labels = FlowLabels::default();
        let verdict = self.classify(iface, frame, waited, now, out);
        self.counters.count(verdict, self.labels);
        verdict
    }

    /// What the frame of the last [`receive`](Self::receive) was about.
    pub const fn labels(&self) -> FlowLabels {
        self.labels
    }

    /// What happened so far.
    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Entries in the connection table, waiting ones included.
    pub fn connections(&self) -> usize {
        self.flows.connections.len()
    }

    /// Connections by virtual service and server.
    pub fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        self.flows.connections.loads()
    }

    /// How far a connection is; `None`: there is none. `last_use` is as [`Sink::last_use`].
    pub fn progress(
        &self,
        key: &ConnectionKey,
        now: Instant,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<Progress> {
        self.flows
            .connections
            .progress(Flow::from_key(key), now, last_use)
    }

    /// The Ethernet address of a next hop towards servers, if it is known.
    pub fn next_hop(&self, address: IpAddr) -> Option<MacAddr> {
        let known = |(_, nic): (IfaceId, &Nic)| {
            let position = nic.neighbours.position(address)?;
            nic.neighbours.mac(position)
        };
        self.routing.ifaces.iter().find_map(known)
    }

    /// Connections that wait for their record.
    pub const fn pending(&self) -> usize {
        self.flows.connections.pending()
    }

    fn classify(
        &mut self,
        iface: IfaceId,
        frame: Frame<'_>,
        waited: Duration,
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        let Some((link, packet)) = Ethernet::split(frame.bytes) else {
            return Verdict::Host;
        };
        let frame = FrameInfo {
            iface,
            link,
            offload: frame.offload,
            waited,
        };
        let (source, destination) = match link.ethertype {
            ethernet::IPV4 => (
                ipv4::source(packet).map(IpAddr::V4),
                ipv4::destination(packet).map(IpAddr::V4),
            ),
            ethernet::IPV6 if !nd::is_message(packet) => (
                ipv6::source(packet).map(IpAddr::V6),
                ipv6::destination(packet).map(IpAddr::V6),
            ),
            ethernet::ARP | ethernet::IPV6 => {
                let mut cx = Context {
                    ifaces: &mut self.routing.ifaces,
                    table: &self.routing.table,
                    gate: &self.gate,
                    counters: &mut self.counters,
                };
                return self.announcer.receive(&mut cx, frame, packet, now, out);
            }
            _ => return Verdict::Host,
        };
        let for_vip = destination.is_some_and(|destination| self.routing.table.is_vip(destination));
        let to_us = link.destination == self.routing.ifaces.mac(iface);
        if to_us
            && self.routing.table.may_be_reverse(source, packet)
            && let Ok(mut packet) = Ip::parse_mut(packet)
            && let Some(result) = self.handle_reverse(frame, &mut packet, now, out)
        {
            return result.unwrap_or_else(Verdict::Drop);
        }
        if !for_vip || !(to_us || link.destination.is_group()) {
            if to_us
                && self
                    .routing
                    .learn_path_mtu(&mut self.counters, source, destination, packet, now)
            {
                self.fast_path().invalidate_all();
            }
            return Verdict::Host;
        }
        let decided = match self.gate.permit(now, out) {
            Ok(mut permit) => self.handle_vip_packet(frame, packet, now, &mut permit),
            Err(fenced) => {
                self.relay
                    .relay_vip_frame(&self.routing.ifaces, frame, packet, fenced, now, out)
            }
        };
        decided.unwrap_or_else(Verdict::Drop)
    }

    fn handle_vip_packet<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut [u8],
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if frame.link.destination.is_group() {
            return Err(DropReason::LinkBroadcast);
        }
        let mut packet = Ip::parse_mut(packet);
        let packet = packet
            .as_mut()
            .map_err(|malformed| DropReason::Malformed(*malformed))?;
        if self.routing.table.is_martian(packet.source()) {
            return Err(DropReason::Martian);
        }
        if self.routing.table.blocked.contains(packet.source()) {
            return Err(DropReason::ClientBlocked);
        }
        if let Ip::V6(v6) = packet
            && v6.is_source_routed()
        {
            return Err(DropReason::SourceRoute);
        }
        if let Some(part) = FragmentInfo::locate(packet) {
            let verdict = self.handle_fragment(frame, packet, part, now, permit);
            self.flows.count_lost_fragments(&mut self.counters);
            return verdict;
        }
        if packet.protocol() != icmp::protocol(packet) {
            let segment = Segment::parse(packet)?;
            let decided = self.handle_segment(frame, packet, &segment, now, permit);
            if let Err(
                DropReason::NoService
                | DropReason::NoServer
                | DropReason::NoConnection
                | DropReason::ClientFull
                | DropReason::NatCollision,
            ) = decided
            {
                self.refuse_sender(packet, &segment, frame, now, permit);
            }
            return decided;
        }
        match Icmp::parse(packet).map_err(DropReason::Malformed)? {
            Icmp::EchoRequest
                if self
                    .routing
                    .is_foreign_gateway(packet.destination(), frame.iface) =>
            {
                Err(DropReason::UnsupportedIcmp)
            }
            Icmp::EchoRequest => self
                .icmp
                .echo(&mut self.routing, packet, frame, now, permit),
            Icmp::Error(quote) => self.forward_icmp_error(&quote, packet, frame, permit),
            Icmp::Other => Err(DropReason::UnsupportedIcmp),
        }
    }

    /// An error about what a server sent to a client goes to that server.
    fn forward_icmp_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Ip<&mut [u8]>,
        frame: FrameInfo,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if quote.source != packet.destination() {
            return Err(DropReason::UnsupportedIcmp);
        }
        let protocol = protocol(quote.protocol).ok_or(DropReason::UnsupportedIcmp)?;
        let client = (quote.destination, quote.destination_port);
        let vip = (quote.source, quote.source_port);
        let flow = self.lookup_flow(client, vip, protocol, false)?;
        let id = self
            .flows
            .connections
            .find(flow)
            .ok_or(DropReason::NoConnection)?;
        let path = self.path_to_server(flow, self.flows.connections.binding(id)?)?;
        let translation = path
            .translation
            .map(|to| (to.without_source(), to.reversed()));
        self.emitter
            .send_error(quote, packet, frame, path.egress, translation, permit)
    }

    /// Tells who sent a packet that nobody takes it, as a host with the VIP would: with an RST (RFC
    /// 9293 §3.10.7.1), or port unreachable (RFC 1122 §4.1.3.1). The packet is dropped all the
    /// same.
    #[cold]
    fn refuse_sender<B: Deref<Target = [u8]>, S: Sink>(
        &mut self,
        packet: &Ip<B>,
        segment: &Segment,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) {
        let silent = match self.labels.service {
            Some(service) => self
                .routing
                .table
                .service_of(service)
                .is_ok_and(|service| service.silent),
            None => self.routing.table.is_silent(packet.destination()),
        };
        let silent = silent
            || self
                .routing
                .is_foreign_gateway(packet.destination(), frame.iface);
        let routing = &mut self.routing;
        if !silent
            && self
                .icmp
                .refuse(routing, packet, segment, frame, now, permit)
        {
            self.counters.count_event(Event::RefusalSent);
        }
    }

    /// Returns the path from a connection's client to its server, and labels the frame with that
    /// server.
    #[inline(always)]
    fn path_to_server(&mut self, flow: Flow, binding: Binding) -> Result<Path, DropReason> {
        self.labels.server = Some(binding.server);
        self.routing.path(flow, binding)
    }

    /// Sends a packet on its way, or tells its sender that it is too big.
    fn transmit<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut Ip<&mut [u8]>,
        path: &Path,
        piece: Piece,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        match rewrite::plan(packet, frame.offload, &path.egress) {
            Ok(plan) => {
                self.emitter
                    .send(packet, plan, frame.offload, path, piece, permit)?;
                Ok(path.egress.verdict())
            }
            Err(PlanError::TooBig) => self.icmp.send_too_big(
                &mut self.routing,
                packet,
                path.egress.mtu,
                frame,
                now,
                permit,
            ),
            Err(PlanError::Drop(reason)) => Err(reason),
        }
    }
}
