//! The packet pipeline: classifies each frame, looks up its connection, picks a server if the
//! connection is new, and sends the frame.
//!
//! [`Forwarder::receive`] is the entry point for frames. `control` handles input from the
//! replicated state and from the clock.
//!
//! On the hot path, values larger than a word are borrowed from their `Result`, or the function
//! that builds them is inlined. Copying such a value reads it in different chunk sizes than it was
//! just written in, which defeats the CPU's store forwarding (Intel 64 and IA-32 Optimization
//! Reference Manual §3.6.4; AMD is similar). A dozen such copies cost a third of the time per
//! packet.

pub(crate) mod emitter;
pub(crate) mod flows;
mod fragments;
mod handshakes;
mod held;
mod neighbours;
mod outbound;
mod relay;
mod reports;
mod reverse;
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

use crate::affinity::settle::HomeTimers;
use crate::affinity::{ecmp, exclusive};
use crate::announce::{Announcer, Context};
use crate::conntrack::{Flow, Load, Progress};
use crate::forwarder::floating::HostTraffic;
use crate::fragments::part::FragmentInfo;
use crate::frame::{FrameInfo, is_stale};
use crate::gate::{Gate, Resolving, TxPermit};
use crate::icmp::IcmpResponder;
use crate::limiter::Limiter;
use crate::nat::NatState;
use crate::neighbour::ifaces::Nic;
use crate::offload::fast_path::Direction;
use crate::offload::home_maps::Published;
use crate::rewrite::{self, PlanError};
use crate::routing::{Path, Routing};
use crate::transport::{Segment, protocol};
use crate::{
    Counters, DropReason, Event, FlowKey, Frame, HashSeed, IfaceId, Interface, Limits, MacAddr,
    Sink, Verdict, Volume,
};
use emitter::{Emitter, Piece};
use flows::FlowTracker;
use relay::Relay;

pub use crate::forwarder::replacement::Replacement;
pub use crate::offload::ClusterAddresses;
pub use crate::offload::home_maps::HomeMaps;
pub use reports::Report;

/// The virtual service and the server associated with a frame, if known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FlowLabels {
    pub service: Option<VirtualServiceId>,
    /// The server that the frame went to, would have gone to, or came from.
    pub server: Option<ServerId>,
}

/// Decides what happens to every frame that one ATM receives.
///
/// One thread owns it. All output goes to the [`Sink`] passed to each call, and it sends on behalf
/// of a VIP only if the lease is valid at that call's `now` (P1).
#[derive(Debug)]
pub struct Forwarder {
    pub(crate) gate: Gate,
    pub(crate) routing: Routing,
    pub(crate) flows: FlowTracker,
    pub(crate) home_timers: HomeTimers,
    pub(crate) published: Published,
    /// The quota for connections that get an entry without a handshake.
    pub(crate) adoptions: Limiter,
    pub(crate) shared_quotas: ecmp::Quotas,
    pub(crate) strays: ecmp::unmatched::Strays,
    /// Set from the table of a snapshot until its connections are loaded.
    pub(crate) is_loading: bool,
    pub(crate) nat: NatState,
    pub(crate) announcer: Announcer,
    pub(crate) icmp: IcmpResponder,
    relay: Relay,
    host_traffic: HostTraffic,
    pub(crate) emitter: Emitter,
    pub(crate) labels: FlowLabels,
    /// The direction of the current frame, for the counters.
    direction: Direction,
    pub(crate) counters: Counters,
}

impl Forwarder {
    /// Creates a forwarder with one interface, an empty table and no lease. Until a table is
    /// installed, every frame is left to the host's kernel.
    pub fn new(interface: Interface, limits: Limits, seed: &HashSeed) -> Self {
        Self {
            gate: Gate::default(),
            routing: Routing::new(interface),
            flows: FlowTracker::new(&limits, seed),
            home_timers: HomeTimers::new(),
            published: Published::new(),
            adoptions: exclusive::adoption_quota(),
            shared_quotas: ecmp::Quotas::new(),
            strays: ecmp::unmatched::Strays::new(),
            is_loading: false,
            nat: NatState::default(),
            announcer: Announcer::default(),
            icmp: IcmpResponder::new(),
            relay: Relay::new(),
            host_traffic: HostTraffic::default(),
            emitter: Emitter::default(),
            labels: FlowLabels::default(),
            direction: Direction::ToServer,
            counters: Counters::default(),
        }
    }

    /// Adds another interface, up to 256 in all. Call this before any other method.
    pub fn add_iface(&mut self, interface: Interface) {
        self.routing.ifaces.add(interface);
    }

    /// Processes one frame from `iface`, counts it and returns its verdict. `waited` is the time
    /// that the frame spent in the socket.
    ///
    /// The frame's bytes may be modified, even if the verdict is a drop.
    pub fn receive(
        &mut self,
        iface: IfaceId,
        frame: Frame<'_>,
        waited: Duration,
        now: Instant,
        out: &mut impl Sink,
    ) -> Verdict {
        self.labels = FlowLabels::default();
        self.direction = Direction::ToServer;
        let volume = Volume::of_frame(&frame);
        let mut out = Resolving::new(out);
        let verdict = self.classify(iface, frame, waited, now, &mut out);
        if !out.unresolved.is_empty() {
            self.queue_unresolved(out.unresolved);
        }
        self.counters
            .count(verdict, self.labels, (self.direction, volume));
        verdict
    }

    /// Returns the labels of the frame last passed to [`receive`](Self::receive).
    pub const fn labels(&self) -> FlowLabels {
        self.labels
    }

    pub const fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the number of connections in the table, including pending ones.
    pub const fn connections(&self) -> usize {
        self.flows.connections.entries.len()
    }

    /// Returns the connection counts by virtual service and server. An ATM that is not active
    /// cannot tell open connections from closed ones, so it counts all of them as idle.
    pub fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        let mut loads = self.flows.connections.loads.all();
        if self.gate.lease().is_none() {
            for load in loads.values_mut() {
                load.idle += std::mem::take(&mut load.live);
            }
        }
        loads
    }

    /// Returns the state and age of a connection, if it exists. For `last_use`, see
    /// [`Sink::last_use`].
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

    /// Lists the connections among `count` entries of the table, except those of a shared address
    /// that only other ATMs forward. Start at 0. One that opens between two calls may be missed.
    pub fn list_connections(&self, from: usize, count: usize) -> crate::Listing {
        self.flows.connections.entries.list(from, count)
    }

    /// Returns the MAC address of a next hop towards servers, if it is resolved.
    pub fn next_hop(&self, address: IpAddr) -> Option<MacAddr> {
        let known = |(_, nic): (IfaceId, &Nic)| {
            let position = nic.neighbours.position(address)?;
            nic.neighbours.mac(position)
        };
        self.routing.ifaces.iter().find_map(known)
    }

    /// Returns the number of connections that are waiting for their sync record.
    pub const fn pending(&self) -> usize {
        self.flows.connections.backlog.pending
    }

    /// The kernel withholds the TCP and UDP packets that would get [`Verdict::Host`] here. If this
    /// function needs more of them, extend [`cluster_addresses`](Self::cluster_addresses).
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
                let verdict = self.announcer.receive(&mut cx, frame, packet, now, out);
                self.apply_neighbour_changes(now, out);
                return verdict;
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
            self.direction = Direction::ToClient;
            return result.unwrap_or_else(Verdict::Drop);
        }
        if !for_vip || !(to_us || link.destination.is_group()) {
            if to_us
                && self.routing.learn_path_mtu(
                    &mut self.counters,
                    source,
                    destination,
                    frame,
                    packet,
                    now,
                )
            {
                self.fast_path().invalidate_all();
            }
            return Verdict::Host;
        }
        if let Some(vip) = destination
            && self.routing.table.is_floating(vip)
            && self.check_role(vip, now).is_ok()
            && self.host_traffic.includes(&self.routing.table, vip, packet)
        {
            return Verdict::Host;
        }
        if self.routing.ifaces.get(iface).neighbours.is_flooded()
            && let Some(source) = source
        {
            self.routing
                .solicit_sender(&mut self.counters, source, frame, now, out);
        }
        let role = match destination {
            Some(vip) if self.routing.table.roles.is_some() => self.check_role(vip, now),
            Some(_) | None => Ok(()),
        };
        let decided = match role.and_then(|()| self.gate.permit(now, out)) {
            Ok(mut permit) => self.handle_vip_packet(frame, packet, now, &mut permit),
            Err(fenced) => {
                self.relay
                    .relay_vip_frame(&self.routing, frame, packet, fenced, now, out)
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
            _ if self.is_shared(flow) => self.shared_binding(flow)?,
            Some(id) => self.flows.connections[id].usable_binding()?,
            None => {
                let home = self.home_of_unknown(flow, now);
                home.ok_or(DropReason::NoConnection)?.into()
            }
        };
        let path = self.path_to_server(flow, binding)?;
        let translation = path
            .translation
            .map(|to| (to.without_source(), to.reversed()));
        self.emitter
            .send_error(quote, packet, frame, path.egress, translation, permit)
    }

    /// Rejects a dropped packet with a TCP reset or an ICMP error, unless `reject=silent` applies.
    #[cold]
    pub(crate) fn refuse_sender<B: Deref<Target = [u8]>, S: Sink>(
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
    pub(crate) fn path_to_server(
        &mut self,
        flow: Flow,
        binding: Binding,
    ) -> Result<Path, DropReason> {
        self.labels.server = Some(binding.server);
        self.routing.path(flow, binding)
    }

    /// Sends a packet along `path`, or returns an ICMP error to its sender if it is too big.
    pub(crate) fn transmit<S: Sink>(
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
