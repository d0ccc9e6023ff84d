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

use dataplane_wire::icmp::{self, Icmp, Quote};
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use crate::affinity::{Affinity, ecmp, schedule};
use crate::flow::{Direction, Flow};
use crate::fragments::part::FragmentInfo;
use crate::frame::{FrameInfo, Packet, is_stale};
use crate::gate::{Gate, TxPermit};
use crate::icmp::IcmpResponder;
use crate::limiter::Limiter;
use crate::rewrite::{self, PlanError};
use crate::routing::{Path, Routing};
use crate::tracker::FlowTracker;
use crate::tracker::context::Context;
use crate::transport::{Segment, protocol};
use crate::verdict::Outcome;
use crate::{Counters, DropReason, Event, FlowLabels, Gso, HashSeed, Interface, Limits, Sink};
use emitter::{Emitter, Piece};
use probes::Probes;

/// Forwards the packets of connections, in both directions.
#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(crate) gate: Gate,
    pub(crate) routing: Routing,
    pub(crate) flows: FlowTracker,
    pub(crate) affinity: Affinity,
    icmp: IcmpResponder,
    probes: Probes,
    relay_limit: Limiter,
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
            relay_limit: Limiter::new(relay::INTERVAL, relay::BURST),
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
        let owners = self.flows.connections.owners();
        owners.has_ecmp && owners.slot(flow.service()).is_some()
    }

    pub(crate) fn handle_vip_packet<S: Sink>(
        &mut self,
        frame: FrameInfo,
        packet: &mut [u8],
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if frame.link.destination.is_group() {
            return Err(DropReason::LinkBroadcast);
        }
        let packet = &mut Packet::parse(packet, frame, now)?;
        self.routing.check_sender(packet)?;
        if let Some(part) = FragmentInfo::locate(packet) {
            let verdict = self.handle_fragment(packet, part, permit);
            self.flows.count_lost_fragments(&mut self.counters);
            return verdict;
        }
        if packet.protocol() != icmp::protocol(packet) {
            let segment = Segment::parse(packet)?;
            let decided = self.handle_segment(packet, &segment, permit);
            if let Err(
                DropReason::NoService
                | DropReason::NoServer
                | DropReason::ServersFull
                | DropReason::NoConnection
                | DropReason::ClientFull
                | DropReason::NatCollision,
            ) = decided
            {
                self.refuse_sender(packet, &segment, permit);
            }
            if let Err(reason) = decided {
                self.note_refusal(packet, &segment, reason);
            }
            return decided;
        }
        match Icmp::parse(packet).map_err(DropReason::Malformed)? {
            Icmp::EchoRequest if self.is_for_foreign_gateway(packet) => {
                Err(DropReason::UnsupportedIcmp)
            }
            Icmp::EchoRequest => self.icmp.echo(&mut self.routing, packet, permit),
            Icmp::Error(quote) => self.forward_icmp_error(&quote, packet, permit),
            Icmp::Other => Err(DropReason::UnsupportedIcmp),
        }
    }

    /// Forwards an ICMP error to the server that sent the quoted packet.
    fn forward_icmp_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Packet<'_>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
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
                    schedule::hashed_server_of_unknown(&self.routing.table, flow, packet.now);
                hashed_server.ok_or(DropReason::NoConnection)?.into()
            }
        };
        let path = self.path_to_server(flow, binding)?;
        let translation = path
            .translation
            .map(|to| (to.without_source(), to.reversed()));
        self.emitter
            .send_error(quote, packet, path.egress, translation, permit)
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
    fn refuse_sender<S: Sink>(
        &mut self,
        packet: &Packet<'_>,
        segment: &Segment,
        permit: &mut TxPermit<'_, S>,
    ) {
        let table = &self.routing.table;
        let is_silent = match self.labels.service {
            Some(service) => table.service_of(service).is_ok_and(|it| it.silent),
            None => table.is_silent(packet.destination()),
        };
        if !is_silent
            && !self.is_for_foreign_gateway(packet)
            && self.icmp.refuse(&mut self.routing, packet, segment, permit)
        {
            self.counters.count_event(Event::RefusalSent);
        }
    }

    #[cold]
    fn note_refusal(&mut self, packet: &Packet<'_>, segment: &Segment, reason: DropReason) {
        if let Some(service) = self.labels.service
            && segment.opens
            && reason.is_refusal()
        {
            let (client, now) = (packet.source(), packet.now);
            let flow = Flow::new(
                client,
                segment.source_port,
                service,
                segment.destination_port,
            );
            self.flows.refusals.count(client, reason, now);
            self.flows.connections.log_refusal(flow, reason, now);
        }
    }

    fn is_for_foreign_gateway(&self, packet: &Packet<'_>) -> bool {
        let (to, iface) = (packet.destination(), packet.frame.iface);
        self.routing.is_foreign_gateway(to, iface)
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
    fn offer(&mut self, id: u32, direction: Direction, packet: &Packet<'_>) {
        let fits = !packet.is_fragment() && !matches!(packet.frame.offload.gso, Gso::Udp { .. });
        self.flows
            .connections
            .offer(id, direction, packet.frame.iface, fits);
    }

    /// Sends a packet along `path`, or returns an ICMP error to its sender if it is too big.
    fn transmit<S: Sink>(
        &mut self,
        packet: &mut Packet<'_>,
        path: &Path,
        piece: Piece,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let (offload, egress) = (packet.frame.offload, &path.egress);
        match rewrite::plan(packet, offload, egress) {
            Ok(plan) => self
                .emitter
                .send(packet, plan, offload, path, piece, permit)?,
            Err(error) => return self.bounce(packet, error, egress.mtu, permit),
        }
        Ok(egress.verdict())
    }

    /// Drops a packet that cannot be sent, and tells its sender if it exceeds `mtu`.
    fn bounce<S: Sink>(
        &mut self,
        packet: &Packet<'_>,
        error: PlanError,
        mtu: u16,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let routing = &mut self.routing;
        match error {
            PlanError::TooBig => self.icmp.send_too_big(routing, packet, mtu, permit),
            PlanError::Drop(reason) => Err(reason),
        }
    }

    fn time_exceeded(&mut self, packet: &Packet<'_>, permit: &mut TxPermit<impl Sink>) -> Outcome {
        let routing = &mut self.routing;
        self.icmp.send_time_exceeded(routing, packet, permit)
    }
}
