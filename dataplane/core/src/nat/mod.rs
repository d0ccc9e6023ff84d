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
use crate::conntrack::Connections;
use crate::flow::{Flow, ReverseKey};
use crate::table::services::ServiceTable;
use crate::transport::protocol;
use translate::Translation;

/// The lowest port that NAT allocates. Lower ports are system ports (RFC 6335 §6).
const PORT_MIN: u16 = 1024;
/// The maximum number of ports tried per connection. If a quarter of all ports are free, the search
/// fails with a probability of 10^-16.
const PORT_TRIES_MAX: u16 = 128;
/// The time for which a server may remember the ports of a closed connection (`TCP_TIMEWAIT_LEN` in
/// Linux).
const TIME_WAIT: Duration = Duration::from_secs(60);

/// The port allocator for full NAT and SNAT.
#[derive(Debug, Default)]
pub(crate) struct NatState {
    /// The port that was tried last.
    pub(crate) next_port: u16,
}

impl NatState {
    /// Picks the starting port for a new epoch. It avoids the ports that the previous active ATM
    /// allocated last, which may still be open on the servers.
    pub(crate) fn seed_ports(&mut self, epoch: u64) {
        // Fibonacci hashing spreads consecutive epochs far apart (Knuth 6.4).
        let spread = epoch.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        self.next_port = u16::try_from(spread).unwrap_or(0).max(PORT_MIN);
    }

    /// Returns the binding of a new connection to `server`, and any connection to evict for it.
    ///
    /// A server behind NAT cannot tell apart two connections from the same address and port. With
    /// full NAT, each connection gets its own source port.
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
                Some(id) if keeps_ports(connections, id, now) => Err(DropReason::NatCollision),
                taken => Ok((binding, taken)),
            };
        }
        let candidates = self.next_ports().map(|port| {
            let binding = Binding {
                server,
                source_port: NonZeroU16::new(port),
            };
            (binding, find_collision(table, connections, flow, binding))
        });
        choose_port(candidates, connections, now)
    }

    /// Allocates a VIP port that is not in use for this remote endpoint. Prefers `own`, the
    /// server's source port. Also returns the connection that must be evicted to free the port, if
    /// any.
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
        let find = |service, wanted| connections.find(Flow::new(client, port, service, wanted));
        let is_outbound_port = |&wanted: &u16| {
            let found = table.find_service(vip, protocol, wanted);
            let mut former = table.former_services(vip, protocol, wanted);
            found.is_ok_and(|it| it.id == service) && former.all(|it| find(it, wanted).is_none())
        };
        let candidates = std::iter::once(own.max(PORT_MIN))
            .chain(self.next_ports())
            .filter(is_outbound_port)
            .map(|wanted| {
                (
                    Flow::new(client, port, service, wanted),
                    find(service, wanted),
                )
            });
        choose_port(candidates, connections, now)
    }

    /// Returns the ports to try for one connection. The next search continues after the last one
    /// that was read.
    fn next_ports(&mut self) -> impl Iterator<Item = u16> {
        (1..=PORT_TRIES_MAX).map(|step| {
            self.next_port = port_after(self.next_port, step);
            self.next_port
        })
    }
}

/// Chooses among ports, each paired with the connection that has it, if any.
///
/// The first port that is free, or whose connection ended [`TIME_WAIT`] ago, wins. Failing that, a
/// connection that has ended is evicted before one that is only silent (P6).
fn choose_port<T>(
    candidates: impl Iterator<Item = (T, Option<u32>)>,
    connections: &Connections,
    now: Instant,
) -> Result<(T, Option<u32>), DropReason> {
    let (mut best, mut best_rank) = (None, None);
    for (port, owner) in candidates {
        let Some(id) = owner else {
            return Ok((port, None));
        };
        let Some(silence) = connections.evictable_idle(id, now) else {
            continue;
        };
        let has_ended = !connections[id].is_idle();
        if has_ended && silence >= TIME_WAIT {
            return Ok((port, owner));
        }
        let rank = Some((has_ended, !connections[id].is_silent(), silence));
        if rank > best_rank {
            (best, best_rank) = (Some((port, owner)), rank);
        }
    }
    best.ok_or(DropReason::NatPortsExhausted)
}

/// Returns the rewrite for a server's packets, which makes them come from the VIP.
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

/// Returns the reverse key of the client packet that an ICMP error quotes.
pub(crate) fn quoted_key(quote: &Quote) -> Option<ReverseKey> {
    Some(ReverseKey {
        protocol: protocol(quote.protocol)?,
        server: quote.destination,
        server_port: quote.destination_port,
        peer: quote.source,
        peer_port: quote.source_port,
    })
}

/// Returns whether a new connection for `flow` would collide with a live connection on `server`,
/// because both would have the same five-tuple after NAT.
pub(crate) fn is_taken(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
    server: ServerId,
    now: Instant,
) -> bool {
    // With full NAT no port is allocated yet, so there is no reverse key and no collision.
    find_collision(table, connections, flow, server.into())
        .is_some_and(|id| keeps_ports(connections, id, now))
}

/// Like [`is_taken`], but checks for collisions with untracked connections that the client may have
/// to other services (ADR-0032).
pub(crate) fn may_be_taken(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
    server: ServerId,
    now: Instant,
) -> bool {
    let Some(reply) = reverse_key(table, flow, server.into()) else {
        return false;
    };
    table
        .reply_sources
        .candidates(reply)
        .any(|(other, hashed_server)| {
            let hashing = table.service_of(other.service()).map(|it| &it.hashing);
            other.service() != flow.service()
                && hashing.is_ok_and(|it| {
                    it.has_hashed()
                        && it.hashed_server_of_unknown(other, now) == Some(hashed_server)
                })
                && connections.find(other).is_none()
        })
}

fn keeps_ports(connections: &Connections, id: u32, now: Instant) -> bool {
    connections[id].is_silent() || connections.evictable_idle(id, now).is_none()
}

/// Finds an existing connection whose reverse key equals the one for `flow` and `binding`.
fn find_collision(
    table: &ServiceTable,
    connections: &Connections,
    flow: Flow,
    binding: Binding,
) -> Option<u32> {
    connections.find_reverse(&reverse_key(table, flow, binding)?)
}

/// Returns the five-tuple of the server's packets on this connection, or `None` if they bypass the
/// ATM.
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
        // A tunnel or DSR server replies from the VIP.
        server: if is_nat { server.address } else { service.vip },
        server_port: server
            .port
            .or(service.server_port.filter(|_| is_nat))
            .unwrap_or(flow.vip_port()),
        peer,
        peer_port,
    })
}

/// Returns `port + step`, wrapping around to [`PORT_MIN`]. Callers increase the step to skip over
/// runs of used ports.
fn port_after(port: u16, step: u16) -> u16 {
    let ports = u32::from(u16::MAX - PORT_MIN) + 1;
    let place = (u32::from(port - PORT_MIN) + u32::from(step)) % ports;
    u16::try_from(place).map_or(PORT_MIN, |place| PORT_MIN + place)
}
