//! Finds the egress path of a packet, and checks where a frame came from.

mod path_mtus;

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use conf::ForwardingMethod;
use dataplane_wire::icmp::{self, TooBig};
use dataplane_wire::ip::Ip;
use dataplane_wire::{ipv4, ipv6};
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use crate::flow::Flow;
use crate::frame::{FrameInfo, Packet};
use crate::gate;
use crate::limiter::{Limiter, SenderLimiter};
use crate::link::{L2Hop, L2Peer};
use crate::nat;
use crate::nat::translate::Translation;
use crate::neighbour::ifaces::Ifaces;
use crate::rewrite::{Egress, Tunnel};
use crate::table::services::{CompiledServer, ServiceTable};
use crate::{Counters, DropReason, Event, ForwardingTable, Hop, IfaceId, Interface, Sink};
use path_mtus::PathMtus;

/// Limits how often a smaller path MTU invalidates the fast path, because ICMP errors are easy to
/// forge.
const NARROWING_INTERVAL: Duration = Duration::from_secs(10);
const NARROWING_BURST: u32 = 8;
/// Limits the unicast neighbour requests that are sent during a flood to 10 a second per sender MAC
/// address.
const SOLICIT_INTERVAL: Duration = Duration::from_millis(100);
const SOLICIT_BURST: u32 = 10;

/// The egress route of a flow, and its NAT rewrite if it has one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) egress: Egress,
    pub(crate) translation: Option<Translation>,
}

/// The installed table, the interfaces with their neighbours, and the path MTUs of tunnels.
#[derive(Debug)]
pub(crate) struct Routing {
    pub(crate) table: ServiceTable,
    pub(crate) ifaces: Ifaces,
    pub(crate) path_mtus: PathMtus,
    /// Set while the kernel's paths may have too large an MTU.
    has_stale_mtu: bool,
    narrowing_limit: Limiter,
    solicit_limit: SenderLimiter,
}

impl Routing {
    pub(crate) fn new(interface: Interface) -> Self {
        Self {
            table: ServiceTable::default(),
            ifaces: Ifaces::new(interface),
            path_mtus: PathMtus::default(),
            has_stale_mtu: false,
            narrowing_limit: Limiter::new(NARROWING_INTERVAL, NARROWING_BURST),
            solicit_limit: SenderLimiter::new(SOLICIT_INTERVAL, SOLICIT_BURST),
        }
    }

    /// Compiles and installs `new`, and returns the table that it replaces.
    pub(crate) fn install(&mut self, new: ForwardingTable, now: Instant) -> ServiceTable {
        let mut compiled = ServiceTable::compile(new, &self.table, &mut self.ifaces, now);
        compiled.take_client_servers(&mut self.table);
        self.path_mtus
            .retain(|server| compiled.is_tunnel_end(server));
        std::mem::replace(&mut self.table, compiled)
    }

    /// Returns the path from a connection's client to its server.
    pub(crate) fn path(&mut self, flow: Flow, binding: Binding) -> Result<Path, DropReason> {
        if binding.source_port.is_some() && self.table.is_outbound(flow) {
            return self.outbound_reply_path(binding);
        }
        let server = self.table.server(binding.server)?;
        let translation = if server.method == ForwardingMethod::Nat {
            let source = server
                .source
                .zip(binding.source_port)
                .map(|(source, port)| (source, port.get()));
            let service = self.table.service_of(flow.service());
            let port = server.port.or(service.ok().and_then(|it| it.server_port));
            Some(Translation {
                source,
                destination: Some((server.address, port.unwrap_or(flow.vip_port()))),
            })
        } else {
            None
        };
        let iface = server.iface;
        let nic = self.ifaces.get(iface);
        let source = nic.interface.mac;
        let tunnel = tunnel(server, &nic.interface)?;
        let (next_hop, (mtu, outer_mtu)) = if server.here {
            // For local delivery, allow the largest MTU of any interface, as long as the outer
            // header still fits in an IP packet.
            let overhead = tunnel.ok_or(DropReason::NotByTunnel)?.overhead();
            (
                None,
                (self.ifaces.mtu_max().min(u16::MAX - overhead), u16::MAX),
            )
        } else {
            let link = nic.interface.mtu;
            let mtus = tunnel.map_or((link, u16::MAX), |tunnel| {
                self.mtu_through(server.address, tunnel.overhead(), flow.client(), link)
            });
            let neighbour = server.neighbour.ok_or(DropReason::NoNeighbour)?;
            let Some(mac) = nic.neighbours.mac(neighbour) else {
                self.ifaces
                    .get_mut(iface)
                    .neighbours
                    .solicit_soon(neighbour);
                return Err(DropReason::NoNeighbour);
            };
            (Some(mac), mtus)
        };
        Ok(Path {
            egress: Egress {
                iface,
                source,
                next_hop,
                tunnel,
                mtu,
                outer_mtu,
            },
            translation,
        })
    }

    /// Returns the path of a remote host's reply on an outbound connection. It goes to the server's
    /// own address and port, whatever the server's forwarding method.
    pub(crate) fn outbound_reply_path(&mut self, binding: Binding) -> Result<Path, DropReason> {
        let server = self.table.server(binding.server)?;
        let port = binding.source_port.ok_or(DropReason::NoConnection)?;
        let destination = (server.address, port.get());
        let neighbour = server.neighbour.ok_or(DropReason::NoNeighbour)?;
        let nic = self.ifaces.get_mut(server.iface);
        let Some(mac) = nic.neighbours.mac(neighbour) else {
            nic.neighbours.solicit_soon(neighbour);
            return Err(DropReason::NoNeighbour);
        };
        Ok(Path {
            egress: Egress {
                iface: server.iface,
                source: nic.interface.mac,
                next_hop: Some(mac),
                tunnel: None,
                mtu: nic.interface.mtu,
                outer_mtu: u16::MAX,
            },
            translation: Some(Translation {
                source: None,
                destination: Some(destination),
            }),
        })
    }

    /// Returns the path from a server behind NAT to its client, or to the remote host of an
    /// outbound connection. `is_local` is set if the client is on this host.
    pub(crate) fn reverse_path(
        &mut self,
        flow: Flow,
        binding: Binding,
        is_local: bool,
        now: Instant,
    ) -> Result<Path, DropReason> {
        let translation = nat::reverse_translation(&self.table, flow, binding)?;
        Ok(Path {
            egress: self.egress_to_client((self.vip_of(flow)?, flow.client()), is_local, now)?,
            translation: Some(translation),
        })
    }

    pub(crate) fn vip_of(&self, flow: Flow) -> Result<IpAddr, DropReason> {
        Ok(self.table.service_of(flow.service())?.vip)
    }

    /// Returns the egress from a VIP towards a client. Its next hop may be
    /// [`UNRESOLVED`](crate::neighbour::UNRESOLVED).
    pub(crate) fn egress_to_client(
        &mut self,
        (vip, client): (IpAddr, IpAddr),
        is_local: bool,
        now: Instant,
    ) -> Result<Egress, DropReason> {
        let L2Peer { mac, iface } = if is_local {
            self.ifaces.ours(IfaceId::FIRST)
        } else {
            self.resolve(client, self.table.next_hop.lookup_from(vip, client), now)?
        };
        let interface = &self.ifaces.get(iface).interface;
        Ok(Egress {
            iface,
            source: interface.mac,
            next_hop: Some(mac),
            tunnel: None,
            mtu: interface.mtu,
            outer_mtu: u16::MAX,
        })
    }

    /// Returns the interface and MAC address for frames to the address `to`, whose next hop is
    /// `hop`.
    fn resolve(
        &mut self,
        to: IpAddr,
        hop: Option<Hop>,
        now: Instant,
    ) -> Result<L2Peer, DropReason> {
        if let Some(iface) = self.ifaces.find_by_address(to) {
            return Ok(self.ifaces.ours(iface));
        }
        let Hop { iface, address } = hop.ok_or(DropReason::NoRoute)?;
        let mac = self
            .ifaces
            .get_mut(iface)
            .neighbours
            .resolve(address, now)?;
        Ok(L2Peer { mac, iface })
    }

    /// Returns the next hop towards an address. A link-local address is reached on `zone`, because
    /// every interface has a route to it (RFC 4007 §6).
    pub(crate) fn hop_to(&self, (from, address): (IpAddr, IpAddr), zone: IfaceId) -> Option<Hop> {
        match address {
            IpAddr::V6(v6) if v6.is_unicast_link_local() => Some(Hop {
                iface: zone,
                address,
            }),
            IpAddr::V4(_) | IpAddr::V6(_) => self.table.next_hop.lookup_from(from, address),
        }
    }

    /// Returns the next hop for the ATM's own reply from an address to `sender`, or `None` if the
    /// sender is unreachable.
    ///
    /// If there is no route, the reply is sent to the packet's previous hop, which requires no
    /// state. Without this fallback, an ATM with only DSR servers would need a route just for path
    /// MTU discovery.
    pub(crate) fn reply_hop(&mut self, packet: &Packet<'_>) -> Result<L2Hop, DropReason> {
        let (from, sender, frame) = (packet.destination(), packet.source(), packet.frame);
        // A DSR server sends from the VIP, so a route lookup would not find that server.
        let hop = self.hop_to((from, sender), frame.iface);
        let hop = hop.filter(|_| !self.table.is_vip(sender));
        let peer = if frame.is_local() || (hop.is_none() && self.came_directly(frame)) {
            frame.sender()
        } else {
            self.resolve(sender, hop, packet.now)
                .or(Err(DropReason::NoNeighbour))?
        };
        Ok(self.ifaces.hop(peer))
    }

    /// Returns the next hop for a packet from a VIP to a client that has not just sent one.
    pub(crate) fn hop_to_client(
        &mut self,
        ends: (IpAddr, IpAddr),
        is_local: bool,
        now: Instant,
    ) -> Option<L2Hop> {
        let egress = self.egress_to_client(ends, is_local, now).ok()?;
        let (mac, iface) = (egress.next_hop?, egress.iface);
        Some(self.ifaces.hop(L2Peer { mac, iface }))
    }

    /// Returns whether this ATM must forward a connection's replies but has no route for them.
    pub(crate) fn lacks_route_back(&self, flow: Flow, binding: Binding) -> bool {
        let server = self.table.server(binding.server);
        server.is_ok_and(|server| server.method == ForwardingMethod::Nat || server.uses_snat)
            && self.vip_of(flow).is_ok_and(|vip| {
                self.table
                    .next_hop
                    .lookup_from(vip, flow.client())
                    .is_none()
            })
            && !self.is_atm_address(flow.client())
    }

    /// Sends a unicast neighbour request for the on-link address `source` to a frame's sender. This
    /// needs no neighbour entry, so it resolves real clients even while forged sources fill the
    /// table of unresolved neighbours.
    #[cold]
    pub(crate) fn solicit_sender<S: Sink>(
        &mut self,
        counters: &mut Counters,
        source: IpAddr,
        frame: FrameInfo,
        now: Instant,
        out: &mut S,
    ) {
        let L2Peer { mac, iface } = frame.sender();
        let nic = self.ifaces.get(iface);
        let [a, b, c, d, e, f] = mac.0;
        let sender = Ipv6Addr::from_bits(u64::from_be_bytes([0, 0, a, b, c, d, e, f]).into());
        if self.table.is_on_link(source, iface)
            && !nic.neighbours.has(source)
            && !frame.is_local()
            && !mac.is_group()
            && self.may_solicit()
            && self.solicit_limit.take(sender.into(), now)
        {
            nic.budget.spend(now);
            gate::solicit(iface, &nic.interface, source, Some(mac), out, counters);
        }
    }

    /// Returns whether a frame came directly from a host or router, rather than through another
    /// ATM.
    pub(crate) fn came_directly(&self, frame: FrameInfo) -> bool {
        let atms = &self.ifaces.get(frame.iface).atms;
        atms.is_direct(frame.link.source)
    }

    /// Returns whether a frame arrived on the server's interface. On any other interface, its
    /// source address may be spoofed.
    pub(crate) fn came_from_server(&self, server: ServerId, frame: FrameInfo) -> bool {
        let server = self.table.server(server);
        // With full NAT, the server's own routes determine the interface, so accept any.
        server.is_ok_and(|server| {
            let is_there = server.neighbour.is_some() && server.iface == frame.iface;
            is_there || server.source.is_some()
        })
    }

    /// Applies the filters that every packet from a client or a router must pass.
    #[inline(always)]
    pub(crate) fn check_sender(&self, packet: &Ip<&mut [u8]>) -> Result<(), DropReason> {
        if self.table.is_martian(packet.source()) {
            return Err(DropReason::Martian);
        }
        if self.table.blocked.contains(packet.source()) {
            return Err(DropReason::ClientBlocked);
        }
        match packet {
            Ip::V6(v6) if v6.is_source_routed() => Err(DropReason::SourceRoute),
            Ip::V4(_) | Ip::V6(_) => Ok(()),
        }
    }

    /// Returns whether `source` is impossible on the frame's interface: it is the broadcast address
    /// there, or belongs to another interface's network.
    pub(crate) fn is_spoofed(&self, source: IpAddr, frame: FrameInfo) -> bool {
        self.is_spoofed_on(source, frame.iface, || self.came_directly(frame))
    }

    /// Like [`is_spoofed`](Self::is_spoofed), for any frame on `iface`.
    #[inline]
    pub(crate) fn is_spoofed_on(
        &self,
        source: IpAddr,
        iface: IfaceId,
        came_directly: impl FnOnce() -> bool,
    ) -> bool {
        let here = &self.ifaces.get(iface).interface;
        if here.is_near(source) {
            return here.is_broadcast(source);
        }
        // A relayed frame may arrive on any interface.
        if !self.ifaces.is_multihomed() || !came_directly() {
            return false;
        }
        let hop = self.table.next_hop.lookup(source);
        hop.is_some_and(|hop| hop.iface != iface && hop.address == source)
    }

    /// Like [`is_spoofed`](Self::is_spoofed), for a client's packet to `vip`. Routers may send the
    /// packets for a BGP address through any uplink, whatever network the client is on.
    pub(crate) fn is_spoofed_client(&self, source: IpAddr, vip: IpAddr, frame: FrameInfo) -> bool {
        let is_broadcast = || {
            let mut ifaces = self.ifaces.iter();
            ifaces.any(|(_, nic)| nic.interface.is_broadcast(source))
        };
        self.is_spoofed(source, frame) && (!self.table.is_routed(vip) || is_broadcast())
    }

    /// Returns whether `to` is a gateway address that belongs to an interface other than `iface`.
    /// The ATM must not reply from that address on `iface`.
    pub(crate) fn is_foreign_gateway(&self, to: IpAddr, iface: IfaceId) -> bool {
        self.table.is_gateway(to) && self.table.iface_of(to) != Some(iface)
    }

    /// Returns whether this or another ATM has this address.
    pub(crate) fn is_atm_address(&self, address: IpAddr) -> bool {
        self.ifaces.find_by_address(address).is_some() || self.table.is_atm(address)
    }

    /// Returns whether this ATM may send neighbour requests. It may not if one of its own addresses
    /// is also a VIP, because an ARP request from that address would claim the VIP.
    pub(crate) fn may_solicit(&self) -> bool {
        let mut ours = self
            .ifaces
            .iter()
            .filter_map(|(_, nic)| nic.interface.address);
        !ours.any(|address| self.table.is_vip(address.into()))
    }

    /// Updates a tunnel's path MTU if `packet` is an ICMP too-big error for that tunnel (RFC 2003
    /// §5.1, RFC 2473 §7.1). Returns whether the caller must invalidate the fast path.
    ///
    /// The packet is only inspected, and the host's kernel receives it too.
    pub(crate) fn learn_path_mtu(
        &mut self,
        counters: &mut Counters,
        source: Option<IpAddr>,
        destination: Option<IpAddr>,
        frame: FrameInfo,
        packet: &mut [u8],
        now: Instant,
    ) -> bool {
        if !self.table.has_tunnels() || source.is_none_or(|source| !icmp::may_be(source, packet)) {
            return false;
        }
        let Some(iface) =
            destination.and_then(|destination| self.ifaces.find_by_address(destination))
        else {
            return false;
        };
        let Ok(packet) = Ip::parse_mut(packet) else {
            return false;
        };
        if iface != frame.iface || packet.is_fragment() || self.check_sender(&packet).is_err() {
            return false;
        }
        let Some(TooBig { mtu, quote }) = TooBig::parse(&packet) else {
            return false;
        };
        let (server, link) = (quote.destination, self.ifaces.get(iface).interface.mtu);
        let inner = packet.payload().get(quote.transport_at..);
        let is_outer = inner.is_some_and(|inner| self.may_be_for_vip(quote.protocol, inner))
            && quote.source == packet.destination()
            && self.table.is_tunnel_end(server);
        if is_outer && self.path_mtus.learn(server, mtu, link, now) {
            counters.count_event(Event::PathMtuLearned);
            self.has_stale_mtu = true;
        }
        // Invalidating the fast path is rate-limited. If it is skipped now, the router keeps
        // sending ICMP errors, and a later one triggers it.
        let invalidate = is_outer && self.has_stale_mtu && self.narrowing_limit.take(now);
        self.has_stale_mtu &= !invalidate;
        invalidate
    }

    /// Returns whether `inner` may be the start of a packet that this ATM has sent through a tunnel
    /// of this `protocol` (RFC 5927 §4.3). An IPv4 router need quote only 8 bytes of it (RFC 792).
    fn may_be_for_vip(&self, protocol: u8, inner: &[u8]) -> bool {
        let destination = match (protocol, inner.first().map(|first| first >> 4)) {
            (ipv4::IPIP, Some(4)) => ipv4::destination(inner).map(IpAddr::V4),
            (ipv6::IPV6, Some(6)) => ipv6::destination(inner).map(IpAddr::V6),
            _ => return false,
        };
        destination.is_none_or(|destination| self.table.is_vip(destination))
    }

    /// Returns the MTU of a tunnel for inner packets, and the size above which outer packets are
    /// fragmented. `overhead` is the size of the outer header, and `link` is the interface's MTU.
    ///
    /// An IPv6 client cannot go below 1280 bytes (RFC 8200 §5). On a narrower path the outer packet
    /// is fragmented instead (RFC 2473 §7.1, RFC 4213 §3.2.1).
    fn mtu_through(&self, server: IpAddr, overhead: u16, client: IpAddr, link: u16) -> (u16, u16) {
        let path = self.path_mtus.get(server, link);
        let fits = path.saturating_sub(overhead);
        if client.is_ipv6() && fits < ipv6::MTU_MIN {
            (ipv6::MTU_MIN, path)
        } else {
            (fits, u16::MAX)
        }
    }
}

/// Returns the tunnel from `interface` to `server`, or `None` if the server uses `direct` or `nat`.
fn tunnel(server: &CompiledServer, interface: &Interface) -> Result<Option<Tunnel>, DropReason> {
    Ok(match (server.method, server.address) {
        (ForwardingMethod::Tunnel, IpAddr::V4(destination)) => Some(Tunnel::V4 {
            source: interface.address.ok_or(DropReason::NoOwnAddress)?,
            destination,
        }),
        (ForwardingMethod::Tunnel, IpAddr::V6(destination)) => Some(Tunnel::V6 {
            source: interface.address6.ok_or(DropReason::NoOwnAddress)?,
            destination,
        }),
        (ForwardingMethod::Direct | ForwardingMethod::Nat, _) => None,
    })
}
