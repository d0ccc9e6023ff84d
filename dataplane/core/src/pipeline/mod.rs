//! The forwarder: the state of one ATM's packet path, and the decision on each frame.
//!
//! `receive` is the packet path; `control` has what comes from the replicated state and from the clock.
//!
//! On the packet path what is larger than a word is taken out of a `Result` by reference, or its maker is inlined. A copy is read in
//! other pieces than it was just written in, and then a processor cannot forward what it stored to who loads it, and waits (Intel 64 and
//! IA-32 Optimization Reference Manual §3.6.4; of AMD the same is true): a dozen such copies were a third of a decision's time.

mod claims;
mod control;
mod errors;
mod flow;
mod fragments;
mod held;
mod offload;
mod outbound;
mod path;
mod path_mtu;
mod relay;
mod replacement;
mod reverse;
mod segment;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use model::Instant;
use model::connections::ConnectionKey;
use model::ids::{ServerId, VirtualServiceId};
use model::planted::{self, Bug};

use crate::announce::conflicts::Conflicts;
use crate::announce::speaker::{self, Speaker};
use crate::conntrack::{Connections, Flow, Load, Progress};
use crate::counters::Counters;
use crate::fragments::part::Part;
use crate::fragments::{Bounds, Fragments};
use crate::frame::Offload;
use crate::gate::{Gate, TxPermit};
use crate::icmp::reply;
use crate::limiter::Limiter;
use crate::neighbour::ifaces::{Ifaces, L2Peer, Side};
use crate::rewrite;
use crate::routing::path_mtus::PathMtus;
use crate::table::services::ServiceTable;
use crate::{DropReason, FlowKey, Frame, IfaceId, Interface, Limits, MacAddr, Sink, Verdict};
use conf::Protocol;
use dataplane_wire::arp::{self, Arp, Operation};
use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::icmp::{self, Icmp, Quote};
use dataplane_wire::ip::Ip;
use dataplane_wire::ipv4;
use dataplane_wire::ipv6::{self, Ipv6};
use dataplane_wire::nd::{self, Neighbour};
pub use replacement::Replacement;
use segment::Segment;

/// A frame for a VIP that waited longer than this in the socket is thrown away. A running engine takes a frame within
/// a few milliseconds; one that waited 100 ms tells of a stopped process, and its TCP sends it again anyway (at 200 ms
/// at the soonest), perhaps through a successor that must not be contradicted by old packets.
pub const FRAME_AGE_MAX: Duration = Duration::from_millis(100);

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
    ifaces: Ifaces,
    gate: Gate,
    routes: ServiceTable,
    connections: Connections,
    fragments: Fragments<fragments::Decision>,
    path_mtus: PathMtus,
    /// A path has become narrower than rules of the fast path may say.
    rules_too_wide: bool,
    narrowing_limit: Limiter,
    speaker: Speaker,
    icmp_limit: Limiter,
    refusal_limit: Limiter,
    conflicts: Conflicts,
    relay_limit: Limiter,
    /// The last identification we gave to a header of our own: all of it to an IPv6 fragment, half of it to an IPv4 header (RFC 791 §3.1;
    /// unique enough, RFC 6864 §4.1).
    identification: u32,
    /// The last IP identification of an ICMP message or TCP reset.
    reply_identification: u32,
    /// The last port that full NAT gave out.
    next_port: u16,
    /// Where a held packet is changed on its way out.
    scratch: Vec<u8>,
    labels: FlowLabels,
    counters: Counters,
}

impl Forwarder {
    /// A forwarder on one interface, with an empty table and no lease: until both are given every frame is the host's.
    pub fn new(interface: Interface, limits: Limits) -> Self {
        Self {
            ifaces: Ifaces::new(interface),
            gate: Gate::default(),
            routes: ServiceTable::default(),
            connections: Connections::new(&limits),
            fragments: Fragments::new(Bounds::default()),
            path_mtus: PathMtus::default(),
            rules_too_wide: false,
            narrowing_limit: Limiter::new(path_mtu::NARROWING_INTERVAL, path_mtu::NARROWING_BURST),
            speaker: Speaker::default(),
            icmp_limit: Limiter::new(errors::INTERVAL, errors::BURST),
            refusal_limit: Limiter::new(errors::REFUSAL_INTERVAL, errors::REFUSAL_BURST),
            conflicts: Conflicts::default(),
            relay_limit: Limiter::new(relay::RELAY_INTERVAL, relay::RELAY_BURST),
            identification: 0,
            reply_identification: 0,
            next_port: 0,
            scratch: Vec::new(),
            labels: FlowLabels::default(),
            counters: Counters::default(),
        }
    }

    /// Adds the next interface. To be called before anything else; there can be 256.
    pub fn add_iface(&mut self, interface: Interface) {
        self.ifaces.add(interface);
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
        let verdict = self.decide(iface, frame, waited, now, out);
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
        self.connections.len()
    }

    /// Connections by virtual service and server.
    pub fn loads(&self) -> BTreeMap<(VirtualServiceId, ServerId), Load> {
        self.connections.loads()
    }

    /// How far a connection is; `None`: there is none. `last_use` is as [`Sink::last_use`].
    pub fn progress(
        &self,
        key: &ConnectionKey,
        now: Instant,
        last_use: impl Fn(&FlowKey) -> Option<Instant>,
    ) -> Option<Progress> {
        self.connections
            .progress(Flow::from_key(key), now, last_use)
    }

    /// The Ethernet address of a next hop towards servers, if it is known.
    pub fn next_hop(&self, address: IpAddr) -> Option<MacAddr> {
        let known = |(_, side): (IfaceId, &Side)| {
            let position = side.neighbours.position(address)?;
            side.neighbours.mac(position)
        };
        self.ifaces.iter().find_map(known)
    }

    /// Packets that wait for the record of their connection.
    #[cfg(test)]
    const fn held(&self) -> usize {
        self.connections.held()
    }

    /// Connections that wait for their record.
    pub const fn pending(&self) -> usize {
        self.connections.pending()
    }

    #[cfg(test)]
    fn sticky_clients(&self) -> usize {
        self.connections.sticky.len()
    }

    fn decide(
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
        let (source, destination) = match link.ethertype {
            ethernet::IPV4 => (
                ipv4::source(packet).map(IpAddr::V4),
                ipv4::destination(packet).map(IpAddr::V4),
            ),
            ethernet::IPV6 if nd::is_message(packet) => {
                return self
                    .neighbour(iface, link, packet, waited, now, out)
                    .unwrap_or_else(Verdict::Drop);
            }
            ethernet::IPV6 => (
                ipv6::source(packet).map(IpAddr::V6),
                ipv6::destination(packet).map(IpAddr::V6),
            ),
            ethernet::ARP => {
                return self
                    .arp(iface, link, packet, waited, now, out)
                    .unwrap_or_else(Verdict::Drop);
            }
            _ => return Verdict::Host,
        };
        let for_vip = destination.is_some_and(|destination| self.routes.is_vip(destination));
        let to_us = link.destination == self.ifaces.mac(iface);
        let frame = Received {
            iface,
            link,
            offload: frame.offload,
            waited,
        };
        if to_us
            && self.may_be_of_server(source, packet)
            && let Ok(mut packet) = Ip::parse_mut(packet)
            && let Some(answered) = self.answer(frame, &mut packet, now, out)
        {
            return answered.unwrap_or_else(Verdict::Drop);
        }
        if !for_vip || !(to_us || link.destination.is_group()) {
            if to_us {
                self.watch_path(source, destination, packet, now);
            }
            return Verdict::Host;
        }
        let decided = match self.gate.permit(now, out) {
            Ok(mut permit) => self.vip_packet(frame, packet, now, &mut permit),
            Err(silent) => self.straggler(frame, packet, silent, now, out),
        };
        decided.unwrap_or_else(Verdict::Drop)
    }

    fn arp<S: Sink>(
        &mut self,
        iface: IfaceId,
        link: Ethernet,
        packet: &[u8],
        waited: Duration,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let Some((sender, target)) = arp::addresses(packet) else {
            return Ok(Verdict::Host);
        };
        // A VIP of another interface is nobody's business here.
        let claims = self.is_vip_on(iface, sender.into());
        let asks = self.is_vip_on(iface, target.into());
        let by = |mac| L2Peer { mac, iface };
        if !claims && !asks {
            if let Ok(arp) = Arp::parse(packet)
                && !self.ifaces.are_ours(arp.sender_mac)
            {
                self.learn(sender.into(), by(arp.sender_mac), now);
            }
            return Ok(Verdict::Host);
        }
        let arp = Arp::parse(packet).map_err(DropReason::Malformed)?;
        if self.ifaces.are_ours(arp.sender_mac) {
            return Ok(Verdict::Host);
        }
        if claims {
            return self.foreign_claim(sender.into(), by(arp.sender_mac), now);
        }
        if sender.is_unspecified() {
            // Somebody wants to take the VIP, and looks whether it is free (RFC 5227 §2.1.1).
            self.watch_claim(target.into(), by(arp.sender_mac), now);
        }
        self.learn(sender.into(), by(arp.sender_mac), now);
        if arp.operation == Operation::Reply || !self.is_to_us(iface, link) {
            return Ok(Verdict::Host);
        }
        let mut permit = self.gate.permit(now, out)?;
        if is_stale(waited) {
            return Err(DropReason::Stale);
        }
        speaker::answer(self.ifaces.ours(iface), &arp, &mut permit);
        Ok(Verdict::Replied)
    }

    /// A neighbour solicitation or advertisement: ARP's part in IPv6.
    fn neighbour<S: Sink>(
        &mut self,
        iface: IfaceId,
        link: Ethernet,
        packet: &[u8],
        waited: Duration,
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let is_vip =
            |address: Option<Ipv6Addr>| address.is_some_and(|v6| self.is_vip_on(iface, v6.into()));
        let concerns_vip = is_vip(nd::target(packet)) || is_vip(ipv6::source(packet));
        let parsed = Ipv6::parse(packet).and_then(|packet| Neighbour::parse(&packet));
        let neighbour = match parsed {
            Ok(neighbour) if !self.ifaces.are_ours(link.source) => neighbour,
            Err(malformed) if concerns_vip => return Err(DropReason::Malformed(malformed)),
            Ok(_) | Err(_) => return Ok(Verdict::Host),
        };
        let asks = neighbour.kind == nd::Kind::Solicitation;
        let speaker = if asks {
            neighbour.source
        } else {
            neighbour.target
        };
        let claimed = [neighbour.source, speaker].map(IpAddr::from);
        if let Some(vip) = claimed
            .into_iter()
            .find(|claimed| self.is_vip_on(iface, *claimed))
        {
            let mac = neighbour.link.unwrap_or(link.source);
            return self.foreign_claim(vip, L2Peer { mac, iface }, now);
        }
        if let Some(mac) = neighbour.link {
            self.learn(speaker.into(), L2Peer { mac, iface }, now);
        } else if !asks {
            // Who was asked by unicast need not say its address again (RFC 4861 §7.2.4).
            let side = self.ifaces.get_mut(iface);
            side.neighbours.confirm(speaker.into(), link.source, now);
            side.group.confirm(speaker.into(), link.source, now);
        }
        if asks && neighbour.source.is_unspecified() && concerns_vip {
            // Somebody wants to take the VIP (RFC 4862 §5.4.2).
            let mac = link.source;
            self.watch_claim(neighbour.target.into(), L2Peer { mac, iface }, now);
        }
        if !asks || !concerns_vip || !(self.is_to_us(iface, link) || link.destination.is_group()) {
            return Ok(Verdict::Host);
        }
        let mut permit = self.gate.permit(now, out)?;
        if is_stale(waited) {
            return Err(DropReason::Stale);
        }
        let asker = if neighbour.source.is_unspecified() {
            None
        } else {
            Some((neighbour.link.unwrap_or(link.source), neighbour.source))
        };
        let (ours, target) = (self.ifaces.ours(iface), neighbour.target);
        let router = self.routes.is_gateway(target.into());
        speaker::advertise(ours, target, router, asker, &mut permit);
        Ok(Verdict::Replied)
    }

    /// Whether this is a VIP that is announced by this interface.
    fn is_vip_on(&self, iface: IfaceId, address: IpAddr) -> bool {
        self.routes.iface_of(address) == Some(iface)
    }

    fn is_to_us(&self, iface: IfaceId, link: Ethernet) -> bool {
        link.destination == self.ifaces.mac(iface) || link.destination == MacAddr::BROADCAST
    }

    fn vip_packet<S: Sink>(
        &mut self,
        frame: Received,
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
        if self.is_martian(packet.source()) {
            return Err(DropReason::Martian);
        }
        if self.routes.blocked.has(packet.source()) {
            return Err(DropReason::ClientBlocked);
        }
        if let Ip::V6(v6) = packet
            && v6.is_source_routed()
        {
            return Err(DropReason::SourceRoute);
        }
        if let Some(part) = Part::locate(packet) {
            let verdict = self.fragment(frame, packet, part, now, permit);
            self.count_parts();
            return verdict;
        }
        if packet.protocol() != icmp::protocol(packet) {
            let segment = Segment::of(packet)?;
            let decided = self.segment(frame, packet, &segment, now, permit);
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
            Icmp::EchoRequest if self.is_gateway_of_others(packet.destination(), frame.iface) => {
                Err(DropReason::UnsupportedIcmp)
            }
            Icmp::EchoRequest => {
                rewrite::finish(packet, frame.offload)?;
                let exit = self.back_to(packet.source(), frame, now);
                let exit = exit.ok_or(DropReason::NoNeighbour)?;
                reply::echo(packet, exit, &mut self.reply_identification, permit);
                Ok(Verdict::Replied)
            }
            Icmp::Error(quote) => self.icmp_error(&quote, packet, frame, permit),
            Icmp::Other => Err(DropReason::UnsupportedIcmp),
        }
    }

    /// An error about what a server sent to a client goes to that server.
    fn icmp_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Ip<&mut [u8]>,
        frame: Received,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        if quote.source != packet.destination() {
            return Err(DropReason::UnsupportedIcmp);
        }
        let protocol = protocol(quote.protocol).ok_or(DropReason::UnsupportedIcmp)?;
        let client = (quote.destination, quote.destination_port);
        let vip = (quote.source, quote.source_port);
        let flow = self.flow_between(client, vip, protocol, false)?;
        let id = self
            .connections
            .find(flow)
            .ok_or(DropReason::NoConnection)?;
        let path = self.path(flow, self.connections.binding(id)?)?;
        let translation = path
            .translation
            .map(|to| (to.without_source(), to.reversed()));
        self.send_error(quote, packet, frame, path.route, translation, permit)
    }

    /// RFC 1812 §5.3.7, RFC 4291 §2.5 and §2.7: sources that no host has. A VIP sends nothing to a VIP through us.
    fn is_martian(&self, source: IpAddr) -> bool {
        let never = match source {
            IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_loopback() || v4.octets()[0] >= 224,
            IpAddr::V6(v6) => {
                v6.is_unspecified()
                    || v6.is_loopback()
                    || v6.is_multicast()
                    || v6.to_ipv4_mapped().is_some()
            }
        };
        never || self.routes.is_vip(source)
    }
}

/// What is known of a frame besides its packet.
#[derive(Clone, Copy, Debug)]
struct Received {
    iface: IfaceId,
    link: Ethernet,
    offload: Offload,
    waited: Duration,
}

impl Received {
    /// Who sent it, or passed it on.
    fn sender(self) -> L2Peer {
        L2Peer {
            mac: self.link.source,
            iface: self.iface,
        }
    }
}

/// The protocol of virtual services with this number.
fn protocol(number: u8) -> Option<Protocol> {
    match number {
        ipv4::TCP => Some(Protocol::Tcp),
        ipv4::UDP => Some(Protocol::Udp),
        _ => None,
    }
}

/// Whether a frame that waited this long in the socket is thrown away.
fn is_stale(waited: Duration) -> bool {
    waited > FRAME_AGE_MAX && !planted::is(Bug::StaleFramesAfterPause)
}
