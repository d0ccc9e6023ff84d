//! Network address translation: allocates ports, and maps each connection to the addresses and
//! ports that its server sees.

pub(crate) mod five_tuple;
pub(crate) mod translate;

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use conf::ForwardingMethod;
use dataplane_wire::icmp::Quote;
use model::Instant;
use model::connections::Binding;
use model::ids::{ServerId, VirtualServiceId};

use crate::DropReason;
use crate::conntrack::{Connections, Flow, ReverseKey};
use crate::table::services::ServiceTable;
use crate::transport::protocol;
use translate::Translation;

/// Ports that full NAT gives out: not those that a service may have of old (RFC 6335 §6), nor 0.
const PORT_MIN: u16 = 1024;
/// Ports looked at for one connection: with a quarter of all of them free, one in 10^16 finds none.
const PORT_TRIES_MAX: u16 = 128;
/// How long a server may remember the ports of a connection that it closed (`TCP_TIMEWAIT_LEN` of
/// Linux).
const TIME_WAIT: Duration = Duration::from_secs(60);

/// The port allocator for full NAT and SNAT.
#[derive(Debug, Default)]
pub(crate) struct Nat {
    /// The port that was tried last.
    pub(crate) next_port: u16,
}

impl Nat {
    /// A new ownership begins with another port than the last: what its predecessor gave out last may be open at servers still.
    pub(crate) fn seed_ports(&mut self, epoch: u64) {
        // Far from the ports of the epochs before: multiples of the golden ratio, as Fibonacci hashing has them (Knuth 6.4).
        let spread = epoch.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        self.next_port = u16::try_from(spread).unwrap_or(0).max(PORT_MIN);
    }

    /// A pin to this server for a new connection, and the connection that must end for it, if there
    /// is one: a server behind NAT can tell no two apart that reach it from one port. With full NAT
    /// each gets a port of its own.
    pub(crate) fn bind(
        &mut self,
        table: &ServiceTable,
        connections: &Connections,
        flow: Flow,
        server: ServerId,
        now: Instant,
    ) -> Result<(Binding, Option<u32>), DropReason> {
        let known = table.server(server)?;
        if known.source.is_none() {
            let binding = Binding::from(server);
            return match find_collision(table, connections, flow, binding) {
                Some(id) if connections.evictable_idle(id, now).is_none() => {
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
            let Some(id) = find_collision(table, connections, flow, binding) else {
                return Ok((binding, None));
            };
            if let Some(silence) = connections.evictable_idle(id, now) {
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

    /// A port of the VIP that no other connection to this end has, the server's own if possible; and the connection that must end
    /// for it, if there is one.
    pub(crate) fn allocate_snat_port(
        &mut self,
        table: &ServiceTable,
        connections: &Connections,
        service: VirtualServiceId,
        (client, port): (IpAddr, u16),
        own: u16,
        now: Instant,
    ) -> Result<(Flow, Option<u32>), DropReason> {
        let known = table.service_of(service)?;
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
            let at = table.find_service(vip, protocol, wanted);
            let is_free = at.and_then(|at| table.service(at));
            if is_free.map_or(true, |known| known.id != service) {
                continue;
            }
            let mut former = table.former_services(vip, protocol, wanted);
            let is_known = |it| {
                connections
                    .find(Flow::new(client, port, it, wanted))
                    .is_some()
            };
            if former.any(is_known) {
                continue;
            }
            let flow = Flow::new(client, port, service, wanted);
            let Some(id) = connections.find(flow) else {
                return Ok((flow, None));
            };
            if let Some(silence) = connections.evictable_idle(id, now) {
                if silence >= TIME_WAIT {
                    return Ok((flow, Some(id)));
                }
                longest = longest.max(Some((silence, wanted, id)));
            }
        }
        let (_, wanted, id) = longest.ok_or(DropReason::NatPortsExhausted)?;
        Ok((Flow::new(client, port, service, wanted), Some(id)))
    }
}

/// What is written over what a server behind NAT sends: its client sees the VIP.
pub(crate) fn reverse_translation(
    table: &ServiceTable,
    flow: Flow,
    binding: Binding,
) -> Result<Translation, DropReason> {
    let service = table.service_of(flow.service())?;
    let server = table.server(binding.server)?;
    Ok(Translation {
        source: Some((service.vip, flow.vip_port())),
        destination: server.source.map(|_| (flow.client(), flow.port())),
    })
}

/// The connection of a client whose packet to a server is quoted.
pub(crate) fn find_quoted(connections: &Connections, quote: &Quote) -> Option<u32> {
    connections.find_reverse(&ReverseKey {
        protocol: protocol(quote.protocol)?,
        server: quote.destination,
        server_port: quote.destination_port,
        peer: quote.source,
        peer_port: quote.source_port,
    })
}

/// Whether this server has a connection that it could not tell from a new one.
pub(crate) fn is_taken(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
    server: ServerId,
    now: Instant,
) -> bool {
    // With full NAT there is no port yet, and so no peer.
    find_collision(table, connections, flow, server.into())
        .is_some_and(|id| connections.evictable_idle(id, now).is_none())
}

/// The connection that has the ends at its server that one with this pin would have.
fn find_collision(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
    binding: Binding,
) -> Option<u32> {
    connections.find_reverse(&reverse_key(table, flow, binding)?)
}

/// How the server of a connection knows it; `None` where answers do not pass here.
pub(crate) fn reverse_key(
    table: &ServiceTable,
    flow: Flow,
    binding: Binding,
) -> Option<ReverseKey> {
    let server = table.server(binding.server).ok()?;
    let is_nat = server.method == ForwardingMethod::Nat;
    if !is_nat && !server.uses_snat {
        return None;
    }
    let service = table.service_of(flow.service()).ok()?;
    if service.outbound {
        return Some(ReverseKey {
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
    Some(ReverseKey {
        protocol: service.protocol,
        // One that is not behind NAT answers from the VIP.
        server: if is_nat { server.address } else { service.vip },
        server_port: flow.vip_port(),
        peer,
        peer_port,
    })
}

/// The port for full NAT that is so many further on, from the last to the first. With steps that
/// grow, a search leaves a row of taken ports behind.
fn port_after(port: u16, step: u16) -> u16 {
    let ports = u32::from(u16::MAX - PORT_MIN) + 1;
    let place = (u32::from(port - PORT_MIN) + u32::from(step)) % ports;
    u16::try_from(place).map_or(PORT_MIN, |place| PORT_MIN + place)
}
