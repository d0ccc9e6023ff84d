//! Parses the kernel's netlink messages about routes and bonds.

use std::io;
use std::net::IpAddr;

use rtnetlink::packet_route::link::{
    BondMode, InfoBond, InfoData, LinkAttribute, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteNextHop,
    RouteNextHopFlags, RouteType, RouteVia,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::table::{Route, RouteAction};
use super::{Network, dump};
use dataplane_core::{Hop, IfaceId};

/// Parses a route from `table`. Returns `None` unless the route uses one of the links in
/// `ifaces` or is a reject route, such as `blackhole`.
pub(super) fn route(message: &RouteMessage, table: u32, ifaces: &[u32]) -> Option<Route> {
    let RouteHeader {
        address_family,
        destination_prefix_length: prefix_len,
        source_prefix_length: from_len,
        tos,
        kind,
        flags,
        ..
    } = message.header;
    let fields = RouteAttributes::from_message(message);
    // Ignore routes that depend on the source or the type of service, and cached routes.
    let for_all = tos == 0 && from_len == 0 && !flags.contains(RouteFlags::Cloned);
    if !for_all || fields.table != table {
        return None;
    }
    let everything = if address_family == AddressFamily::Inet {
        IpAddr::from([0; 4])
    } else if address_family == AddressFamily::Inet6 {
        IpAddr::from([0; 16])
    } else {
        return None;
    };
    let refusing = [
        RouteType::BlackHole,
        RouteType::Unreachable,
        RouteType::Prohibit,
    ];
    let action = if refusing.contains(&kind) {
        RouteAction::Nowhere
    } else if kind == RouteType::Throw {
        RouteAction::Throw
    } else if kind == RouteType::Unicast {
        let dead = flags.contains(RouteFlags::Dead);
        fields.action(dead, ifaces)?
    } else {
        return None;
    };
    Some(Route {
        prefix: fields.prefix.unwrap_or(everything),
        prefix_len,
        metric: fields.metric,
        action,
    })
}

/// Returns all usable routers of a route that are on the links in `ifaces`.
pub(super) fn routers(message: &RouteMessage, ifaces: &[u32]) -> Vec<Hop> {
    let dead = message.header.flags.contains(RouteFlags::Dead);
    let actions = RouteAttributes::from_message(message).actions(dead, ifaces);
    let routers = actions.into_iter().filter_map(|action| match action {
        RouteAction::Via(router) => Some(router),
        RouteAction::OnLink(_) | RouteAction::Nowhere | RouteAction::Throw => None,
    });
    routers.collect()
}

/// Returns the metric and the routers if this is a default route of the main table.
pub(super) fn default_route(message: &RouteMessage) -> Option<(u32, Vec<IpAddr>)> {
    let fields = RouteAttributes::from_message(message);
    let is_main = fields.table == u32::from(RouteHeader::RT_TABLE_MAIN);
    let several = fields.hops.iter().filter_map(|hop| {
        let mut fields = RouteAttributes::default();
        fields.take(&hop.attributes);
        fields.router
    });
    (message.header.destination_prefix_length == 0 && is_main).then(|| {
        (
            fields.metric,
            fields.router.into_iter().chain(several).collect(),
        )
    })
}

#[derive(Default)]
pub(super) struct RouteAttributes<'a> {
    pub(super) table: u32,
    pub(super) prefix: Option<IpAddr>,
    pub(super) metric: u32,
    pub(super) out_link: Option<u32>,
    pub(super) router: Option<IpAddr>,
    /// The preferred source address.
    pub(super) source: Option<IpAddr>,
    /// The route needs MPLS, segment routing or the like, which the engine does not support.
    encapsulated: bool,
    hops: &'a [RouteNextHop],
}

impl<'a> RouteAttributes<'a> {
    pub(super) fn from_message(message: &'a RouteMessage) -> Self {
        let mut fields = Self {
            // A table ID above 255 is stored in a separate attribute, which overrides this value.
            table: message.header.table.into(),
            ..Self::default()
        };
        fields.take(&message.attributes);
        fields
    }

    fn take(&mut self, attributes: &'a [RouteAttribute]) {
        for attribute in attributes {
            if let RouteAttribute::Table(table) = attribute {
                self.table = *table;
            } else if let RouteAttribute::Destination(to) = attribute {
                self.prefix = ip(to);
            } else if let RouteAttribute::Priority(metric) = attribute {
                self.metric = *metric;
            } else if let RouteAttribute::Oif(index) = attribute {
                self.out_link = Some(*index);
            } else if let RouteAttribute::PrefSource(source) = attribute {
                self.source = ip(source);
            } else if let RouteAttribute::Gateway(router) = attribute {
                self.router = ip(router);
            } else if let RouteAttribute::Via(RouteVia::Inet(router)) = attribute {
                self.router = Some((*router).into());
            } else if let RouteAttribute::Via(RouteVia::Inet6(router)) = attribute {
                // An IPv4 network behind a router with an IPv6 address (RFC 5549).
                self.router = Some((*router).into());
            } else if let RouteAttribute::EncapType(_) = attribute {
                self.encapsulated = true;
            } else if let RouteAttribute::MultiPath(hops) = attribute {
                self.hops = hops;
            }
        }
    }

    /// Returns the route's action. Returns `None` if the route is dead or uses a link that is not
    /// in `ifaces`, so that the next matching route applies.
    fn action(&self, dead: bool, ifaces: &[u32]) -> Option<RouteAction> {
        // All connections to a server share one next hop, so take the first usable one.
        let actions = self.actions(dead, ifaces).into_iter();
        actions.min_by_key(|action| *action == RouteAction::Nowhere)
    }

    /// Returns the action of each next hop that is alive and uses a link in `ifaces`.
    fn actions(&self, dead: bool, ifaces: &[u32]) -> Vec<RouteAction> {
        if self.hops.is_empty() {
            return Vec::from_iter(self.out_link.and_then(|link| self.one(dead, link, ifaces)));
        }
        let actions = self.hops.iter().filter_map(|hop| {
            let mut fields = RouteAttributes::default();
            fields.take(&hop.attributes);
            let dead = hop.flags.contains(RouteNextHopFlags::Dead);
            fields.one(dead, hop.interface_index, ifaces)
        });
        actions.collect()
    }

    fn one(&self, dead: bool, out_link: u32, ifaces: &[u32]) -> Option<RouteAction> {
        let iface = ifaces.iter().position(|index| *index == out_link)?;
        let iface = IfaceId(u8::try_from(iface).ok()?);
        (!dead).then_some(match self.router {
            _ if self.encapsulated => RouteAction::Nowhere,
            Some(address) => RouteAction::Via(Hop { iface, address }),
            None => RouteAction::OnLink(iface),
        })
    }
}

impl Network {
    /// Asks the kernel whether this host has a bond in mode balance-alb.
    pub(crate) fn has_alb_bond() -> io::Result<bool> {
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        dump(request, |found: &mut bool, message| {
            if let RouteNetlinkMessage::NewLink(link) = message {
                *found |= link.attributes.iter().any(is_alb_bond);
            }
            Ok(())
        })
    }
}

fn is_alb_bond(attribute: &LinkAttribute) -> bool {
    let alb = InfoBond::Mode(BondMode::BalanceAlb);
    let is_alb =
        |it: &LinkInfo| matches!(it, LinkInfo::Data(InfoData::Bond(bond)) if bond.contains(&alb));
    matches!(attribute, LinkAttribute::LinkInfo(infos) if infos.iter().any(is_alb))
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    if let RouteAddress::Inet(v4) = address {
        Some((*v4).into())
    } else if let RouteAddress::Inet6(v6) = address {
        Some((*v6).into())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::route::RouteLwEnCapType;

    use super::*;
    use RouteAction::{Nowhere, OnLink, Via};
    use RouteAttribute::{Destination, EncapType, MultiPath, Oif, Priority};
    use RouteType::{
        Anycast, BlackHole, Broadcast, Local, Multicast, Prohibit, Throw, Unicast, Unreachable,
    };

    const E0: u32 = 7;
    const E1: u32 = 8;

    fn addr(text: &str) -> RouteAddress {
        text.parse::<IpAddr>().unwrap().into()
    }

    fn message(kind: RouteType, prefix: &str, attributes: Vec<RouteAttribute>) -> RouteMessage {
        let (to, length) = prefix.split_once('/').unwrap();
        let to: IpAddr = to.parse().unwrap();
        let mut message = RouteMessage::default();
        message.header.address_family = match to {
            IpAddr::V4(_) => AddressFamily::Inet,
            IpAddr::V6(_) => AddressFamily::Inet6,
        };
        message.header.destination_prefix_length = length.parse().unwrap();
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        message.header.kind = kind;
        message.attributes = attributes;
        // The kernel leaves out the destination of a default route.
        if length != "0" {
            message.attributes.push(Destination(to.into()));
        }
        message
    }

    fn unicast(prefix: &str, attributes: Vec<RouteAttribute>) -> RouteMessage {
        message(Unicast, prefix, attributes)
    }

    fn gateway(router: &str) -> RouteAttribute {
        RouteAttribute::Gateway(addr(router))
    }

    fn action(message: &RouteMessage) -> Option<RouteAction> {
        route(message, conf::MAIN_TABLE, &[E0]).map(|route| route.action)
    }

    fn via(router: &str) -> Option<RouteAction> {
        Some(Via(router.parse::<IpAddr>().unwrap().into()))
    }

    #[test]
    fn routes_of_both_families_are_read() {
        let default = unicast(
            "0.0.0.0/0",
            vec![Oif(E0), gateway("10.0.0.254"), Priority(100)],
        );
        let expected = Route {
            prefix: "0.0.0.0".parse().unwrap(),
            prefix_len: 0,
            metric: 100,
            action: Via("10.0.0.254".parse::<IpAddr>().unwrap().into()),
        };
        assert_eq!(route(&default, conf::MAIN_TABLE, &[E0]), Some(expected));
        let link = unicast("2001:db8::/64", vec![Oif(E0)]);
        let expected = Route {
            prefix: "2001:db8::".parse().unwrap(),
            prefix_len: 64,
            metric: 0,
            action: OnLink(IfaceId::FIRST),
        };
        assert_eq!(route(&link, conf::MAIN_TABLE, &[E0]), Some(expected));
        let mixed = unicast(
            "10.5.0.0/16",
            vec![
                Oif(E0),
                RouteAttribute::Via(RouteVia::Inet6("fe80::1".parse().unwrap())),
            ],
        );
        assert_eq!(action(&mixed), via("fe80::1"));
    }

    #[test]
    fn other_interfaces_tables_and_kinds_decide_nothing() {
        assert_eq!(action(&unicast("10.5.0.0/16", vec![Oif(E1)])), None);
        let ours = || vec![Oif(E0)];
        let mut other = unicast("10.5.0.0/16", ours());
        other.header.table = 255;
        assert_eq!(action(&other), None);
        let mut far = unicast("10.5.0.0/16", ours());
        far.attributes.push(RouteAttribute::Table(1000));
        assert_eq!(action(&far), None);
        let mut main = unicast("10.5.0.0/16", ours());
        main.header.table = RouteHeader::RT_TABLE_UNSPEC;
        main.attributes.push(RouteAttribute::Table(254));
        assert_eq!(action(&main), Some(OnLink(IfaceId::FIRST)));
        let mut some = unicast("10.5.0.0/16", ours());
        some.header.tos = 8;
        assert_eq!(action(&some), None);
        let mut learned = unicast("10.5.0.1/32", ours());
        learned.header.flags = RouteFlags::Cloned;
        assert_eq!(action(&learned), None);
        for kind in [Local, Broadcast, Multicast, Anycast] {
            assert_eq!(
                action(&message(kind, "10.5.0.0/16", ours())),
                None,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn a_route_names_its_iface() {
        let actions = |to: &str, index, router: Option<&str>| {
            let mut attributes = vec![Oif(index)];
            attributes.extend(router.map(gateway));
            route(&unicast(to, attributes), conf::MAIN_TABLE, &[E0, E1]).map(|route| route.action)
        };
        assert_eq!(actions("10.6.0.0/16", E1, None), Some(OnLink(IfaceId(1))));
        let behind = Hop {
            iface: IfaceId(1),
            address: "10.6.0.1".parse().unwrap(),
        };
        let router = Some("10.6.0.1");
        assert_eq!(actions("0.0.0.0/0", E1, router), Some(Via(behind)));
        assert_eq!(actions("10.5.0.0/16", E0, None), Some(OnLink(IfaceId(0))));
    }

    #[test]
    fn a_refusing_route_counts_on_every_interface() {
        let action_of = |kind| action(&message(kind, "2001:db8::/32", vec![Oif(1)]));
        for kind in [BlackHole, Unreachable, Prohibit] {
            assert_eq!(action_of(kind), Some(Nowhere), "{kind:?}");
        }
        assert_eq!(action_of(Throw), Some(RouteAction::Throw));
    }

    #[test]
    fn of_several_next_hops_the_first_that_can_be_used_counts() {
        let hop = |index: u32, flags, router: &str| {
            let mut hop = RouteNextHop::default();
            hop.interface_index = index;
            hop.flags = flags;
            hop.attributes = vec![gateway(router)];
            hop
        };
        let (up, dead) = (RouteNextHopFlags::empty(), RouteNextHopFlags::Dead);
        let several = |hops: Vec<RouteNextHop>| unicast("10.5.0.0/16", vec![MultiPath(hops)]);
        let (elsewhere, broken) = (hop(E1, up, "10.1.0.1"), hop(E0, dead, "10.0.0.1"));
        let (sound, second) = (hop(E0, up, "10.0.0.2"), hop(E0, up, "10.0.0.3"));
        let all = several(vec![elsewhere.clone(), broken.clone(), sound, second]);
        assert_eq!(action(&all), via("10.0.0.2"));
        assert_eq!(
            action(&several(vec![elsewhere.clone(), broken])),
            None,
            "the kernel goes on to a route with a higher metric"
        );
        let mut labelled = hop(E0, up, "10.0.0.1");
        labelled.attributes.push(EncapType(RouteLwEnCapType::Mpls));
        assert_eq!(action(&several(vec![labelled.clone()])), Some(Nowhere));
        assert_eq!(
            action(&several(vec![labelled, hop(E0, up, "10.0.0.2")])),
            via("10.0.0.2")
        );
        assert_eq!(action(&several(vec![elsewhere])), None);
    }

    #[test]
    fn what_cannot_be_used_is_not_used() {
        let mut dead = unicast("10.5.0.0/16", vec![Oif(E0), gateway("10.0.0.1")]);
        dead.header.flags = RouteFlags::Dead;
        assert_eq!(action(&dead), None);
        let mut labelled = unicast("10.5.0.0/16", vec![Oif(E0), gateway("10.0.0.1")]);
        labelled.attributes.push(EncapType(RouteLwEnCapType::Mpls));
        assert_eq!(action(&labelled), Some(Nowhere));
        // A route without carrier is kept, as in the kernel, because the carrier may come back.
        let mut unplugged = unicast("10.5.0.0/16", vec![Oif(E0)]);
        unplugged.header.flags = RouteFlags::Linkdown;
        assert_eq!(action(&unplugged), Some(OnLink(IfaceId::FIRST)));
    }
}
