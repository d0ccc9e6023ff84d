//! Policy rules that let a host and its guests reach the load-balanced ports of a floating address,
//! even while that address is assigned to the host itself (ADR-0030).

use std::collections::BTreeMap;
use std::net::IpAddr;

use model::server::{FILTERED_MARK, ROUTING_MARK, ServicePorts};
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage, RulePortRange};

use super::hairpin_routes::LOCAL_TABLE;

/// The table of routes into the engine, which the kernel skips while this ATM is not active.
pub(super) const TO_ENGINE: u32 = 7413;
/// The table of routes to the network.
pub(super) const TO_NETWORK: u32 = 7414;

/// The maximum number of port ranges with policy rules. The kernel walks all rules for every route
/// lookup. For ports beyond the limit, the active host's own connections go to its local programs
/// instead of being load-balanced.
const RANGES_MAX: usize = 128;

/// The mark of a guest's packet for a port that is not balanced. The others have `ROUTING_MARK`.
pub(super) const UNBALANCED_MARK: u32 = ROUTING_MARK | FILTERED_MARK;

/// A rule for the packets that guests send to any of these addresses.
///
/// Marks stand for the ports. A rule with ports that is not for `lo` would make the kernel give a
/// protocol to every reverse path lookup, and the other rules rely on it having none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum GuestRule {
    Unbalanced,
    Balanced,
    /// Whatever else comes from this link goes to the network. So does the reverse path of a reply.
    Other(String),
}

impl GuestRule {
    /// Returns the rules for guests on these links, in order.
    pub(super) fn all<'a>(links: impl Iterator<Item = &'a String>) -> Vec<Self> {
        let marked = [Self::Unbalanced, Self::Balanced].into_iter();
        marked.chain(links.cloned().map(Self::Other)).collect()
    }

    /// Parses a rule that points to `table`, and matches `link` if that is given.
    pub(super) fn from_message(
        message: &RuleMessage,
        table: u32,
        link: Option<&str>,
    ) -> Option<Self> {
        let is_unbalanced = message
            .attributes
            .contains(&RuleAttribute::FwMark(UNBALANCED_MARK));
        match (table, link) {
            (LOCAL_TABLE, None) if is_unbalanced => Some(Self::Unbalanced),
            (TO_ENGINE, None) => Some(Self::Balanced),
            (TO_NETWORK, Some(link)) if link != "lo" => Some(Self::Other(link.to_owned())),
            _ => None,
        }
    }

    /// Adds the rule's conditions to a message, and returns its table.
    pub(super) fn write(self, message: &mut RuleMessage) -> u32 {
        let marked = |mark| {
            vec![
                RuleAttribute::FwMark(mark),
                RuleAttribute::FwMask(UNBALANCED_MARK),
            ]
        };
        let (conditions, table) = match self {
            Self::Unbalanced => (marked(UNBALANCED_MARK), LOCAL_TABLE),
            Self::Balanced => (marked(ROUTING_MARK), TO_ENGINE),
            Self::Other(link) => (vec![RuleAttribute::Iifname(link)], TO_NETWORK),
        };
        message.attributes.extend(conditions);
        table
    }
}

/// A rule for the packets that this host sends to one floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MixedRule {
    to: IpAddr,
    protocol: Option<IpProtocol>,
    ports: Option<(u16, u16)>,
    pub(super) table: u32,
}

impl MixedRule {
    /// Returns the rules for the addresses of one IP version, in order.
    pub(super) fn all(mixed: &BTreeMap<IpAddr, ServicePorts>, ipv6: bool) -> Vec<Self> {
        let (mut rules, mut room) = (Vec::new(), RANGES_MAX);
        for (&to, ports) in mixed.iter().filter(|(to, _)| to.is_ipv6() == ipv6) {
            if room == 0 {
                break;
            }
            let rule = |protocol, ports, table| Self {
                to,
                protocol,
                ports,
                table,
            };
            let tcp = ports.tcp.ranges().map(|range| (IpProtocol::Tcp, range));
            let udp = ports.udp.ranges().map(|range| (IpProtocol::Udp, range));
            // The kernel rejects port ranges that include 65535.
            let ranges = tcp
                .chain(udp)
                .filter(|(_, range)| *range.start() < u16::MAX);
            for (protocol, range) in ranges.take(room) {
                room -= 1;
                let ports = Some((*range.start(), *range.end().min(&(u16::MAX - 1))));
                rules.extend(
                    [TO_ENGINE, TO_NETWORK].map(|table| rule(Some(protocol), ports, table)),
                );
            }
            // The kernel drops a server's reply as a martian if the reverse path to its source is
            // local, so the last rule points that path at the network. Ordinary TCP, UDP and ICMP
            // lookups match the earlier rules, but a reverse path lookup has no protocol.
            if !ipv6 {
                let local = [IpProtocol::Tcp, IpProtocol::Udp, IpProtocol::Icmp];
                rules.extend(local.map(|protocol| rule(Some(protocol), None, LOCAL_TABLE)));
                rules.push(rule(None, None, TO_NETWORK));
            }
        }
        rules
    }

    /// Parses a rule that points to `table`. Returns `None` if it is not a `MixedRule`.
    pub(super) fn from_message(message: &RuleMessage, table: u32) -> Option<Self> {
        let (mut to, mut protocol, mut ports) = (None, None, None);
        for attribute in &message.attributes {
            if let RuleAttribute::Destination(found) = attribute {
                to = Some(*found);
            } else if let RuleAttribute::IpProtocol(found) = attribute {
                protocol = Some(*found);
            } else if let RuleAttribute::DestinationPortRange(found) = attribute {
                ports = Some((found.start, found.end));
            }
        }
        let rule = Self {
            to: to?,
            protocol,
            ports,
            table,
        };
        let is_ours = [TO_ENGINE, TO_NETWORK].contains(&table)
            || (table == LOCAL_TABLE && protocol.is_some());
        (is_ours && message.attributes.contains(&from_here())).then_some(rule)
    }

    /// Adds the rule's conditions to a message.
    pub(super) fn write(self, message: &mut RuleMessage) {
        message.header.dst_len = if self.to.is_ipv4() { 32 } else { 128 };
        let ports = self.ports.map(|(start, end)| RulePortRange { start, end });
        let attributes = &mut message.attributes;
        attributes.extend([from_here(), RuleAttribute::Destination(self.to)]);
        attributes.extend(self.protocol.map(RuleAttribute::IpProtocol));
        attributes.extend(ports.map(RuleAttribute::DestinationPortRange));
    }
}

fn from_here() -> RuleAttribute {
    RuleAttribute::Iifname("lo".to_owned())
}
