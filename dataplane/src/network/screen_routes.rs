//! Routes the packets that the host's firewall is to judge into its input chains (ADR-0054).
//!
//! Each VIP gets a `local` route, which only packets with the screen's mark use. The routes name
//! the hairpin device, and so end with this process.
//!
//! Invariant: no other lookup finds these routes, or the kernel would answer for the VIPs.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use dataplane_bpf::SCREEN_MARK;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::RouteNetlinkMessage::{
    DelRoute, DelRule, GetRule, NewRoute, NewRule, SetLink,
};
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::change::unless;
use super::hairpin_routes::{LOCAL_TABLE, route_address, set_local_rules, table_of};
use super::message::RouteAttributes;
use super::{Link, apply, dump, family, routes_in};
use crate::local::hairpin_tun::DEVICE;

/// The device group of the hairpin device, by which a rule can skip its routes.
pub(super) const DEVICE_GROUP: u32 = 7410;

/// The table of the IPv6 routes. The IPv4 routes must be in `local`: ufw drops every packet for an
/// address that is not there, and the kernel sends a rejection only from an address that is.
const TABLE6: u32 = 7417;

/// The metric of the routes. A VIP that the host really has keeps its own route, with the metric 0.
const METRIC: u32 = 7410;

/// Installs the routes and rules for exactly these VIPs, and repairs them. `links` are all links.
pub(crate) fn keep(vips: &BTreeSet<IpAddr>, links: &[Link]) -> io::Result<()> {
    let device = links.iter().find(|it| it.name == DEVICE).map(|it| it.index);
    for ipv6 in [false, true] {
        let wanted = vips.iter().copied().filter(|it| it.is_ipv6() == ipv6);
        let wanted = BTreeSet::from_iter(wanted);
        let found = routes(ipv6, device)?;
        let route = |vip: &IpAddr| {
            let missing = || io::Error::other(format!("the device {DEVICE} is missing"));
            device.map(|device| route(*vip, device)).ok_or_else(missing)
        };
        for gone in found.difference(&wanted) {
            unless(libc::ESRCH, apply(DelRoute(route(gone)?), 0))?;
        }
        match update_rules(ipv6, !wanted.is_empty()) {
            // Listing IPv6 rules fails if the kernel has no IPv6 support.
            Err(_) if ipv6 && wanted.is_empty() => {}
            other => other?,
        }
        let new = wanted
            .difference(&found)
            .map(route)
            .collect::<io::Result<Vec<_>>>()?;
        if !new.is_empty() {
            let mut link = LinkUnspec::new_with_name(DEVICE).build();
            link.attributes.push(LinkAttribute::Group(DEVICE_GROUP));
            apply(SetLink(link), 0)?;
        }
        for route in new {
            apply(NewRoute(route), NLM_F_CREATE)?;
        }
    }
    Ok(())
}

const fn table(ipv6: bool) -> u32 {
    if ipv6 { TABLE6 } else { LOCAL_TABLE }
}

fn routes(ipv6: bool, device: Option<u32>) -> io::Result<BTreeSet<IpAddr>> {
    dump(
        routes_in(table(ipv6)),
        |found: &mut BTreeSet<IpAddr>, message| {
            if let NewRoute(route) = &message
                && let fields = RouteAttributes::from_message(route)
                && (fields.table, fields.metric, fields.out_link) == (table(ipv6), METRIC, device)
            {
                found.extend(fields.prefix.filter(|it| it.is_ipv6() == ipv6));
            }
            Ok(())
        },
    )
}

fn route(vip: IpAddr, device: u32) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = family(vip.is_ipv6());
    header.destination_prefix_length = if vip.is_ipv6() { 128 } else { 32 };
    // systemd-networkd deletes foreign routes and rules, except the kernel's.
    (header.kind, header.scope, header.protocol) =
        (RouteType::Local, RouteScope::Host, RouteProtocol::Kernel);
    message.attributes = vec![
        RouteAttribute::Table(table(vip.is_ipv6())),
        RouteAttribute::Destination(route_address(vip)),
        RouteAttribute::Oif(device),
        RouteAttribute::Priority(METRIC),
    ];
    message
}

fn update_rules(ipv6: bool, is_wanted: bool) -> io::Result<()> {
    let mut wanted = RuleMessage::default();
    wanted.header.family = family(ipv6);
    let found = dump(
        GetRule(wanted.clone()),
        |found: &mut Vec<RuleMessage>, message| {
            if let NewRule(rule) = message
                && rule
                    .attributes
                    .contains(&RuleAttribute::FwMark(SCREEN_MARK))
                && table_of(&rule) == table(ipv6)
            {
                found.push(rule);
            }
            Ok(())
        },
    )?;
    let priority = RuleAttribute::Priority(set_local_rules(ipv6, is_wanted && !ipv6)? + 1);
    let is_right = |rule: &RuleMessage| is_wanted && rule.attributes.contains(&priority);
    if is_wanted && !found.iter().any(is_right) {
        wanted.header.action = RuleAction::ToTable;
        wanted.attributes = vec![
            priority.clone(),
            RuleAttribute::Protocol(RouteProtocol::Kernel),
            RuleAttribute::FwMark(SCREEN_MARK),
            RuleAttribute::Table(table(ipv6)),
        ];
        apply(NewRule(wanted), NLM_F_CREATE)?;
    }
    let mut stale = found.iter().filter(|rule| !is_right(rule));
    stale.try_for_each(|rule| apply(DelRule(rule.clone()), 0))
}
