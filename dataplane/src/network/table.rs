//! A copy of the kernel's routing table, for looking up next hops.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use dataplane_core::{Hop, IfaceId};
use model::Prefix;

/// The maximum number of prefixes in the table. A full table takes 6 MB of memory and 100 ms to
/// read. Of a larger table, only the routes to the servers and the ATMs are kept.
pub(super) const ROUTES_MAX: usize = 65_536;

/// The maximum number of default routers that a table keeps. Each costs an ARP request in 30 s.
const DEFAULT_ROUTERS_MAX: usize = 16;

/// The action for packets that match a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteAction {
    /// Send packets directly to their destination on this interface.
    OnLink(IfaceId),
    /// Send packets to this router.
    Via(Hop),
    /// Drop packets, because the route rejects them or needs a feature that the engine lacks.
    Nowhere,
    /// Go on with the next policy rule.
    Throw,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) prefix: IpAddr,
    /// The prefix length in bits: up to 32 for IPv4, and up to 128 for IPv6.
    pub(super) prefix_len: u8,
    /// The route with the lowest metric wins.
    pub(super) metric: u32,
    pub(super) action: RouteAction,
}

impl Route {
    /// Returns true for a connected network, a default route, or a route to one of `addresses`.
    pub(super) fn is_needed_for(&self, addresses: &BTreeSet<IpAddr>) -> bool {
        let network = Prefix::new(self.prefix, self.prefix_len);
        let first = addresses.range(network.address()..).next();
        self.prefix_len == 0
            || matches!(self.action, RouteAction::OnLink(_))
            || first.is_some_and(|it| network.contains(*it))
    }
}

/// IPv4 and IPv6 routes, looked up by longest prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteTable {
    by_length: BTreeMap<Reverse<u8>, BTreeMap<IpAddr, (u32, RouteAction)>>,
    len: usize,
    /// The routers of all default routes, ordered by metric, each with its route's prefix.
    default_routers: Vec<(u32, IpAddr, Hop)>,
    /// The policy rules that precede the main table, in order.
    pub(super) rules: Vec<Rule>,
}

/// A policy rule that selects packets by their addresses alone (ip-rule(8)).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) from: Option<Prefix>,
    pub(super) to: Prefix,
    pub(super) priority: u32,
    pub(super) step: Step,
}

/// The action of a [`Rule`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Reject,
    /// Continues at the rule with this priority.
    Goto(u32),
    /// Uses a table, or the main table for `None`, unless its route has a shorter prefix than this.
    Lookup(Option<Arc<RouteTable>>, u32),
}

/// The table has reached its limit of prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableFull;

impl RouteTable {
    /// Builds a table with only the connected networks, from each interface's address and prefix
    /// length.
    pub fn connected(ifaces: &[(IpAddr, u8)]) -> Self {
        let mut routes = Self::default();
        for (iface, (prefix, prefix_len)) in IfaceId::all().zip(ifaces) {
            let _fits = routes.add(Route {
                prefix: *prefix,
                prefix_len: *prefix_len,
                metric: 0,
                action: RouteAction::OnLink(iface),
            });
        }
        routes
    }

    /// Adds a route. Among routes to the same prefix, the first one with the lowest metric wins.
    pub(super) fn add(&mut self, route: Route) -> Result<(), TableFull> {
        let Route {
            prefix,
            prefix_len,
            metric,
            action,
        } = route;
        let Some(prefix) = masked(prefix, prefix_len) else {
            return Ok(());
        };
        let routes = self.by_length.entry(Reverse(prefix_len)).or_default();
        if let Some(known) = routes.get_mut(&prefix) {
            if metric < known.0 {
                *known = (metric, action);
            }
            return Ok(());
        }
        if self.len == ROUTES_MAX {
            return Err(TableFull);
        }
        self.len += 1;
        routes.insert(prefix, (metric, action));
        Ok(())
    }

    /// Records one router of a default route, whether or not that route wins.
    pub(super) fn add_default_router(&mut self, route: &Route, router: Hop) {
        let all = &mut self.default_routers;
        let at = all.partition_point(|(metric, ..)| *metric <= route.metric);
        all.insert(at, (route.metric, route.prefix, router));
        all.truncate(DEFAULT_ROUTERS_MAX);
    }

    /// Pairs the router of each winning default route with the other default routers of its table
    /// on its interface, the best first.
    pub fn spare_routers(&self) -> Vec<(Hop, IpAddr)> {
        let own = self
            .default_routers
            .iter()
            .filter_map(|(_, prefix, spare)| {
                let (_, RouteAction::Via(router)) = self.by_length.get(&Reverse(0))?.get(prefix)?
                else {
                    return None;
                };
                (router.iface == spare.iface && router != spare).then_some((*router, spare.address))
            });
        own.chain(self.other_tables().flat_map(Self::spare_routers))
            .collect()
    }

    fn other_tables(&self) -> impl Iterator<Item = &Self> {
        self.rules.iter().filter_map(|it| match &it.step {
            Step::Lookup(table, _) => table.as_deref(),
            Step::Reject | Step::Goto(_) => None,
        })
    }

    /// Returns the routers that the routes use as next hops, and their spares.
    pub fn routers(&self) -> BTreeSet<Hop> {
        let routes = self.by_length.values().flat_map(BTreeMap::values);
        let routers = routes.filter_map(|(_, action)| match action {
            RouteAction::Via(router) => Some(*router),
            RouteAction::OnLink(_) | RouteAction::Nowhere | RouteAction::Throw => None,
        });
        let spares = self.spare_routers().into_iter();
        let spares = spares.map(|(router, address)| Hop { address, ..router });
        let others = self.other_tables().flat_map(Self::routers);
        routers.chain(spares).chain(others).collect()
    }

    /// Returns the destinations of all routes and rules.
    pub fn prefixes(&self) -> BTreeSet<Prefix> {
        let own = self.by_length.iter().flat_map(|(Reverse(length), routes)| {
            routes.keys().map(|address| Prefix::new(*address, *length))
        });
        let others = self.other_tables().flat_map(Self::prefixes);
        own.chain(others)
            .chain(self.rules.iter().map(|it| it.to))
            .collect()
    }

    /// Returns the next hop towards an address, or `None` if it is unreachable. Rules for
    /// particular sources do not apply.
    pub fn next_hop(&self, to: IpAddr) -> Option<Hop> {
        self.next_hop_from(None, to)
    }

    /// Like [`next_hop`](Self::next_hop), for a packet with the source address `from`.
    pub fn next_hop_from(&self, from: Option<IpAddr>, to: IpAddr) -> Option<Hop> {
        let has_source = |network: Prefix| from.is_some_and(|it| network.contains(it));
        let rules = self.rules.iter();
        let mut rules = rules.filter(|it| it.to.contains(to) && it.from.is_none_or(has_source));
        let mut next = 0;
        let by_rule = rules.find_map(|rule| match &rule.step {
            _ if rule.priority < next => None,
            Step::Reject => Some(RouteAction::Nowhere),
            Step::Goto(priority) => {
                next = *priority;
                None
            }
            Step::Lookup(table, length_min) => {
                let (length, action) = table.as_deref().unwrap_or(self).route(to)?;
                (u32::from(length) >= *length_min && action != RouteAction::Throw).then_some(action)
            }
        });
        match by_rule.or_else(|| Some(self.route(to)?.1))? {
            RouteAction::OnLink(iface) => Some(Hop { iface, address: to }),
            RouteAction::Via(router) => Some(router),
            RouteAction::Nowhere | RouteAction::Throw => None,
        }
    }

    /// Returns the prefix length and the action of the best route.
    fn route(&self, to: IpAddr) -> Option<(u8, RouteAction)> {
        self.by_length.iter().find_map(|(Reverse(length), routes)| {
            let (_, action) = routes.get(&masked(to, *length)?)?;
            Some((*length, *action))
        })
    }
}

/// Keeps the first `length` bits of an address. Returns `None` if `length` is too large.
pub(super) fn masked(address: IpAddr, length: u8) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(v4) => {
            let rest = u32::BITS.checked_sub(length.into())?;
            let mask = u32::MAX.checked_shl(rest).unwrap_or(0);
            IpAddr::V4((v4.to_bits() & mask).into())
        }
        IpAddr::V6(v6) => {
            let rest = u128::BITS.checked_sub(length.into())?;
            let mask = u128::MAX.checked_shl(rest).unwrap_or(0);
            IpAddr::V6((v6.to_bits() & mask).into())
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn via(prefix: &str, metric: u32, router: &str) -> Route {
        route(prefix, metric, RouteAction::Via(ip(router).into()))
    }

    fn route(prefix: &str, metric: u32, action: RouteAction) -> Route {
        let (prefix, length) = prefix.split_once('/').unwrap();
        Route {
            prefix: ip(prefix),
            prefix_len: length.parse().unwrap(),
            metric,
            action,
        }
    }

    fn address(table: &RouteTable, to: &str) -> Option<IpAddr> {
        table.next_hop(ip(to)).map(|next_hop| next_hop.address)
    }

    fn table(routes: &[Route]) -> RouteTable {
        let mut table = RouteTable::default();
        for route in routes {
            table.add(*route).unwrap();
        }
        table
    }

    #[test]
    fn the_longest_prefix_decides() {
        let table = table(&[
            via("0.0.0.0/0", 0, "10.0.0.254"),
            route("10.0.0.0/24", 0, RouteAction::OnLink(IfaceId::FIRST)),
            via("10.1.0.0/16", 0, "10.0.0.253"),
            via("10.1.2.0/24", 0, "10.0.0.252"),
            route("10.1.2.3/32", 0, RouteAction::OnLink(IfaceId::FIRST)),
            route("10.9.0.0/16", 0, RouteAction::Nowhere),
            via("::/0", 0, "fe80::1"),
            route("2001:db8::/64", 0, RouteAction::OnLink(IfaceId::FIRST)),
            route("2001:db8::1:0/112", 0, RouteAction::Nowhere),
        ]);
        for (to, next_hop) in [
            ("10.0.0.7", Some("10.0.0.7")),
            ("10.1.9.9", Some("10.0.0.253")),
            ("10.1.2.9", Some("10.0.0.252")),
            ("10.1.2.3", Some("10.1.2.3")),
            ("10.9.1.1", None),
            ("192.0.2.1", Some("10.0.0.254")),
            ("2001:db8::7", Some("2001:db8::7")),
            ("2001:db8::1:7", None),
            ("2001:db8:1::7", Some("fe80::1")),
        ] {
            assert_eq!(address(&table, to), next_hop.map(ip), "{to}");
        }
    }

    #[test]
    fn without_a_route_nothing_is_reached_and_families_do_not_mix() {
        let empty = RouteTable::default();
        assert_eq!(empty.next_hop(ip("10.0.0.1")), None);
        let four = table(&[via("0.0.0.0/0", 0, "10.0.0.254")]);
        assert_eq!(four.next_hop(ip("2001:db8::1")), None);
        let six = table(&[route("::/0", 0, RouteAction::OnLink(IfaceId::FIRST))]);
        assert_eq!(six.next_hop(ip("10.0.0.1")), None);
    }

    #[test]
    fn the_lowest_metric_wins_and_then_the_first() {
        let worse = via("10.1.0.0/16", 200, "10.0.0.2");
        let better = via("10.1.0.0/16", 100, "10.0.0.1");
        let equal = via("10.1.0.0/16", 100, "10.0.0.3");
        let refusing = route("10.1.0.0/16", 4096, RouteAction::Nowhere);
        for routes in [
            [worse, better, equal, refusing],
            [refusing, better, worse, equal],
        ] {
            let table = table(&routes);
            assert_eq!(address(&table, "10.1.1.1"), Some(ip("10.0.0.1")));
            assert_eq!(table.routers(), [Hop::from(ip("10.0.0.1"))].into());
        }
    }

    #[test]
    fn the_table_is_bounded_and_says_so() {
        let mut table = RouteTable::default();
        let number = |number: u32| Route {
            prefix: IpAddr::V4(number.into()),
            prefix_len: 32,
            metric: 0,
            action: RouteAction::OnLink(IfaceId::FIRST),
        };
        let max = u32::try_from(ROUTES_MAX).unwrap();
        for it in 0..max {
            table.add(number(it)).unwrap();
        }
        assert_eq!(table.add(number(max)), Err(TableFull));
        // A full table still accepts routes to known prefixes.
        let replaced = Route {
            metric: 0,
            action: RouteAction::Nowhere,
            ..number(0)
        };
        assert_eq!(table.add(replaced), Ok(()));
    }

    proptest! {
        /// Compares the table with a linear search for the longest matching prefix.
        #[test]
        fn agrees_with_a_linear_search(
            routes in prop::collection::vec((any::<u32>(), 0_u8..=32, 0_u32..3, any::<bool>()), 0..40),
            to in any::<u32>(),
            near in any::<prop::sample::Index>(),
        ) {
            let routes: Vec<Route> = routes.iter().enumerate().map(|(at, &(prefix, prefix_len, metric, nowhere))| Route {
                // Keep only a few high bits, so that prefixes are likely to nest.
                prefix: IpAddr::V4((prefix & 0x8181_ffff).into()),
                prefix_len,
                metric,
                action: if nowhere { RouteAction::Nowhere } else { RouteAction::Via(IpAddr::V4(u32::try_from(at).unwrap().into()).into()) },
            }).collect();
            let to = if routes.is_empty() { IpAddr::V4(to.into()) } else { near.get(&routes).prefix };
            let mut best: Option<&Route> = None;
            for route in &routes {
                let has = masked(route.prefix, route.prefix_len) == masked(to, route.prefix_len);
                let better = best.is_none_or(|best| {
                    (Reverse(route.prefix_len), route.metric) < (Reverse(best.prefix_len), best.metric)
                });
                if has && better {
                    best = Some(route);
                }
            }
            let expected = best.and_then(|route| match route.action {
                RouteAction::Via(router) => Some(router),
                RouteAction::OnLink(iface) => Some(Hop { iface, address: to }),
                RouteAction::Nowhere | RouteAction::Throw => None,
            });
            prop_assert_eq!(table(&routes).next_hop(to), expected);
        }
    }
}
