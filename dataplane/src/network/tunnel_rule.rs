//! The policy rule that closes the tunnel of a server without BPF while its filter is flushed.
//!
//! Without the filter, tunnel packets could reach any port, and new connections would get an MSS
//! that does not fit the tunnel. Senders repeat what the rule drops. Most packets of established
//! TCP connections are not even routed, because the kernel finds their socket first.

use std::io;

use model::server::{FILTERED_MARK, TUNNEL_DEVICE};
use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRule, GetRule, NewRule};
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::hairpin_routes::{LOCAL_TABLE, UPDATE_LOCK, table_of};
use super::{apply, dump, family};

/// Installs or removes the rule, for both IP versions. Returns whether anything changed.
pub fn keep_tunnel_rule(is_wanted: bool) -> io::Result<bool> {
    let _lock = UPDATE_LOCK.lock();
    let mut changed = false;
    for ipv6 in [false, true] {
        let found = match rules(ipv6) {
            Ok(found) => found,
            // The kernel may have no IPv6, or no policy routing.
            Err(_) if ipv6 || !is_wanted => continue,
            Err(error) => return Err(error),
        };
        let ours = found.iter().position(is_ours);
        let local = found.iter().position(|it| table_of(it) == LOCAL_TABLE);
        let is_in_place = ours.zip(local).is_some_and(|(ours, local)| ours < local);
        if is_wanted && is_in_place {
            continue;
        }
        for old in found.iter().filter(|it| is_ours(it)) {
            apply(DelRule(old.clone()), 0)?;
            changed = true;
        }
        if let Some(local) = local.filter(|_| is_wanted) {
            insert(&found, priority(&found[local]), ipv6)?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Adds the rule as the first with this priority. The kernel appends a new rule after those of the
/// same priority, so these are added again before the originals are deleted.
fn insert(found: &[RuleMessage], first: u32, ipv6: bool) -> io::Result<()> {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (family(ipv6), RuleAction::Blackhole);
    rule.attributes = vec![
        RuleAttribute::Priority(first),
        // systemd-networkd deletes all rules but the kernel's when it starts.
        RuleAttribute::Protocol(RouteProtocol::Kernel),
        RuleAttribute::Iifname(TUNNEL_DEVICE.to_owned()),
        RuleAttribute::FwMark(0),
        RuleAttribute::FwMask(FILTERED_MARK),
    ];
    apply(NewRule(rule), NLM_F_CREATE)?;
    let mut others = found.to_vec();
    others.retain(|it| priority(it) == first && !is_ours(it));
    for other in &mut others {
        // A dump leaves out the priority 0, and adds flags that only describe the rule's state.
        other.attributes.push(RuleAttribute::Priority(first));
        other.header.flags &= RuleFlags::Invert;
        apply(NewRule(other.clone()), NLM_F_CREATE)?;
    }
    // An original rule for `local` must never precede the hairpin rules, so those go first.
    others.sort_by_key(|it| table_of(it) != LOCAL_TABLE);
    others.into_iter().try_for_each(|it| apply(DelRule(it), 0))
}

fn rules(ipv6: bool) -> io::Result<Vec<RuleMessage>> {
    let mut request = RuleMessage::default();
    request.header.family = family(ipv6);
    dump(GetRule(request), |all: &mut Vec<_>, message| {
        if let NewRule(rule) = message
            && rule.header.family == family(ipv6)
        {
            all.push(rule);
        }
        Ok(())
    })
}

fn is_ours(rule: &RuleMessage) -> bool {
    let has = |attribute| rule.attributes.contains(&attribute);
    rule.header.action == RuleAction::Blackhole
        && has(RuleAttribute::Iifname(TUNNEL_DEVICE.to_owned()))
        && has(RuleAttribute::FwMask(FILTERED_MARK))
}

fn priority(rule: &RuleMessage) -> u32 {
    let priorities = rule.attributes.iter().filter_map(|attribute| {
        let RuleAttribute::Priority(priority) = attribute else {
            return None;
        };
        Some(*priority)
    });
    priorities.max().unwrap_or(0)
}
