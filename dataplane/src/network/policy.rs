//! Reads the host's policy rules and their tables, so that balanced packets follow them
//! (docs/design/packets.md).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use conf::MAIN_TABLE;
use model::Prefix;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::hairpin_routes::{LOCAL_TABLE, is_hairpin_table, table_of};
use super::table::{RouteTable, Rule, Step};
use super::{dump, family};

/// The maximum number of rules of each IP version. Every new connection may walk them all.
const RULES_MAX: usize = 256;

/// Returns the rules before the main table's, IPv4 first. `read_table` reads the table with an ID.
pub(super) fn rules(read_table: impl Fn(u32) -> io::Result<RouteTable>) -> io::Result<Vec<Rule>> {
    let (mut rules, mut tables) = (Vec::new(), BTreeMap::new());
    for any in [IpAddr::from([0; 4]), IpAddr::from([0; 16])] {
        let mut request = RuleMessage::default();
        request.header.family = family(any.is_ipv6());
        let found = dump(
            RouteNetlinkMessage::GetRule(request),
            |all: &mut Vec<_>, message| {
                if let RouteNetlinkMessage::NewRule(rule) = message
                    && rule.header.family == family(any.is_ipv6())
                    && all.len() < RULES_MAX
                {
                    all.extend(parse(&rule, any));
                }
                Ok(())
            },
        );
        let found = match found {
            // The kernel may have no IPv6, or no policy routing.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EAFNOSUPPORT | libc::EOPNOTSUPP)
                ) =>
            {
                continue;
            }
            found => found?,
        };
        for (mut rule, id) in found {
            if (rule.from, rule.to.length(), id) == (None, 0, MAIN_TABLE)
                && rule.step == Step::Lookup(None, 0)
            {
                break;
            }
            if let Step::Lookup(table, _) = &mut rule.step
                && id != MAIN_TABLE
            {
                *table = Some(Arc::clone(match tables.entry(id) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(Arc::new(read_table(id)?)),
                }));
            }
            rules.push(rule);
        }
    }
    Ok(rules)
}

/// Returns a rule without its table, and the ID of that table. Returns `None` for one of our own
/// rules, and if it also depends on a mark, an interface or the like.
fn parse(rule: &RuleMessage, any: IpAddr) -> Option<(Rule, u32)> {
    let (header, table) = (&rule.header, table_of(rule));
    let (mut from, mut to) = (None, Prefix::new(any, 0));
    let (mut priority, mut target, mut length_min) = (0, None, 0);
    for attribute in &rule.attributes {
        if let RuleAttribute::Source(address) = attribute {
            from = Some(Prefix::new(*address, header.src_len));
        } else if let RuleAttribute::Destination(address) = attribute {
            to = Prefix::new(*address, header.dst_len);
        } else if let RuleAttribute::Priority(value) = attribute {
            priority = *value;
        } else if let RuleAttribute::Goto(value) = attribute {
            target = Some(*value);
        } else if let RuleAttribute::SuppressPrefixLen(length) = attribute {
            // The kernel writes -1 for a rule that suppresses nothing.
            length_min = length.wrapping_add(1);
        } else if !matches!(
            attribute,
            RuleAttribute::Table(_) | RuleAttribute::Protocol(_)
        ) {
            return None;
        }
    }
    let rejects = [
        RuleAction::Blackhole,
        RuleAction::Unreachable,
        RuleAction::Prohibit,
    ];
    let step = if header.tos != 0
        || header
            .flags
            .intersects(RuleFlags::Invert | RuleFlags::Unresolved)
    {
        return None;
    } else if rejects.contains(&header.action) {
        Step::Reject
    } else if header.action == RuleAction::ToTable
        && table != LOCAL_TABLE
        && !is_hairpin_table(table)
    {
        Step::Lookup(None, length_min)
    } else {
        Step::Goto(target?)
    };
    Some((
        Rule {
            from,
            to,
            priority,
            step,
        },
        table,
    ))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use crate::network::{Network, routes};
    use crate::offload::tests::in_a_namespace;

    const SETUP: &str =
        "ip link add e0 type veth peer name e1; ip link set e0 up; ip link set e1 up
        ip address add 10.1.0.1/24 dev e0; ip route add default via 10.1.0.9
        ip route add default via 10.1.0.100 table 100; ip route add throw 10.5.0.0/16 table 100
        ip route add 10.6.0.0/16 via 10.1.0.200 table 200
        ip rule add fwmark 7 lookup 100; ip rule add not from 10.0.0.0/8 lookup 100
        ip rule add from 10.1.0.80 lookup 100; ip rule add to 10.6.0.0/24 lookup 200
        ip rule add from 10.1.0.81 prohibit; ip rule add from 10.1.0.80 to 10.7.0.0/16 lookup main
        ip route add 10.8.0.0/16 via 10.1.0.8; ip rule add lookup main suppress_prefixlength 0
        ip rule add to 10.9.0.0/24 goto 32766
        ip rule add from 10.1.0.82 lookup 100 priority 40000";

    #[test]
    fn the_next_hop_follows_the_rules_about_addresses() {
        in_a_namespace(|| {
            assert!(
                Command::new("sh")
                    .args(["-ec", SETUP])
                    .status()
                    .unwrap()
                    .success()
            );
            let link = Network::read().unwrap().link("e0").unwrap().index;
            let table = routes(&[link], None).unwrap();
            for (from, to, router) in [
                (80, [192, 0, 2, 1], Some(100)),
                (80, [10, 5, 0, 1], Some(9)),
                (80, [10, 6, 0, 1], Some(200)),
                (80, [10, 7, 0, 1], Some(9)),
                (80, [10, 8, 0, 1], Some(8)),
                (80, [10, 9, 0, 1], Some(9)),
                (81, [192, 0, 2, 1], None),
                (82, [192, 0, 2, 1], Some(9)),
                (82, [10, 6, 1, 1], Some(9)),
            ] {
                let hop = table.next_hop_from(Some([10, 1, 0, from].into()), to.into());
                let router = router.map(|it: u8| std::net::IpAddr::from([10, 1, 0, it]));
                assert_eq!(hop.map(|it| it.address), router, "{from} to {to:?}");
            }
            assert_eq!(table.routers().len(), 4);
        });
    }
}
