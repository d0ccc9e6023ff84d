//! Adds, finds and removes floating addresses, and their routes and rules (ADR-0030).
//!
//! All are tagged with a dedicated protocol number, so that a later process can recognize them.

use std::io;
use std::net::IpAddr;

use conf::{Route, RouteKind, Rule};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelAddress, DelRoute, DelRule, GetRule, NewAddress, NewRoute, NewRule,
};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol, CacheInfo,
};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::change::{address_message, unless};
use super::hairpin_routes::route_address;
use super::message::RouteAttributes;
use super::{apply, dump, family, routes_in};

/// A protocol number that is unassigned in iproute2's rt_protos. Linux 5.18 and later also store it
/// for addresses.
const PROTOCOL: u8 = 174;

/// The metric that marks an address on older kernels instead. It affects only the prefix route,
/// which exists only if the host has no other. In ASCII, it reads "ATM".
const MARKING_METRIC: u32 = 0x41_544d;

/// The default metric of an IPv6 route. It is just below the kernel's default, so that our route
/// takes precedence over the host's own. The kernel would merge routes with equal metrics.
const METRIC6: u32 = 1023;

/// A floating address, with its link and prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Placed {
    /// The link's index.
    pub(crate) link: u32,
    pub(crate) address: IpAddr,
    pub(crate) prefix_len: u8,
}

impl Placed {
    /// Adds the address for `lifetime_s` seconds, or renews its lifetime.
    pub(crate) fn put(self, has_prefix_route: bool, lifetime_s: u32) -> io::Result<()> {
        let mut flags = AddressFlags::empty();
        flags.set(AddressFlags::Noprefixroute, !has_prefix_route);
        flags.set(AddressFlags::Nodad, self.address.is_ipv6());
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = lifetime_s;
        // A deprecated IPv6 address is not chosen for new connections (RFC 6724, rule 3).
        lifetime.ifa_preferred = if self.address.is_ipv4() {
            lifetime_s
        } else {
            0
        };
        let mut message = address_message(self.link, self.address, self.prefix_len);
        message.attributes.extend([
            AddressAttribute::Flags(flags),
            AddressAttribute::CacheInfo(lifetime),
            AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL)),
        ]);
        if dataplane_bpf::is_linux_before(5, 18) {
            let metric = AddressAttribute::RoutePriority(MARKING_METRIC);
            message.attributes.push(metric);
        }
        apply(NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes the address if it still exists.
    pub(crate) fn remove(self) -> io::Result<()> {
        let message = address_message(self.link, self.address, self.prefix_len);
        unless(libc::EADDRNOTAVAIL, apply(DelAddress(message), 0)).map(drop)
    }
}

pub(super) fn is_floating(message: &AddressMessage) -> bool {
    let marks = [
        AddressAttribute::Protocol(AddressProtocol::Other(PROTOCOL)),
        AddressAttribute::RoutePriority(MARKING_METRIC),
    ];
    marks.iter().any(|mark| message.attributes.contains(mark))
}

/// One of our routes in the kernel.
pub(crate) struct FoundRoute(RouteMessage);

impl FoundRoute {
    pub(crate) fn all() -> io::Result<Vec<Self>> {
        Self::in_table(0)
    }

    /// Returns those of one table, or of all tables if `table` is 0.
    pub(crate) fn in_table(table: u32) -> io::Result<Vec<Self>> {
        dump(routes_in(table), |found: &mut Vec<_>, message| {
            // Linux before 4.20 ignores the table in the request.
            if let NewRoute(message) = message
                && message.header.protocol == RouteProtocol::Other(PROTOCOL)
                && (table == 0 || RouteAttributes::from_message(&message).table == table)
            {
                found.push(Self(message));
            }
            Ok(())
        })
    }

    /// Returns whether [`add_route`] could have created this route from the same arguments.
    pub(crate) fn matches(&self, route: &Route, link: Option<u32>) -> bool {
        let (header, fields) = (&self.0.header, RouteAttributes::from_message(&self.0));
        let to = route.to.address();
        header.address_family == family(to.is_ipv6())
            && header.destination_prefix_length == route.to.length()
            && fields.prefix.is_none_or(|prefix| prefix == to)
            && (fields.table, fields.metric) == (route.table, metric(route))
            && (fields.router, fields.source) == (route.via, route.source)
            && link.is_none_or(|link| fields.out_link == Some(link))
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        unless(libc::ESRCH, apply(DelRoute(self.0), 0)).map(drop)
    }
}

/// Adds a route through the device with index `link`. An IPv4 route is inserted ahead of any with
/// the same destination and metric, instead of replacing them.
pub(crate) fn add_route(route: &Route, link: Option<u32>) -> io::Result<()> {
    let to = route.to.address();
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = family(to.is_ipv6());
    header.destination_prefix_length = route.to.length();
    header.table = RouteHeader::RT_TABLE_UNSPEC;
    header.protocol = RouteProtocol::Other(PROTOCOL);
    header.flags.set(RouteFlags::Onlink, route.onlink);
    header.kind = match route.kind {
        RouteKind::Unicast => RouteType::Unicast,
        RouteKind::Blackhole => RouteType::BlackHole,
        RouteKind::Unreachable => RouteType::Unreachable,
        RouteKind::Prohibit => RouteType::Prohibit,
    };
    header.scope = match route.scope {
        Some(conf::RouteScope::Host) => RouteScope::Host,
        Some(conf::RouteScope::Link) => RouteScope::Link,
        None if route.kind == RouteKind::Unicast && route.via.is_none() => RouteScope::Link,
        Some(conf::RouteScope::Global) | None => RouteScope::Universe,
    };
    let attributes = [
        Some(RouteAttribute::Table(route.table)),
        Some(RouteAttribute::Destination(route_address(to))),
        Some(RouteAttribute::Priority(metric(route))),
        link.map(RouteAttribute::Oif),
        route.via.map(route_address).map(RouteAttribute::Gateway),
        route
            .source
            .map(route_address)
            .map(RouteAttribute::PrefSource),
        route
            .mtu
            .map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])),
    ];
    message.attributes = attributes.into_iter().flatten().collect();
    let unmerged = if to.is_ipv6() { NLM_F_EXCL } else { 0 };
    apply(NewRoute(message), NLM_F_CREATE | unmerged)
}

fn metric(route: &Route) -> u32 {
    match route.metric {
        // The kernel would replace a metric of 0 with its own default.
        None | Some(0) if route.to.address().is_ipv6() => METRIC6,
        metric => metric.unwrap_or(0),
    }
}

/// One of our policy rules in the kernel.
pub(crate) struct FoundRule(RuleMessage);

impl FoundRule {
    pub(crate) fn all() -> io::Result<Vec<Self>> {
        let request = GetRule(RuleMessage::default());
        dump(request, |found: &mut Vec<_>, message| {
            if let NewRule(rule) = message
                && is_our_rule(&rule)
            {
                found.push(Self(rule));
            }
            Ok(())
        })
    }

    /// Removes the rule. If there are duplicates, the kernel removes the oldest.
    pub(crate) fn remove(self) -> io::Result<()> {
        unless(libc::ENOENT, apply(DelRule(self.0), 0)).map(drop)
    }
}

pub(super) fn is_our_rule(rule: &RuleMessage) -> bool {
    let ours = RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL));
    rule.attributes.contains(&ours)
}

/// Adds a rule, even if it is a duplicate. Uses `default_priority` if it has no priority.
pub(crate) fn add_rule(rule: &Rule, default_priority: u32) -> io::Result<()> {
    let mut message = RuleMessage::default();
    let header = &mut message.header;
    header.family = family(rule.from.address().is_ipv6());
    header.action = RuleAction::ToTable;
    (header.src_len, header.dst_len) = (rule.from.length(), rule.to.length());
    let attributes = [
        Some(RuleAttribute::Table(rule.table)),
        Some(RuleAttribute::Protocol(RouteProtocol::Other(PROTOCOL))),
        Some(RuleAttribute::Priority(
            rule.priority.unwrap_or(default_priority),
        )),
        (rule.from.length() > 0).then(|| RuleAttribute::Source(rule.from.address())),
        (rule.to.length() > 0).then(|| RuleAttribute::Destination(rule.to.address())),
        rule.input_device.clone().map(RuleAttribute::Iifname),
        rule.output_device.clone().map(RuleAttribute::Oifname),
        rule.fwmark.map(|(mark, _)| RuleAttribute::FwMark(mark)),
        rule.fwmark.map(|(_, mask)| RuleAttribute::FwMask(mask)),
    ];
    message.attributes = attributes.into_iter().flatten().collect();
    apply(NewRule(message), NLM_F_CREATE)
}
