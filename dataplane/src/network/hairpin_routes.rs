//! Routes this host's own packets for a VIP to the active ATM, even if the host has the VIP itself
//! (ADR-0017).
//!
//! The kernel consults the `local` routing table first, and on a server that table contains the
//! VIPs. This module inserts a policy rule ahead of it, which directs locally generated packets
//! (`iif lo`) to a separate table with one route per VIP. Further rules do the same for the host's
//! guests, such as containers. Packets from the network match none of them.
//!
//! Invariant: a rule for the table `local` exists at every moment, even after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use model::server::{ROUTING_MARK, ServicePorts};
use parking_lot::Mutex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
    RouteVia,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol, RouteNetlinkMessage};

use super::change::unless;
use super::guests::Guests;
use super::message::RouteAttributes;
use super::mixed_rules::{GuestRule, MixedRule, TO_ENGINE, TO_NETWORK};
use super::screen_routes::DEVICE_GROUP;
use super::{Link, Network, apply, dump, family, routes, routes_in};
use crate::local::hairpin_tun;

/// The destination for packets that this host sends to a VIP. Both sets of routes may be installed
/// at once, in which case the first set with a usable route applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HairpinRoutes {
    /// This host's own packet engine, while it is active.
    Engine,
    /// The network, where the active ATM owns the VIPs.
    Network,
}

/// Serializes updates, because each one depends on the rules that it finds.
pub(super) static UPDATE_LOCK: Mutex<()> = Mutex::new(());

/// The kernel's table of the host's own addresses (`RT_TABLE_LOCAL`, linux/rtnetlink.h).
pub(super) const LOCAL_TABLE: u32 = 255;

/// A route to one VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VipRoute {
    vip: IpAddr,
    /// The link's index.
    link: u32,
    router: Option<IpAddr>,
    /// The source address for new connections.
    source: IpAddr,
}

/// The result of the last [`HairpinRoutes::keep`]. It saves the next call from reading the routes.
#[derive(Debug, Default)]
pub struct WrittenRoutes {
    tables: BTreeMap<u32, BTreeSet<VipRoute>>,
    /// The number of routes that were added or deleted. The kernel has reported each of them once.
    changes: usize,
}

impl WrittenRoutes {
    /// Takes the number of notifications about the network since the last call, if it is known.
    /// Forgets the routes and returns false unless our own changes explain them all.
    pub fn confirm(&mut self, notifications: Option<usize>) -> bool {
        if notifications != Some(std::mem::take(&mut self.changes)) {
            self.tables.clear();
        }
        !self.tables.is_empty()
    }
}

/// A policy rule that this module manages.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PolicyRule {
    /// A rule for the packets that this host sends.
    Ours(HairpinRoutes, Option<IpProtocol>),
    /// A rule for the packets that this host sends to a floating address with services.
    Mixed(MixedRule),
    /// A rule for guest packets. Matches the given link, or `ROUTING_MARK` if that is `None`.
    Guests(HairpinRoutes, Option<String>),
    /// A rule for guest packets to a floating address with services.
    MixedGuests(GuestRule),
    /// The rule for the table `local`.
    Local,
}

impl HairpinRoutes {
    /// Returns the ID of the kernel routing table that holds these routes.
    pub const fn table(self) -> u32 {
        match self {
            Self::Engine => 7412,
            Self::Network => 7411,
        }
    }

    /// Returns the family and name of the nftables table for the host's guests.
    pub const fn nft_table(self) -> &'static str {
        match self {
            Self::Engine => "inet atm_guests_7412",
            Self::Network => "inet atm_guests_7411",
        }
    }

    /// Installs routes for exactly these VIPs, and repairs any changes made by other programs. A
    /// VIP is skipped if `interfaces` have no route to it or no source address for it. Blocks for a
    /// few milliseconds.
    ///
    /// `mixed` maps each floating address that also has virtual services to the ports of those
    /// services. It is used only for `Engine`.
    ///
    /// If the host has guests, returns the transaction for [`nft_table`](Self::nft_table), which
    /// the caller must install.
    pub fn keep(
        self,
        interfaces: &[String],
        vips: &[IpAddr],
        mixed: &BTreeMap<IpAddr, ServicePorts>,
        written: &mut WrittenRoutes,
    ) -> io::Result<Option<String>> {
        let mut network = Network::read()?;
        let links = interfaces.iter().filter_map(|name| network.link(name));
        let links: Vec<Link> = links.cloned().collect();
        let indexes: Vec<u32> = links.iter().map(|link| link.index).collect();
        // Keep only the possible sources. A server has every VIP on `lo`, and none of them is one.
        let lo = network.link("lo").map(|lo| lo.index);
        let all_vips = BTreeSet::from_iter(vips.iter().chain(mixed.keys()));
        network.addresses.retain(|it| {
            let is_own = !it.address.is_loopback() && !all_vips.contains(&it.address);
            indexes.contains(&it.link) || (Some(it.link) == lo && is_own)
        });
        let routes = routes(&indexes, None)
            .or_else(|_too_many| routes(&indexes, Some(&Default::default())))?;
        let route = |towards: Self, vip: &IpAddr| {
            let next_hop = routes.next_hop(*vip)?;
            let link = links.get(usize::from(next_hop.iface.0))?;
            let route = VipRoute::on(&network, link, next_hop.address, *vip)?;
            Some(match towards {
                Self::Network => route,
                Self::Engine => VipRoute {
                    link: network.link(hairpin_tun::DEVICE)?.index,
                    router: None,
                    ..route
                },
            })
        };
        let mut vip_routes = BTreeSet::from_iter(vips.iter().filter_map(|vip| route(self, vip)));
        let mixed_routes: [BTreeSet<VipRoute>; 2] = [Self::Engine, Self::Network]
            .map(|towards| mixed.keys().filter_map(|vip| route(towards, vip)).collect());
        let sources = vip_routes.union(&mixed_routes[1]);
        let guests = Guests::find(self, interfaces, sources.map(|it| (it.vip, it.source)))?;
        // Skip the floating addresses that this host owns, because it reaches them locally.
        vip_routes.retain(|it| network.floating.iter().all(|held| held.address != it.vip));
        self.update_routes(&vip_routes, &guests, mixed, &mixed_routes, written)?;
        Ok(guests.ruleset(self, mixed))
    }

    /// Removes all routes and rules that [`keep`](Self::keep) installed, even in another process.
    /// Returns whether there were any.
    pub fn remove(self) -> io::Result<bool> {
        let (guests, mixed) = (Guests::default(), BTreeMap::new());
        let (none, mixed_routes, mut written) = Default::default();
        let had_routes = self.update_routes(&none, &guests, &mixed, &mixed_routes, &mut written)?;
        Ok((self == Self::Engine && super::reserved_ports::release()?) || had_routes)
    }

    /// Updates the routes and policy rules. `mixed_routes` holds two sets of routes to the
    /// addresses in `mixed`: one via the engine and one via the network.
    fn update_routes(
        self,
        wanted: &BTreeSet<VipRoute>,
        guests: &Guests,
        mixed: &BTreeMap<IpAddr, ServicePorts>,
        mixed_routes: &[BTreeSet<VipRoute>; 2],
        written: &mut WrittenRoutes,
    ) -> io::Result<bool> {
        let _lock = UPDATE_LOCK.lock();
        let mut changed = update_table(self.table(), wanted, written)?;
        if self == Self::Engine {
            guests.update_early_demux();
            changed |= update_table(TO_ENGINE, &mixed_routes[0], written)?;
            changed |= update_table(TO_NETWORK, &mixed_routes[1], written)?;
        }
        for ipv6 in [false, true] {
            let is_wanted = wanted.iter().any(|route| route.vip.is_ipv6() == ipv6);
            changed |= self.update_rules(ipv6, is_wanted, guests, MixedRule::all(mixed, ipv6))?;
        }
        Ok(changed)
    }

    /// Updates the policy rules for one address family. Returns whether anything changed.
    fn update_rules(
        self,
        ipv6: bool,
        is_wanted: bool,
        guests: &Guests,
        mixed: Vec<MixedRule>,
    ) -> io::Result<bool> {
        let found = match rules(ipv6) {
            Ok(found) => found,
            // Listing IPv6 rules fails if the kernel has no IPv6 support.
            Err(_) if ipv6 && !is_wanted => return Ok(false),
            Err(error) => return Err(error),
        };
        let Some((priority, _, local)) =
            found.iter().find(|(_, step, _)| *step == PolicyRule::Local)
        else {
            return Err(io::Error::other(
                "no rule leads to the table `local` (ip rule)",
            ));
        };
        let here = found.iter().filter(|(at, step, _)| {
            // Ignore additional rules for the `local` table at other priorities.
            *step != PolicyRule::Local || at == priority
        });
        let steps: Vec<PolicyRule> = here.clone().map(|(_, step, _)| step.clone()).collect();
        let wanted = self.order(&steps, ipv6, is_wanted, guests, mixed);
        if steps == wanted {
            return Ok(false);
        }
        // The kernel appends a new rule after those of the same priority, and deletes the first of
        // several identical rules. Add the new rules, which end with the `local` rule, before
        // deleting the old ones, so that a `local` rule always exists.
        for step in wanted {
            let may_hide = step != PolicyRule::Local || hides_screen_routes(local);
            let mut message = step.message(ipv6, *priority);
            let is_hiding = may_hide && table_of(&message) == LOCAL_TABLE;
            message
                .attributes
                .extend(is_hiding.then_some(HIDE_SCREEN_ROUTES));
            apply(RouteNetlinkMessage::NewRule(message), NLM_F_CREATE)?;
        }
        // Delete the old `local` rules first. Otherwise they would briefly precede all hairpin
        // rules, and this host would reset its own connections.
        let mut old: Vec<&RuleMessage> = here.map(|(_, _, old)| old).collect();
        old.sort_by_key(|rule| table_of(rule) != LOCAL_TABLE);
        for old in old {
            apply(RouteNetlinkMessage::DelRule(old.clone()), 0)?;
        }
        Ok(true)
    }

    /// Returns the rules that should replace `found`, in order.
    fn order(
        self,
        found: &[PolicyRule],
        ipv6: bool,
        is_wanted: bool,
        guests: &Guests,
        mixed: Vec<MixedRule>,
    ) -> Vec<PolicyRule> {
        let standing = found.iter().filter_map(|step| match step {
            PolicyRule::Ours(hairpin_routes, _) => Some(*hairpin_routes),
            PolicyRule::Mixed(_)
            | PolicyRule::Guests(..)
            | PolicyRule::MixedGuests(_)
            | PolicyRule::Local => None,
        });
        let mut hairpin_routes: BTreeSet<Self> = standing.collect();
        hairpin_routes.remove(&self);
        if is_wanted {
            hairpin_routes.insert(self);
        }
        let ours = hairpin_routes.into_iter().flat_map(|hairpin_routes| {
            let protocols = hairpin_routes.protocols(ipv6).into_iter();
            protocols.map(move |protocol| PolicyRule::Ours(hairpin_routes, protocol))
        });
        let standing = found.iter().filter_map(|step| match step {
            PolicyRule::Guests(routes, link) => (*routes != self).then(|| (*routes, link.clone())),
            PolicyRule::Ours(..)
            | PolicyRule::Mixed(_)
            | PolicyRule::MixedGuests(_)
            | PolicyRule::Local => None,
        });
        let mut for_guests: BTreeSet<_> = standing.collect();
        if guests.use_version(ipv6) {
            let links = guests.rule_links(ipv6);
            for_guests.extend(links.into_iter().map(|link| (self, link)));
        }
        let for_guests = for_guests.into_iter();
        let for_guests = for_guests.map(|(routes, link)| PolicyRule::Guests(routes, link));
        let mixed: Vec<PolicyRule> = match self {
            Self::Engine => {
                let has_guests = !mixed.is_empty() && guests.use_version(ipv6);
                let for_guests = has_guests.then(|| GuestRule::all(guests.all_links()));
                let for_guests = for_guests
                    .into_iter()
                    .flatten()
                    .map(PolicyRule::MixedGuests);
                let own = mixed.into_iter().map(PolicyRule::Mixed);
                own.chain(for_guests).collect()
            }
            Self::Network => {
                let standing = found.iter().filter(|step| {
                    matches!(step, PolicyRule::Mixed(_) | PolicyRule::MixedGuests(_))
                });
                standing.cloned().collect()
            }
        };
        let all = ours.chain(for_guests).chain(mixed);
        all.chain([PolicyRule::Local]).collect()
    }

    /// Returns the IP protocols that the policy rules match. The `Engine` rules list explicit
    /// protocols so that they do not affect the reverse path filter, whose route lookups have no
    /// protocol. Otherwise the filter would reject servers' replies from the network.
    ///
    /// All IPv6 rules list both protocols and ports, so that they do not affect netfilter's test
    /// for local addresses, which is a route lookup without ports. Docker publishes ports only on
    /// addresses that this test considers local.
    fn protocols(self, ipv6: bool) -> Vec<Option<IpProtocol>> {
        let icmp = if ipv6 {
            IpProtocol::Other(libc::IPPROTO_ICMPV6)
        } else {
            IpProtocol::Icmp
        };
        match self {
            Self::Network if !ipv6 => vec![None],
            Self::Engine | Self::Network => {
                [IpProtocol::Tcp, IpProtocol::Udp, icmp].map(Some).to_vec()
            }
        }
    }
}

/// Replaces a table's routes with `wanted`. Returns whether the table had any routes before.
fn update_table(
    table: u32,
    wanted: &BTreeSet<VipRoute>,
    written: &mut WrittenRoutes,
) -> io::Result<bool> {
    let take = |found: &mut Vec<_>, message| {
        if let RouteNetlinkMessage::NewRoute(message) = message {
            found.extend(VipRoute::from_message(&message, table));
        }
        Ok(())
    };
    let found = match written.tables.remove(&table) {
        Some(known) => known,
        None => BTreeSet::from_iter(dump(routes_in(table), take)?),
    };
    for gone in found.difference(wanted) {
        let message = RouteNetlinkMessage::DelRoute(gone.message(table));
        // The kernel may have deleted the route already, together with its link or address.
        written.changes += usize::from(unless(libc::ESRCH, apply(message, 0))?);
    }
    for new in wanted.difference(&found) {
        let message = RouteNetlinkMessage::NewRoute(new.message(table));
        apply(message, NLM_F_CREATE | NLM_F_REPLACE)?;
        written.changes += 1;
    }
    written.tables.insert(table, wanted.clone());
    Ok(!found.is_empty())
}

impl VipRoute {
    /// Builds the route to a VIP through `next_hop` on `link`. The source is one of the link's
    /// addresses, preferably one in the next hop's network. An unnumbered link borrows one of `lo`.
    fn on(network: &Network, link: &Link, next_hop: IpAddr, vip: IpAddr) -> Option<Self> {
        let source_on = |link: &Link| {
            // An IPv4 route may have an IPv6 next hop (RFC 8950), but not an IPv6 source.
            let all = network.addresses_of(link.index);
            let mut all = all.filter(|found| found.address.is_ipv4() == vip.is_ipv4());
            let near = all.clone().find(|found| found.is_near(next_hop));
            match near.or_else(|| all.next())?.address {
                v4 @ IpAddr::V4(_) => Some(v4),
                IpAddr::V6(v6) => {
                    let chosen = network.addresses6(link, near.and(Some(v6)));
                    chosen.address.map(IpAddr::V6)
                }
            }
        };
        let source = source_on(link).or_else(|| source_on(network.link("lo")?));
        Some(Self {
            vip,
            link: link.index,
            router: (next_hop != vip).then_some(next_hop),
            source: source?,
        })
    }

    /// Parses a route message. Returns `None` unless the route is in `table`, which only this
    /// module writes to.
    fn from_message(message: &RouteMessage, table: u32) -> Option<Self> {
        let fields = RouteAttributes::from_message(message);
        if fields.table != table {
            return None;
        }
        Some(Self {
            vip: fields.prefix?,
            link: fields.out_link?,
            router: fields.router,
            source: fields.source?,
        })
    }

    fn message(&self, table: u32) -> RouteMessage {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        (header.address_family, header.destination_prefix_length) = match self.vip {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        header.table = RouteHeader::RT_TABLE_UNSPEC;
        header.protocol = RouteProtocol::Static;
        header.kind = RouteType::Unicast;
        header.scope = match self.router {
            Some(_) => RouteScope::Universe,
            None => RouteScope::Link,
        };
        message.attributes = vec![
            RouteAttribute::Table(table),
            RouteAttribute::Destination(route_address(self.vip)),
            RouteAttribute::Oif(self.link),
            RouteAttribute::PrefSource(route_address(self.source)),
        ];
        let router = self.router.map(|router| match (self.vip, router) {
            (IpAddr::V4(_), IpAddr::V6(router)) => RouteAttribute::Via(RouteVia::Inet6(router)),
            _ => RouteAttribute::Gateway(route_address(router)),
        });
        message.attributes.extend(router);
        message
    }
}

pub(super) fn route_address(address: IpAddr) -> RouteAddress {
    match address {
        IpAddr::V4(v4) => RouteAddress::Inet(v4),
        IpAddr::V6(v6) => RouteAddress::Inet6(v6),
    }
}

/// Returns true for the tables of the hairpin routes.
pub(super) fn is_hairpin_table(table: u32) -> bool {
    let ours = [HairpinRoutes::Engine, HairpinRoutes::Network].map(HairpinRoutes::table);
    ours.contains(&table) || [TO_ENGINE, TO_NETWORK].contains(&table)
}

/// Returns the ID of a rule's routing table. IDs above 255 are stored in a separate attribute.
pub(super) fn table_of(rule: &RuleMessage) -> u32 {
    let further = rule.attributes.iter().find_map(|attribute| {
        if let RuleAttribute::Table(table) = attribute {
            Some(*table)
        } else {
            None
        }
    });
    further.unwrap_or(rule.header.table.into())
}

/// Makes a rule skip the routes of [`screen_routes`](super::screen_routes).
const HIDE_SCREEN_ROUTES: RuleAttribute = RuleAttribute::SuppressIfGroup(DEVICE_GROUP);

fn hides_screen_routes(rule: &RuleMessage) -> bool {
    rule.attributes.contains(&HIDE_SCREEN_ROUTES)
}

/// Sets whether the rules for the table `local` skip the screen's routes. Returns the priority of
/// the first of them.
pub(super) fn set_local_rules(ipv6: bool, hides: bool) -> io::Result<u32> {
    let _lock = UPDATE_LOCK.lock();
    let mut found = rules(ipv6)?;
    found.retain(|(_, step, _)| *step == PolicyRule::Local);
    for alike in found.chunk_by(|one, next| one.0 == next.0) {
        if alike
            .iter()
            .any(|(_, _, rule)| hides_screen_routes(rule) != hides)
        {
            let mut new = PolicyRule::Local.message(ipv6, alike[0].0);
            new.attributes.extend(hides.then_some(HIDE_SCREEN_ROUTES));
            apply(RouteNetlinkMessage::NewRule(new), NLM_F_CREATE)?;
            for (_, _, old) in alike {
                apply(RouteNetlinkMessage::DelRule(old.clone()), 0)?;
            }
        }
    }
    let first = found.first().map(|(priority, _, _)| *priority);
    first.ok_or_else(|| io::Error::other("no rule leads to the table `local` (ip rule)"))
}

/// Returns the managed rules with their priorities, in the kernel's order.
fn rules(ipv6: bool) -> io::Result<Vec<(u32, PolicyRule, RuleMessage)>> {
    let mut request = RuleMessage::default();
    request.header.family = family(ipv6);
    dump(
        RouteNetlinkMessage::GetRule(request),
        |rules: &mut Vec<_>, message| {
            if let RouteNetlinkMessage::NewRule(rule) = message {
                rules.extend(
                    PolicyRule::from_message(&rule).map(|(priority, step)| (priority, step, rule)),
                );
            }
            Ok(())
        },
    )
}

impl PolicyRule {
    fn from_message(rule: &RuleMessage) -> Option<(u32, Self)> {
        let (table, mut priority, mut protocol) = (table_of(rule), 0, None);
        let mut link = None;
        // The kernel's own rule for `local` matches all packets.
        let mut for_all = rule.header.src_len == 0 && rule.header.dst_len == 0;
        for attribute in &rule.attributes {
            if let RuleAttribute::Priority(found) = attribute {
                priority = *found;
            } else if let RuleAttribute::IpProtocol(found) = attribute {
                protocol = Some(*found);
                for_all = false;
            } else if let RuleAttribute::Iifname(found) = attribute {
                link = Some(found.clone());
                for_all = false;
            } else {
                for_all &= matches!(
                    attribute,
                    RuleAttribute::Table(_)
                        | RuleAttribute::Protocol(_)
                        | RuleAttribute::SuppressPrefixLen(u32::MAX)
                        | RuleAttribute::SuppressIfGroup(u32::MAX | DEVICE_GROUP)
                );
            }
        }
        let ours = [HairpinRoutes::Engine, HairpinRoutes::Network]
            .into_iter()
            .find(|hairpin_routes| hairpin_routes.table() == table);
        let step = match ours {
            Some(routes) if link.as_deref() == Some("lo") => Self::Ours(routes, protocol),
            Some(routes) => Self::Guests(routes, link),
            None if table == LOCAL_TABLE && for_all => Self::Local,
            None => match GuestRule::from_message(rule, table, link.as_deref()) {
                Some(rule) => Self::MixedGuests(rule),
                None => Self::Mixed(MixedRule::from_message(rule, table)?),
            },
        };
        Some((priority, step))
    }

    fn message(self, ipv6: bool, priority: u32) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = family(ipv6);
        message.header.action = RuleAction::ToTable;
        message.attributes = vec![
            RuleAttribute::Priority(priority),
            // Label the rule as the kernel's, because systemd-networkd deletes all other rules when
            // it starts.
            RuleAttribute::Protocol(RouteProtocol::Kernel),
        ];
        let table = match self {
            Self::Local => LOCAL_TABLE,
            Self::Mixed(rule) => {
                rule.write(&mut message);
                rule.table
            }
            Self::MixedGuests(rule) => rule.write(&mut message),
            Self::Ours(hairpin_routes, protocol) => {
                let from_here = RuleAttribute::Iifname("lo".to_owned());
                message.attributes.push(from_here);
                if ipv6 && matches!(protocol, Some(IpProtocol::Tcp | IpProtocol::Udp)) {
                    // The kernel rejects port ranges that include 65535.
                    let (start, end) = (1, u16::MAX - 1);
                    let ports = RuleAttribute::DestinationPortRange(RulePortRange { start, end });
                    message.attributes.push(ports);
                }
                let protocol = protocol.map(RuleAttribute::IpProtocol);
                message.attributes.extend(protocol);
                hairpin_routes.table()
            }
            Self::Guests(hairpin_routes, link) => {
                message.attributes.extend(match link {
                    Some(link) => vec![RuleAttribute::Iifname(link)],
                    None => vec![
                        RuleAttribute::FwMark(ROUTING_MARK),
                        RuleAttribute::FwMask(ROUTING_MARK),
                    ],
                });
                hairpin_routes.table()
            }
        };
        message.attributes.push(RuleAttribute::Table(table));
        message
    }
}
