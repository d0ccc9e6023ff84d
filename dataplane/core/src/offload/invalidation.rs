//! Finds the flow entries that a new forwarding table makes wrong (ADR-0033).
//!
//! Invariant: everything in the table that the path of an established connection's packet depends
//! on is compared here. Only a client that has become a VIP is left to the scan of the connections.

use std::collections::BTreeSet;

use conf::Protocol;
use model::ids::{ServerId, VirtualServiceId};

use crate::affinity::roles::is_same_ownership;
use crate::pipeline::track::Context;
use crate::table::services::{CompiledServer, CompiledService, ServiceTable};

/// The most entries of the connection table that are searched for refused clients. Forwarding
/// pauses meanwhile, so this must take well under the 11 ms for which the ring has room.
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

/// Returns the services and servers of the connections whose client the installed table treats
/// differently from `old`. Returns `None` if that may be any client.
fn changed_for_clients(
    cx: &Context<'_>,
    old: &ServiceTable,
) -> Option<BTreeSet<(VirtualServiceId, ServerId)>> {
    let (new, connections) = (&cx.routing.table, &cx.flows.connections);
    if !new.next_hop.is_same(&old.next_hop) {
        return None;
    }
    // A client that was a server's next hop has lost its neighbour entry, so nothing would
    // notice a change of its MAC address.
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

/// The settings by which a table forwards the connections of one service to one server.
struct Forwarding<'a> {
    service: &'a CompiledService,
    server: &'a CompiledServer,
    /// Clear if a client's packet is dropped, gets a reset, or moves its flow to another server.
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

/// Returns whether both tables forward a service alike, provided that their servers are the same.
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
    let (sets, other_sets) = (one.homes.agreed(), other.homes.agreed());
    // At a shared address, a flow without a record must stop when its slot becomes watched.
    let keeps_homes = !one.homes.is_shared()
        || (sets.current == other_sets.current && sets.next == other_sets.next);
    is_same_ownership(one.homes.role, other.homes.role)
        && keeps_homes
        && settings(one) == settings(other)
        && one.ports == other.ports
}

/// Leaves out the index of the neighbour, which changes whenever an earlier one is removed.
const fn path_to(server: &CompiledServer) -> CompiledServer {
    CompiledServer {
        neighbour: None,
        ..*server
    }
}
