//! Finds the flow entries that a new forwarding table invalidates (ADR-0033).
//!
//! Invariant: every table setting that affects the forwarding of an established connection is
//! compared here. The one exception is a client address that has become a VIP, which the connection
//! scan handles.

use std::collections::BTreeSet;

use conf::Protocol;
use model::ids::{ServerId, VirtualServiceId};

use crate::affinity::roles::is_same_ownership;
use crate::table::services::{CompiledServer, CompiledService, ServiceTable};
use crate::tracker::context::Context;

/// The maximum number of connection table entries searched for refused clients. Forwarding pauses
/// during the search, so it must take well under the 11 ms that the ring can buffer.
const SEARCH_MAX: usize = 1 << 17;

/// Invalidates the flow entries that depend on a difference between `old` and the installed
/// table.
pub(crate) fn invalidate_changed(cx: &mut Context<'_>, old: &ServiceTable) {
    if !cx.flows.connections.fast_path.is_enabled() {
        return;
    }
    let Some(of_clients) = changed_for_clients(cx, old) else {
        return cx.flows.connections.fast_path.invalidate_all();
    };
    let (new, fast_path) = (&cx.routing.table, &mut cx.flows.connections.fast_path);
    let keeps_servers = old
        .server_ids()
        .all(|id| old.server(id).ok().map(path_to) == new.server(id).ok().map(path_to));
    fast_path.invalidate(|service, server| {
        let Some(server) = server else {
            let own = (service, ServerId(0))..=(service, ServerId(u16::MAX));
            return !keeps_servers
                || of_clients.range(own).next().is_some()
                || !keeps_service(old, new, service);
        };
        of_clients.contains(&(service, server))
            || Forwarding::of(old, service, server) != Forwarding::of(new, service, server)
    });
}

/// Returns the services and servers whose clients are affected by the change from `old` to the
/// installed table. Returns `None` if any client may be affected.
fn changed_for_clients(
    cx: &Context<'_>,
    old: &ServiceTable,
) -> Option<BTreeSet<(VirtualServiceId, ServerId)>> {
    let (new, connections) = (&cx.routing.table, &cx.flows.connections);
    if !new.next_hop.is_same(&old.next_hop) {
        return None;
    }
    // A host that is no longer a server's next hop loses its neighbour entry. If it is also a
    // client, invalidate its flow entries, because a change of its MAC address would go unnoticed.
    let forgotten = old.next_hops().filter(|hop| {
        let neighbours = &cx.routing.ifaces.get(hop.iface).neighbours;
        !neighbours.has(hop.address)
    });
    let mut ids: Vec<u32> = forgotten
        .flat_map(|hop| connections.fast_path.on_link(hop.address))
        .collect();
    if new.blocked != old.blocked {
        let all = connections.entries.slice(0, SEARCH_MAX + 1);
        if all.len() > SEARCH_MAX {
            return None;
        }
        ids.extend(all.filter(|id| new.blocked.contains(connections[*id].flow.client())));
    }
    let entries = ids.into_iter().map(|id| &connections[id]);
    let labels = entries.map(|entry| (entry.flow.service(), entry.binding.server));
    Some(labels.collect())
}

/// The table settings that determine how one service's connections are forwarded to one server.
struct Forwarding<'a> {
    service: &'a CompiledService,
    server: &'a CompiledServer,
    /// Whether existing connections keep going to this server. False if they are dropped, reset or
    /// moved to another server.
    keeps_server: bool,
}

impl<'a> Forwarding<'a> {
    /// Returns `None` if the table lacks the service or the server.
    fn of(table: &'a ServiceTable, service: VirtualServiceId, id: ServerId) -> Option<Self> {
        let (service, server) = (table.service_of(service).ok()?, table.server(id).ok()?);
        let keeps_server = match service.protocol {
            Protocol::Tcp => !service.resets(id),
            Protocol::Udp => !service.per_packet && service.is_healthy(id),
        };
        Some(Self {
            service,
            server,
            keeps_server: keeps_server && table.is_vip(service.vip),
        })
    }
}

impl PartialEq for Forwarding<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.keeps_server == other.keeps_server
            && forwards_alike(self.service, other.service)
            && path_to(self.server) == path_to(other.server)
    }
}

/// Returns whether both tables forward a service in the same way, assuming that its servers are
/// unchanged.
fn keeps_service(old: &ServiceTable, new: &ServiceTable, id: VirtualServiceId) -> bool {
    match (old.service_of(id), new.service_of(id)) {
        (Ok(one), Ok(other)) => {
            forwards_alike(one, other)
                && one.keeps_servers_like(other)
                && old.is_vip(one.vip) == new.is_vip(one.vip)
        }
        (one, other) => one.is_ok() == other.is_ok(),
    }
}

fn forwards_alike(one: &CompiledService, other: &CompiledService) -> bool {
    let settings = |it: &CompiledService| (it.vip, it.protocol, it.outbound, it.server_port);
    let (sets, other_sets) = (one.hashing.agreed(), other.hashing.agreed());
    // At an ECMP address, an unrecorded flow must leave the fast path when its slot is remapped.
    let keeps_hashed = !one.hashing.is_ecmp()
        || ((&sets.current, &sets.next, &sets.watched)
            == (&other_sets.current, &other_sets.next, &other_sets.watched));
    is_same_ownership(one.hashing.role, other.hashing.role)
        && keeps_hashed
        && settings(one) == settings(other)
        && one.ports == other.ports
}

/// Returns `server` without its neighbour index, which shifts when other neighbours are removed.
const fn path_to(server: &CompiledServer) -> CompiledServer {
    CompiledServer {
        neighbour: None,
        ..*server
    }
}
