//! Connections that servers open to the outside through the gateway: they leave in a VIP's name.
//!
//! To the rest of the core such a connection is one of a service whose client is whom the server calls. The port that was given out
//! stands in its key, the server's own port in its pin; so no two have one port to the same end, here and on every other ATM.

use std::num::NonZeroU16;

use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use super::path::{PORT_MIN, PORT_TRIES_MAX, Path, Piece, TIME_WAIT, port_after};
use super::segment::Segment;
use super::{Forwarder, Received, is_stale};
use crate::conntrack::Flow;
use crate::counters::Event;
use crate::gate::TxPermit;
use crate::nat::translate::Translation;
use crate::rewrite::{self, Egress, Refusal};
use crate::{DropReason, Sink, Verdict};
use dataplane_wire::ip::Ip;

impl Forwarder {
    /// Whether a server opened this connection to the outside.
    pub(super) fn is_outbound(&self, flow: Flow) -> bool {
        let service = self.routes.service_of(flow.service());
        service.is_ok_and(|service| service.outbound)
    }

    /// A packet of a server that is of no connection. `None`: it is not for the outside, or its server has no business there.
    pub(super) fn call_outside<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        out: &mut S,
    ) -> Option<Result<Verdict, DropReason>> {
        let (server, service) = self.routes.outbound_of(packet.source(), segment.protocol)?;
        let to = packet.destination();
        if self.routes.is_vip(to) || self.is_of_atm(to) || !self.is_from(server, frame) {
            return None;
        }
        self.labels.service = Some(service);
        self.labels.server = Some(server);
        Some(self.call(frame, packet, segment, (server, service), now, out))
    }

    /// Opens a connection to the outside.
    fn call<S: Sink>(
        &mut self,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        (server, service): (ServerId, VirtualServiceId),
        now: Instant,
        out: &mut S,
    ) -> Result<Verdict, DropReason> {
        let mut permit = self.gate.permit(now, out)?;
        if is_stale(frame.waited) {
            return Err(DropReason::Stale);
        }
        if !segment.opens {
            // Who goes on with a connection that has ended shall not wait in vain.
            self.refuse_sender(packet, segment, frame, now, &mut permit);
            return Err(DropReason::NoConnection);
        }
        if packet.ttl() <= 1 {
            return self.time_exceeded(packet, frame, now, &mut permit);
        }
        // Once the packet is held, its sender cannot be told that it is too big. The way there is
        // asked for meanwhile, if it is not known.
        if let Ok(route) = self.route_to_client(packet.destination(), None, now)
            && let Err(Refusal::TooBig) = rewrite::plan(packet, frame.offload, &route)
        {
            return self.too_big(packet, route.mtu, frame, now, &mut permit);
        }
        let binding = Binding {
            server,
            source_port: NonZeroU16::new(segment.source_port),
        };
        self.make_room(now, &mut permit);
        self.connections.admit(true)?;
        let end = (packet.destination(), segment.destination_port);
        let (flow, displaced) = self.outside_port(service, end, segment.source_port, now)?;
        if let Some(displaced) = displaced {
            if !self.end(displaced, now, &mut permit) {
                return Err(DropReason::ReplicatorFull);
            }
            self.connections.remove(displaced);
            self.counters.note(Event::ConnectionDisplaced);
        }
        // Its port must be nobody else's, so its record always comes first.
        if !permit.open(flow.key(), binding) {
            return Err(DropReason::ReplicatorFull);
        }
        self.counters.note(Event::ConnectionOpened);
        let first = (packet.bytes(), frame.offload);
        let protocol = segment.protocol;
        let id = self
            .connections
            .open_held(flow, protocol, binding, first, now)?;
        self.link(id);
        Ok(Verdict::Held)
    }

    /// A port of the VIP that no other connection to this end has, the server's own if possible; and the connection that must end
    /// for it, if there is one.
    fn outside_port(
        &mut self,
        service: VirtualServiceId,
        (client, port): (std::net::IpAddr, u16),
        own: u16,
        now: Instant,
    ) -> Result<(Flow, Option<u32>), DropReason> {
        let known = self.routes.service_of(service)?;
        let (vip, protocol) = (known.vip, known.protocol);
        let mut longest = None;
        for step in 0..=PORT_TRIES_MAX {
            let wanted = match step {
                0 => own.max(PORT_MIN),
                step => {
                    self.next_port = port_after(self.next_port, step);
                    self.next_port
                }
            };
            let at = self.routes.at(vip, protocol, wanted);
            let is_free = at.and_then(|at| self.routes.service(at));
            if is_free.map_or(true, |known| known.id != service) {
                continue;
            }
            let mut former = self.routes.formerly_at(vip, protocol, wanted);
            let is_known = |it| {
                self.connections
                    .find(Flow::new(client, port, it, wanted))
                    .is_some()
            };
            if former.any(is_known) {
                continue;
            }
            let flow = Flow::new(client, port, service, wanted);
            let Some(id) = self.connections.find(flow) else {
                return Ok((flow, None));
            };
            if let Some(silence) = self.connections.may_go(id, now) {
                if silence >= TIME_WAIT {
                    return Ok((flow, Some(id)));
                }
                longest = longest.max(Some((silence, wanted, id)));
            }
        }
        let (_, wanted, id) = longest.ok_or(DropReason::NatPortsExhausted)?;
        Ok((Flow::new(client, port, service, wanted), Some(id)))
    }

    /// An answer from the outside.
    pub(super) fn answer_from_outside<S: Sink>(
        &mut self,
        id: u32,
        frame: Received,
        packet: &mut Ip<&mut [u8]>,
        segment: &Segment,
        now: Instant,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<Verdict, DropReason> {
        let entry = self.connections.get(id).ok_or(DropReason::NoConnection)?;
        let binding = entry.binding;
        self.connections.heard(id, segment.resets(), now);
        if self.came_directly(frame) {
            self.connections.came_from(id, frame.sender());
        }
        if packet.ttl() <= 1 {
            return self.time_exceeded(packet, frame, now, permit);
        }
        let path = self.way_in(binding)?;
        self.transmit(frame, packet, &path, Piece::WithHeader, now, permit)
    }

    /// The way of such an answer to the server, at its own address and port, whatever its method is.
    pub(super) fn way_in(&mut self, binding: Binding) -> Result<Path, DropReason> {
        self.labels.server = Some(binding.server);
        let server = self.routes.server(binding.server)?;
        let port = binding.source_port.ok_or(DropReason::NoConnection)?;
        let destination = (server.address, port.get());
        let neighbour = server.neighbour.ok_or(DropReason::NoNeighbour)?;
        let side = self.ifaces.get_mut(server.iface);
        let Some(mac) = side.neighbours.mac(neighbour) else {
            side.neighbours.want(neighbour);
            return Err(DropReason::NoNeighbour);
        };
        Ok(Path {
            route: Egress {
                iface: server.iface,
                source: side.interface.mac,
                next_hop: Some(mac),
                tunnel: None,
                mtu: side.interface.mtu,
                outer_mtu: u16::MAX,
            },
            translation: Some(Translation {
                source: None,
                destination: Some(destination),
            }),
        })
    }

    /// The way of what a server behind NAT sends to others.
    pub(super) fn way_out(
        &mut self,
        id: u32,
        flow: Flow,
        binding: Binding,
        now: Instant,
    ) -> Result<Path, DropReason> {
        let translation = self.way_back(flow, binding)?;
        let way_back = self.connections.way_back(id);
        // Who was called may be silent for long while the routes change, so they come first.
        let by_routes = match way_back {
            Some(_) if self.is_outbound(flow) => self.route_to_client(flow.client(), None, now),
            _ => Err(DropReason::NoNeighbour),
        };
        let route = by_routes.or_else(|_| self.route_to_client(flow.client(), way_back, now))?;
        Ok(Path {
            route,
            translation: Some(translation),
        })
    }
}
