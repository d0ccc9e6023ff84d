//! The rules by which the kernel opens connections, and their tables of slots.
//!
//! Invariant: with a path that may open, a rule gives a server to which the forwarder would send a
//! first packet. It needs a note unless the forwarder would send it at once.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane_maps::{Choice, Maps, Rule, TABLES_MAX};
use model::connections::sticky::StickyKey;
use model::hashing::HashRule;
use model::ids::{ServerId, VirtualServiceId};
use model::{Instant, Prefix};

use super::bindings::protocol_number;
use super::cache::{Cache, uniform_length};
use super::turns::Turns;
use crate::flow::Flow;
use crate::routing::Routing;
use crate::scheduler::{Lookup, Picker};
use crate::table::services::{CompiledService, ServiceTable};
use crate::tracker::context::Context;
use crate::{IfaceId, nat};

/// The networks that `ServiceTable::is_martian` rejects as sources.
const MARTIANS: [(IpAddr, u8); 6] = [
    (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3),
    (IpAddr::V6(Ipv6Addr::UNSPECIFIED), 127),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
    (IpAddr::V6(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()), 96),
];

/// The server of a slot on which the two sets disagree. It has no path.
const NO_SERVER: u16 = u16::MAX;

#[derive(Debug, Default)]
pub(super) struct Rules {
    /// Keyed by the service, the clients' network and the VIP's port.
    pub(super) cache: Cache<(VirtualServiceId, Prefix, u16), Rule>,
    /// The number of each table in the kernel, by the IDs of the two lookup tables that it keeps.
    tables: BTreeMap<[usize; 2], (u16, [Lookup; 2])>,
    unused_tables: Vec<u16>,
    pub(super) turns: Turns,
}

impl Rules {
    /// Lets the kernel open the connections that are like this one. Returns how, if that is new.
    pub(super) fn add(
        &mut self,
        cx: &Context<'_>,
        flow: Flow,
        tables_left: &mut u32,
        maps: &impl Maps,
        now: Instant,
    ) -> Option<Choice> {
        let (table, client, port) = (&cx.routing.table, flow.client(), flow.vip_port());
        let service = cx.service(flow).ok()?;
        let (iface, is_noted) = (
            ordinary_ingress(cx.routing, flow)?,
            service.opens_with_note(),
        );
        let mask = cx.flows.connections.sticky().mask(service.id);
        let length = network_length(cx.routing, service, client);
        let network = Prefix::new(client, length.max(mask.unwrap_or(0)));
        let key = (service.id, network, port);
        // If a port has moved, a packet may belong to its former service.
        let mut former = table.former_services(service.vip, service.protocol, port);
        let is_wanted = !self.cache.entries.contains_key(&key)
            && (is_noted || service.hashing.opens_by_hash(now))
            && service.max_per_client.is_none()
            && (service.allow.is_empty() || service.allow.contains(client))
            && service.ports.contains(port)
            && former.next().is_none()
            && !shares_replies(table, service, flow, now);
        is_wanted.then_some(())?;
        let mut rule = Rule {
            service: service.id.0,
            iface: iface.0,
            is_noted,
            ..Rule::default()
        };
        let mut slots = |lookups| self.table(lookups, tables_left, maps);
        (rule.choice, rule.target) = match service.own_picker() {
            _ if !is_noted => match service.hashing.rule()? {
                HashRule::Client(_) => return None,
                HashRule::Address => (Choice::ByAddress, slots(service.hashing.lookups())?),
                HashRule::AddressAndPort => {
                    (Choice::ByAddressAndPort, slots(service.hashing.lookups())?)
                }
            },
            _ if mask.is_some() => (Choice::ByClient, sticky_server(cx, flow)?.0),
            Picker::Sh(lookup) => (Choice::ByAddress, slots([lookup; 2])?),
            Picker::Maglev(lookup) => (Choice::ByAddressAndPort, slots([lookup; 2])?),
            Picker::Wrr(_) | Picker::Wlc(_) => {
                let cycle = self.turns.of(cx, service, tables_left, maps)?;
                (rule.turns, rule.first_load, rule.loads) =
                    (cycle.len, cycle.first_load, cycle.loads);
                (Choice::ByTurn, cycle.table)
            }
        };
        let to = (service.vip, protocol_number(service.protocol), port);
        let write = |key: &_, rule: Option<&_>| maps.set_rule(key, rule);
        self.cache.add(key, to, network, rule, write);
        Some(rule.choice)
    }

    /// Ends all rules, and removes the tables of slots that no service has any more.
    pub(super) fn flush(&mut self, table: &ServiceTable, maps: &impl Maps) {
        self.cache.flush();
        self.turns = Turns::default();
        let mut old = std::mem::take(&mut self.tables);
        for service in table.services() {
            let ids = service.hashing.lookups().map(Lookup::id);
            self.tables.extend(old.remove_entry(&ids));
        }
        for (number, _) in old.into_values() {
            maps.set_slots(number, None);
            self.unused_tables.push(number);
        }
    }

    /// Removes a sticky client's rules if its server has changed.
    pub(super) fn check_client(&mut self, cx: &Context<'_>, key: StickyKey, maps: &impl Maps) {
        let Some(mask) = cx.flows.connections.sticky().mask(key.service) else {
            return;
        };
        let network = Prefix::new(key.client, mask);
        let last = Prefix::new(network.last(), u8::MAX);
        let server = sticky_server(cx, Flow::new(key.client, 0, key.service, 0));
        let own = (key.service, network, 0)..=(key.service, last, u16::MAX);
        let entries = &mut self.cache.entries;
        let wrong = entries.extract_if(own, |_, (_, rule)| Some(ServerId(rule.target)) != server);
        for (_, (clients, _)) in wrong {
            maps.set_rule(&clients, None);
        }
    }

    /// Returns the number of the table on which two lookups agree, and writes it if the kernel
    /// lacks it.
    fn table(
        &mut self,
        [current, next]: [&Lookup; 2],
        left: &mut u32,
        maps: &impl Maps,
    ) -> Option<u16> {
        let ids = [current.id(), next.id()];
        if let Some((number, _)) = self.tables.get(&ids) {
            return Some(*number);
        }
        *left = left.checked_sub(1)?;
        let used = u16::try_from(self.tables.len())
            .ok()
            .filter(|it| *it < TABLES_MAX)?;
        let number = self.unused_tables.last().copied().unwrap_or(used);
        let slots = current.slots().zip(next.slots());
        let slots = slots.map(|(it, next)| if it == next { it.0 } else { NO_SERVER });
        maps.set_slots(number, Some(&Vec::from_iter(slots)))
            .then_some(())?;
        self.unused_tables.pop();
        self.tables
            .insert(ids, (number, [current.clone(), next.clone()]));
        Some(number)
    }
}

/// Returns the interface on which a connection's packets are expected, unless the forwarder treats
/// its client differently from others.
pub(super) fn ordinary_ingress(routing: &Routing, flow: Flow) -> Option<IfaceId> {
    let (table, client) = (&routing.table, flow.client());
    let iface = table.usual_ingress(routing.vip_of(flow).ok()?)?;
    let is_special = table
        .own_hosts
        .binary_search(&Prefix::new(client, u8::MAX))
        .is_ok()
        || routing.ifaces.find_by_address(client).is_some()
        || table.is_martian(client)
        || table.blocked.contains(client)
        || routing.is_spoofed_on(client, iface, || true);
    (!is_special).then_some(iface)
}

/// Returns the length of the largest network around a client in which [`ordinary_ingress`] and
/// `allow=` treat all alike.
fn network_length(routing: &Routing, service: &CompiledService, client: IpAddr) -> u8 {
    let (table, mut few) = (&routing.table, Vec::from(MARTIANS));
    for (_, nic) in routing.ifaces.iter() {
        for own in nic.interface.addresses() {
            let length = match own {
                IpAddr::V4(_) => nic.interface.prefix_len,
                IpAddr::V6(_) => 64,
            };
            let broadcast = Prefix::new(own, length).last();
            few.extend([(own, length), (own, u8::MAX), (broadcast, u8::MAX)]);
        }
    }
    let routes = match routing.ifaces.is_multihomed() {
        true => table.next_hop.prefixes(),
        false => Some(&[][..]),
    };
    let Some(routes) = routes else {
        return u8::MAX;
    };
    let sorted = [
        &table.own_hosts,
        table.blocked.networks(),
        service.allow.networks(),
        routes,
    ];
    let few = few
        .into_iter()
        .map(|it| uniform_length(&[Prefix::new(it.0, it.1)], client));
    let all = few.chain(sorted.map(|it| uniform_length(it, client)));
    all.max().unwrap_or(0)
}

/// Returns a sticky client's server, if the log has it. The forwarder serves the further services
/// of a sticky group, because a change names only the first.
fn sticky_server(cx: &Context<'_>, flow: Flow) -> Option<ServerId> {
    let sticky = cx.flows.connections.sticky();
    let key = sticky.key(flow).filter(|it| it.service == flow.service())?;
    sticky
        .server_of(key)
        .filter(|it| sticky.has_record(key, *it))
}

/// Returns whether a server's replies could also be those of another service's untracked
/// connection, which [`nat::may_be_taken`] then avoids.
fn shares_replies(
    table: &ServiceTable,
    service: &CompiledService,
    flow: Flow,
    now: Instant,
) -> bool {
    let hashed = service.hashing.agreed().current.iter().map(|it| it.server);
    let noted = service
        .offering
        .iter()
        .filter(|_| service.opens_with_note());
    let servers = hashed.chain(noted.copied());
    let replies = servers.filter_map(|it| nat::reverse_key(table, flow, it.into()));
    let others = replies.flat_map(|reply| table.reply_sources.candidates(reply));
    let mut others = others.filter_map(|(other, _)| table.service_of(other.service()).ok());
    let may_be_untracked = |it: &CompiledService| {
        !service.opens_with_note() || (it.hashing.has_hashed() && it.hashing.expects_unknown(now))
    };
    others.any(|it| it.id != service.id && may_be_untracked(it))
}
