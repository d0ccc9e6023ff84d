//! Tries whether the kernel would take the addresses and routes of a takeover (ADR-0046).
//!
//! Invariant: no floating address is added, and the routes go into a table that no rule selects.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use conf::{Prefix, Route, RouteKind};
use model::Instant;

use super::link_name;
use crate::clock::boottime;
use crate::network::Network;
use crate::network::floating::{FoundRoute, Placed, add_route};

/// The routing table of the takeover check. It is empty in between.
const TABLE: u32 = 7415;

/// The stand-in for an IPv6 address, from the discard-only prefix of RFC 6666.
const STAND_IN: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);

/// The pause between two takeover checks, and the pause after one that has failed.
const INTERVAL: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_secs(2);

/// The addresses and routes that this host lacks, and the result of their latest takeover check.
#[derive(Debug, Default)]
pub(super) struct TakeoverCheck {
    addresses: Vec<Placed>,
    routes: Vec<Route>,
    obstacles: Vec<String>,
    due: Instant,
}

impl TakeoverCheck {
    /// Runs the takeover check if it is due, and returns an error message for each obstacle.
    pub(super) fn run(
        &mut self,
        network: &Network,
        addresses: Vec<Placed>,
        routes: &[Route],
    ) -> Vec<String> {
        let now = boottime();
        if self.addresses != addresses || self.routes != routes {
            // This pass may be part of a failover, which must not wait.
            *self = Self {
                addresses,
                routes: routes.to_vec(),
                obstacles: Vec::new(),
                due: now + RETRY,
            };
        } else if now >= self.due {
            self.obstacles = Vec::from_iter(self.try_addresses(network));
            self.obstacles.extend(self.try_routes(network));
            let has_passed = self.obstacles.is_empty();
            self.due = now + if has_passed { INTERVAL } else { RETRY };
        }
        self.obstacles.clone()
    }

    /// Adds a stand-in to each link that is to get an IPv6 address and has none, and removes it.
    /// A link always accepts IPv4 addresses.
    fn try_addresses(&self, network: &Network) -> Option<String> {
        let has_ipv6 = |link| network.addresses_of(link).any(|it| it.address.is_ipv6());
        let mut unproven = self.addresses.clone();
        unproven.retain(|it| it.address.is_ipv6() && !has_ipv6(it.link));
        unproven.sort_unstable();
        unproven.dedup_by_key(|it| it.link);
        unproven.into_iter().find_map(|place| {
            let stand_in = Placed {
                address: STAND_IN.into(),
                prefix_len: 128,
                ..place
            };
            let tried = stand_in.put(false, 1).and_then(|()| stand_in.remove());
            let interface = link_name(network, place.link).unwrap_or_default();
            let (address, error) = (place.address, tried.err()?);
            Some(format!("it cannot add {address} to {interface}: {error}"))
        })
    }

    fn try_routes(&self, network: &Network) -> Vec<String> {
        if self.routes.is_empty() {
            return Vec::new();
        }
        // The kernel looks for a route's next hop in the route's own table first.
        for place in &self.addresses {
            let _reported_above = add_route(&prefix_route(*place), Some(place.link));
        }
        let is_missing = |address: &IpAddr| self.addresses.iter().any(|it| it.address == *address);
        let obstacles = self.routes.iter().filter_map(|route| {
            let copy = Route {
                table: TABLE,
                source: route.source.filter(|it| !is_missing(it)),
                ..route.clone()
            };
            let error = super::add_on_device(network, &copy).err()?;
            // Routes of different tables may be equal in all else.
            (error.raw_os_error() != Some(libc::EEXIST))
                .then(|| format!("it cannot add the route `{route}`: {error}"))
        });
        let mut obstacles = Vec::from_iter(obstacles);
        let removed = FoundRoute::in_table(TABLE)
            .and_then(|found| found.into_iter().try_for_each(FoundRoute::remove));
        let error = removed.err();
        obstacles.extend(error.map(|error| format!("it cannot remove a route: {error}")));
        obstacles
    }
}

/// Returns the route that comes with an address.
fn prefix_route(place: Placed) -> Route {
    Route {
        kind: RouteKind::Unicast,
        to: Prefix::new(place.address, place.prefix_len),
        via: None,
        device: None,
        source: None,
        table: TABLE,
        metric: None,
        scope: None,
        onlink: false,
        mtu: None,
    }
}
