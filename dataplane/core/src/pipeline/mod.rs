//! Forwards the packets of connections. `segment` handles packets from clients, and `reverse`
//! packets from servers. `affinity` chooses the server.
//!
//! On the hot path, values larger than a word are borrowed from their `Result`, or the function
//! that builds them is inlined. Copying such a value reads it in different chunk sizes than it was
//! just written in, which defeats the CPU's store forwarding (Intel 64 and IA-32 Optimization
//! Reference Manual §3.6.4; AMD is similar). A dozen such copies cost a third of the time per
//! packet.

mod emitter;
mod fragments;
mod held;
mod neighbours;
mod outbound;
mod probes;
mod relay;
mod reports;
mod resets;
mod reverse;
mod segment;
#[cfg(test)]
mod tests;

use std::ops::Deref;

use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use crate::affinity::{Affinity, ecmp, schedule};
use crate::flow::{Direction, Flow};
use crate::fragments::part::FragmentInfo;
use crate::frame::{FrameInfo, is_stale};
use crate::gate::{Gate, TxPermit};
use crate::icmp::IcmpResponder;
use crate::rewrite::{self, PlanError};
use crate::routing::{Path, Routing};
use crate::tracker::FlowTracker;
use crate::tracker::context::Context;
use crate::transport::{Segment, protocol};
use crate::{
    Counters, DropReason, Event, FlowLabels, Gso, HashSeed, Interface, Limits, Sink, Verdict,
};
use emitter::{Emitter, Piece};
use probes::Probes;
use relay::Relay;

/// Forwards the packets of connections, in both directions.
#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(crate) gate: Gate,
    pub(crate) routing: Routing,
    pub(crate) flows: FlowTracker,
    pub(crate) affinity: Affinity,
    icmp: IcmpResponder,
    probes: Probes,
    pub(crate) relay: Relay,
    pub(crate) reset_scan: Option<resets::ResetScan>,
    pub(crate) emitter: Emitter,
    pub(crate) labels: FlowLabels,
    pub(crate) counters: Counters,
}

impl Pipeline {
    pub(crate) fn new(interface: Interface, limits: &Limits, seed: &HashSeed) -> Self {
        Self {
            gate: Gate::default(),
            routing: Routing::new(interface),
            flows: FlowTracker::new(limits, seed),
            affinity: Affinity::new(),
            icmp: IcmpResponder::new(),
            probes: Probes::new(),
            relay: Relay::new(),
            reset_scan: None,
            emitter: Emitter::default(),
            labels: FlowLabels::default(),
            counters: Counters::default(),
        }
    }

    /// Borrows the policies and the state that they work on.
    #[inline(always)]
    pub(crate) const fn split(&mut self) -> (&mut Affinity, Context<'_>) {
        let cx = Context {
            gate: &self.gate,
            routing: &mut self.routing,
            flows: &mut self.flows,
            counters: &mut self.counters,
        };
        (&mut self.affinity, cx)
    }

    #[inline(always)]
    pub(crate) const fn context(&mut self) -> Context<'_> {
        self.split().1
    }

    #[inline(always)]
    pub(crate) fn is_ecmp(&self, flow: Flow) -> bool {
        self.routing.table.has_ecmp && self.flows.connections.owners.slot(flow.service()).is_some()
    }

    pub(crate) fn handle_vip_packet<S: Sink>(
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
        self.routing.check_sender(packet)?;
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
            Icmp::Error(quote) => self.forward_icmp_error(&quote, packet, frame, now, permit),
            Icmp::Other => Err(DropReason::UnsupportedIcmp),
        }
    }

    /// Forwards an ICMP error to the server that sent the quoted packet.
    fn forward_icmp_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Ip<&mut [u8]>,
        frame: FrameInfo,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if quote.source != packet.destination() {
            return Err(DropReason::UnsupportedIcmp);
        }
        if self.routing.table.blocked.contains(quote.destination) {
            return Err(DropReason::ClientBlocked);
        }
        let protocol = protocol(quote.protocol).ok_or(DropReason::UnsupportedIcmp)?;
        let client = (quote.destination, quote.destination_port);
        let vip = (quote.source, quote.source_port);
        let flow = self.lookup_flow(client, vip, protocol, false)?;
        self.check_allowed(flow, false)?;
        let binding = match self.flows.connections.find(flow) {
            _ if self.is_ecmp(flow) => ecmp::binding(&self.context(), flow)?,
            Some(id) => self.flows.connections[id].usable_binding()?,
            None => {
                let hashed_server =
                    schedule::hashed_server_of_unknown(&self.routing.table, flow, now);
                hashed_server.ok_or(DropReason::NoConnection)?.into()
            }
        };
        let path = self.path_to_server(flow, binding)?;
        let translation = path
            .translation
            .map(|to| (to.without_source(), to.reversed()));
        self.emitter
            .send_error(quote, packet, frame, path.egress, translation, permit)
    }

    /// Like [`Context::adopt`], but uses the quota of the connection's policy.
    fn adopt(
        &mut self,
        flow: Flow,
        hashed_server: ServerId,
        syn: Option<u32>,
        now: Instant,
    ) -> Option<u32> {
        let is_ecmp = self.is_ecmp(flow);
        let (affinity, cx) = &mut self.split();
        let quota = if is_ecmp {
            &mut affinity.ecmp.adoptions
        } else {
            &mut affinity.exclusive.adoptions
        };
        cx.adopt(flow, hashed_server, syn, quota, now)
    }

    /// Rejects a dropped packet with a TCP reset or an ICMP error, unless `reject=silent` applies.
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

    /// Offers a connection to the kernel's fast path, after one of its packets.
    #[inline(always)]
    fn offer(&mut self, id: u32, direction: Direction, frame: FrameInfo, packet: &Ip<&mut [u8]>) {
        let fits = !packet.is_fragment() && !matches!(frame.offload.gso, Gso::Udp { .. });
        self.flows
            .connections
            .offer(id, direction, frame.iface, fits);
    }

    /// Sends a packet along `path`, or returns an ICMP error to its sender if it is too big.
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
