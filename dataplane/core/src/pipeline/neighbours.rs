//! Queues frames while their next hop is being resolved. When a neighbour table changes, updates
//! the queued frames and the fast path.

use std::net::IpAddr;

use dataplane_wire::ethernet::{self, Ethernet};
use dataplane_wire::{ipv4, ipv6};
use model::Instant;

use super::Pipeline;
use crate::conntrack::Change;
use crate::{Event, IfaceId, Sink};

impl Pipeline {
    /// Queues each frame at the neighbour entry of its next hop.
    #[cold]
    pub(crate) fn queue_unresolved(&mut self, frames: Vec<(IfaceId, Vec<u8>)>) {
        for (iface, frame) in frames {
            let hop = ends(&frame).and_then(|ends| self.routing.hop_to(ends, iface));
            let is_queued = hop.is_some_and(|hop| {
                let neighbours = &mut self.routing.ifaces.get_mut(hop.iface).neighbours;
                neighbours.enqueue(hop.address, frame)
            });
            if !is_queued {
                self.counters.count_event(Event::UnresolvedDiscarded);
            }
        }
    }

    /// Sends the frames whose next hop has replied, and ends the kernel's paths whose next hop
    /// has lost or changed its MAC address.
    pub(crate) fn apply_neighbour_changes(&mut self, now: Instant, out: &mut impl Sink) {
        for (iface, nic) in self.routing.ifaces.iter_mut() {
            let mut changes = nic.neighbours.take_changes();
            match self.gate.permit(now, out) {
                Ok(mut permit) => {
                    for frame in &changes.released {
                        permit.transmit(iface, frame, &[]);
                    }
                }
                Err(_) => changes.discarded += changes.released.len(),
            }
            for _frame in 0..changes.discarded {
                self.counters.count_event(Event::UnresolvedDiscarded);
            }
            if changes.has_moved {
                self.flows.journal(Change::Routes);
            }
            for client in changes.moved_clients {
                self.flows.journal(Change::Neighbour(client));
            }
        }
    }

    /// Discards the queued frames, so that none outlives its epoch.
    pub(super) fn discard_unresolved(&mut self, now: Instant, out: &mut impl Sink) {
        for (_, nic) in self.routing.ifaces.iter_mut() {
            nic.neighbours.discard_queues();
        }
        self.apply_neighbour_changes(now, out);
    }
}

fn ends(frame: &[u8]) -> Option<(IpAddr, IpAddr)> {
    match Ethernet::parse(frame)? {
        (link, packet) if link.ethertype == ethernet::IPV4 => Some((
            ipv4::source(packet)?.into(),
            ipv4::destination(packet)?.into(),
        )),
        (_, packet) => Some((
            ipv6::source(packet)?.into(),
            ipv6::destination(packet)?.into(),
        )),
    }
}
