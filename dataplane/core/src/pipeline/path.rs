//! The way of a connection's packets to its server, and with NAT back to its client.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use conf::ForwardingMethod;
use model::Instant;
use model::connections::Binding;
use model::ids::ServerId;

use super::{Forwarder, Received};
use crate::conntrack::{Flow, Peer};
use crate::frame::Offload;
use crate::gate::TxPermit;
use crate::nat::translate::{self, Translation};
use crate::neighbour::ifaces::L2Peer;
use crate::rewrite::{self, Egress, Plan, Refusal, Tunnel};
use crate::table::services::Server;
use crate::{DropReason, Hop, IfaceId, Interface, Sink, Verdict};
use dataplane_wire::ip::Ip;

/// Headers of IPv4 and TCP, of IPv6 and TCP: what an MSS does not count (RFC 9293 §3.7.1).
const V4_HEADERS: u16 = 40;
const V6_HEADERS: u16 = 60;
/// Ports that full NAT gives out: not those that a service may have of old (RFC 6335 §6), nor 0.
pub(super) const PORT_MIN: u16 = 1024;
/// Ports looked at for one connection: with a quarter of all of them free, one in 10^16 finds none.
pub(super) const PORT_TRIES_MAX: u16 = 128;
/// How long a server may remember the ports of a connection that it closed (`TCP_TIMEWAIT_LEN` of
/// Linux).
pub(super) const TIME_WAIT: Duration = Duration::from_secs(60);

/// Where packets go, and what is written over their ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    pub(super) route: Egress,
    pub(super) translation: Option<Translation>,
}

/// What a packet is of its datagram, for who translates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// It has its transport header.
    WithHeader,
    /// A later fragment.
    Later,
}

impl Forwarder {
    /// The way of a connection from its client to its server.
    pub(super) fn path(&mut self, flow: Flow, binding: Binding) -> Result<Path, DropReason> {
        self.labels.server = Some(binding.server);
        if binding.source_port.is_some() && self.is_outbound(flow) {
            return self.way_in(binding);
        }
        let server = self.routes.server(binding.server)?;
        let translation = if server.method == ForwardingMethod::Nat {
            let source = server
                .source
                .zip(binding.source_port)
                .map(|(source, port)| (source, port.get()));
            Some(Translation {
                source,
                destination: Some((server.address, flow.vip_port())),
            })
        } else {
            None
        };
        let iface = server.iface;
        let side = self.ifaces.get(iface);
        let source = side.interface.mac;
        let tunnel = tunnel(server, &side.interface)?;
        let (next_hop, (mtu, outer_mtu)) = if server.here {
            // The loopback interface carries what any interface brings and the outer header around it.
            let overhead = tunnel.ok_or(DropReason::NotByTunnel)?.overhead();
            (
                None,
                (self.ifaces.widest().min(u16::MAX - overhead), u16::MAX),
            )
        } else {
            let link = side.interface.mtu;
            let mtus = tunnel.map_or((link, u16::MAX), |tunnel| {
                self.mtu_through(server.address, tunnel.overhead(), flow.client(), link)
            });
            let neighbour = server.neighbour.ok_or(DropReason::NoNeighbour)?;
            let Some(mac) = side.neighbours.mac(neighbour) else {
                self.ifaces.get_mut(iface).neighbours.want(neighbour);
                return Err(DropReason::NoNeighbour);
            };
            (Some(mac), mtus)
        };
        Ok(Path {
            route: Egress {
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

    /// What is written over what a server behind NAT sends: its client sees the VIP.
    pub(super) fn way_back(&self, flow: Flow, binding: Binding) -> Result<Translation, DropReason> {
        let service = self.routes.service_of(flow.service())?;
        let server = self.routes.server(binding.server)?;
        Ok(Translation {
            source: Some((service.vip, flow.vip_port())),
            destination: server.source.map(|_| (flow.client(), flow.port())),
        })
    }

    /// How the server of a connection knows it; `None` where answers do not pass here.
    pub(super) fn peer(&self, flow: Flow, binding: Binding) -> Option<Peer> {
        let server = self.routes.server(binding.server).ok()?;
        let is_nat = server.method == ForwardingMethod::Nat;
        if !is_nat && !server.calls {
            return None;
        }
        let service = self.routes.service_of(flow.service()).ok()?;
        if service.outbound {
            return Some(Peer {
                protocol: service.protocol,
                server: server.address,
                server_port: binding.source_port?.get(),
                peer: flow.client(),
                peer_port: flow.port(),
            });
        }
        let (peer, peer_port) = match server.source {
            Some(source) => (source, binding.source_port?.get()),
            None => (flow.client(), flow.port()),
        };
        Some(Peer {
            protocol: service.protocol,
            // One that is not behind NAT answers from the VIP.
            server: if is_nat { server.address } else { service.vip },
            server_port: flow.vip_port(),
            peer,
            peer_port,
        })
    }

    /// A pin to this server for a new connection, and the connection that must end for it, if there
    /// is one: a server behind NAT can tell no two apart that reach it from one port. With full NAT
    /// each gets a port of its own.
    pub(super) fn binding(
        &mut self,
        flow: Flow,
        server: ServerId,
        now: Instant,
    ) -> Result<(Binding, Option<u32>), DropReason> {
        let known = self.routes.server(server)?;
        if known.source.is_none() {
            let binding = Binding::from(server);
            return match self.same_peer(flow, binding) {
                Some(id) if self.connections.may_go(id, now).is_none() => {
                    Err(DropReason::NatCollision)
                }
                taken => Ok((binding, taken)),
            };
        }
        let mut longest = None;
        for step in 1..=PORT_TRIES_MAX {
            self.next_port = port_after(self.next_port, step);
            let binding = Binding {
                server,
                source_port: NonZeroU16::new(self.next_port),
            };
            let Some(id) = self.same_peer(flow, binding) else {
                return Ok((binding, None));
            };
            if let Some(silence) = self.connections.may_go(id, now) {
                if silence >= TIME_WAIT {
                    return Ok((binding, Some(id)));
                }
                longest = longest.max(Some((silence, binding.source_port, id)));
            }
        }
        let (_, source_port, id) = longest.ok_or(DropReason::NatPortsExhausted)?;
        Ok((
            Binding {
                server,
                source_port,
            },
            Some(id),
        ))
    }

    /// Whether this server has a connection that it could not tell from a new one.
    pub(super) fn is_taken(&self, flow: Flow, server: ServerId, now: Instant) -> bool {
        // With full NAT there is no port yet, and so no peer.
        self.same_peer(flow, server.into())
            .is_some_and(|id| self.connections.may_go(id, now).is_none())
    }

    /// The connection that has the ends at its server that one with this pin would have.
    fn same_peer(&self, flow: Flow, binding: Binding) -> Option<u32> {
        self.connections.find_peer(&self.peer(flow, binding)?)
    }

    /// A new ownership begins with another port than the last: what its predecessor gave out last may be open at servers still.
    pub(super) fn begin_ports(&mut self, epoch: u64) {
        // Far from the ports of the epochs before: multiples of the golden ratio, as Fibonacci hashing has them (Knuth 6.4).
        let spread = epoch.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        self.next_port = u16::try_from(spread).unwrap_or(0).max(PORT_MIN);
    }

    /// Keeps the table of what servers know in step with a connection's pin.
    pub(super) fn link(&mut self, id: u32) {
        let Some((flow, binding)) = self
            .connections
            .get(id)
            .map(|entry| (entry.flow, entry.binding))
        else {
            return;
        };
        let peer = self.peer(flow, binding);
        if !self.connections.link(id, peer) {
            self.counters.note(crate::Event::NatCollision);
        }
    }

    /// Remembers where a client's packets come from, if its server's answers pass here.
    #[inline(always)]
    pub(super) fn learn_way_back(&mut self, id: u32, path: &Path, frame: Received) {
        if (path.translation.is_some() || self.routes.has_snat_servers())
            && self.came_directly(frame)
        {
            self.connections.came_from(id, frame.sender());
        }
    }

    /// The way to a client: where its packets come from, else as the kernel's routes say.
    pub(super) fn route_to_client(
        &mut self,
        client: IpAddr,
        way_back: Option<L2Peer>,
        now: Instant,
    ) -> Result<Egress, DropReason> {
        let l2_peer = match way_back {
            Some(l2_peer) => Some(l2_peer),
            None => match self.ifaces.with(client) {
                Some(iface) => Some(self.ifaces.ours(iface)),
                None => self.next_l2_peer(client, now),
            },
        };
        let L2Peer { mac, iface } = l2_peer.ok_or(DropReason::NoNeighbour)?;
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

    /// The next hop to an address as the kernel's routes say; `None`: it has none, or is asked for.
    fn next_l2_peer(&mut self, to: IpAddr, now: Instant) -> Option<L2Peer> {
        let Hop { iface, address } = self.routes.next_hop.lookup(to)?;
        let neighbours = &mut self.ifaces.get_mut(iface).neighbours;
        let mac = neighbours.resolve(address, now)?;
        Some(L2Peer { mac, iface })
    }

    /// Whether a frame came from where the server is. Others may know its address.
    pub(super) fn is_from(&self, server: ServerId, frame: Received) -> bool {
        let server = self.routes.server(server);
        // With full NAT the way back is the server's own choice.
        server.is_ok_and(|server| {
            let is_there = server.neighbour.is_some() && server.iface == frame.iface;
            is_there || server.source.is_some()
        })
    }

    /// Whether nobody can have this source address where the packet came from: it is one of another
    /// interface's network, or stands for all hosts of one.
    pub(super) fn is_misplaced(&self, source: IpAddr, frame: Received) -> bool {
        let here = &self.ifaces.get(frame.iface).interface;
        if here.is_near(source) {
            return here.is_broadcast(source);
        }
        // What another ATM passed on may come by any interface.
        if !self.ifaces.are_several() || !self.came_directly(frame) {
            return false;
        }
        let hop = self.routes.next_hop.lookup(source);
        hop.is_some_and(|hop| hop.iface != frame.iface && hop.address == source)
    }

    /// Whether a packet is for the gateway of servers, and comes from another network: there the
    /// gateway is nobody.
    pub(super) fn is_gateway_of_others(&self, to: IpAddr, iface: IfaceId) -> bool {
        self.routes.is_gateway(to) && self.routes.iface_of(to) != Some(iface)
    }

    /// Whether any interface has this address.
    pub(super) fn is_own_address(&self, address: IpAddr) -> bool {
        self.ifaces.with(address).is_some()
    }

    /// Whether this or another ATM has this address.
    pub(super) fn is_of_atm(&self, address: IpAddr) -> bool {
        self.is_own_address(address) || self.routes.is_atm(address)
    }

    /// Sends a packet on its way, or tells its sender that it is too big.
    pub(super) fn transmit<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        path: &Path,
        piece: Piece,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        match rewrite::plan(packet, frame.offload, &path.route) {
            Ok(plan) => {
                self.send(packet, plan, frame.offload, path, piece, permit)?;
                Ok(path.route.verdict())
            }
            Err(Refusal::TooBig) => self.too_big(packet, path.route.mtu, frame, now, permit),
            Err(Refusal::Drop(reason)) => Err(reason),
        }
    }

    /// Sends a packet as planned.
    // `super` says why.
    #[inline(always)]
    pub(super) fn send<S: Sink>(
        &mut self,
        packet: &mut Ip<&mut [u8]>,
        plan: Plan,
        offload: Offload,
        path: &Path,
        piece: Piece,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        if let Some(translation) = path.translation {
            if !translate::decrement_ttl(packet) {
                return Err(DropReason::TtlExpired);
            }
            if piece == Piece::WithHeader {
                let headers = match packet {
                    Ip::V4(_) => V4_HEADERS,
                    Ip::V6(_) => V6_HEADERS,
                };
                let mss = path.route.mtu.saturating_sub(headers);
                translate::clamp_mss(packet, mss, offload.checksum);
            }
            let ports = piece == Piece::WithHeader;
            translate::translate(packet, translation, ports, offload.checksum);
        }
        if let Plan::Segments(size) = plan {
            if rewrite::send_uncut(packet, size, offload.checksum, &path.route, permit) {
                return Ok(());
            }
        } else {
            rewrite::finish(packet, offload)?;
        }
        rewrite::send(packet, plan, &path.route, &mut self.identification, permit);
        Ok(())
    }
}

/// The tunnel to a server from this interface, if that is how it is reached.
fn tunnel(server: &Server, interface: &Interface) -> Result<Option<Tunnel>, DropReason> {
    Ok(match (server.method, server.address) {
        (ForwardingMethod::Tunnel, IpAddr::V4(destination)) => Some(Tunnel::V4 {
            source: interface.address,
            destination,
        }),
        (ForwardingMethod::Tunnel, IpAddr::V6(destination)) => Some(Tunnel::V6 {
            source: interface.address6.ok_or(DropReason::NoOwnAddress)?,
            destination,
        }),
        (ForwardingMethod::Direct | ForwardingMethod::Nat, _) => None,
    })
}

/// The port for full NAT that is so many further on, from the last to the first. With steps that
/// grow, a search leaves a row of taken ports behind.
pub(super) fn port_after(port: u16, step: u16) -> u16 {
    let ports = u32::from(u16::MAX - PORT_MIN) + 1;
    let place = (u32::from(port - PORT_MIN) + u32::from(step)) % ports;
    u16::try_from(place).map_or(PORT_MIN, |place| PORT_MIN + place)
}
