//! Checks `sticky-group=` and `mask=` against the VIPs and the servers (ADR-0064).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::super::bounds::{PERSIST_DEFAULT, STICKY_GROUP_SERVICES_MAX};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::places::ConfigPath;
use super::super::types::{Config, Service};
use super::ProblemSink;
use super::view::ResolvedView;

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    groups(view.config, report);
    servers(view, report);
    masks(view, report);
}

fn group_of(service: &Service) -> Option<&str> {
    service.sticky_group.as_deref().filter(|_| service.sticky)
}

/// Checks that the services of a group agree on who a client is, and on how long it stays.
fn groups(config: &Config, report: &mut ProblemSink<'_>) {
    let mut groups = BTreeMap::<&str, Vec<(usize, &Service)>>::new();
    for (i, service) in config.services.iter().enumerate() {
        if let Some(group) = group_of(service) {
            groups.entry(group).or_default().push((i, service));
        }
    }
    let settings = |it: &Service| (it.mask, it.mask6, it.persist.unwrap_or(PERSIST_DEFAULT));
    for (group, members) in groups {
        let (first_at, first) = members[0];
        if members.len() == 1 {
            let message = format!("no other sticky service is in the group `{group}`");
            let place = ConfigPath::ServiceGroup(first_at);
            report(
                Finding::warning(Code::OptionWithoutEffect, place, message)
                    .help("write the same `sticky-group=` on the others, or remove the option"),
            );
        }
        let refusal = |at, message: String| {
            let place = ConfigPath::ServiceGroup(at);
            Finding::error(Code::StickyGroupNotPossible, place, message)
        };
        if let Some((at, _)) = members.get(STICKY_GROUP_SERVICES_MAX) {
            let message = format!("`{group}` has more than {STICKY_GROUP_SERVICES_MAX} services");
            report(refusal(*at, message).help("give one service several ports"));
        }
        for (at, other) in members
            .iter()
            .filter(|it| settings(it.1) != settings(first))
        {
            let (one, other) = (&first.name, &other.name);
            let message = format!("`{one}` and `{other}` differ in `mask=` or `persist=`");
            report(
                refusal(*at, message)
                    .related(
                        ConfigPath::ServiceGroup(first_at),
                        "the group's first service",
                    )
                    .help("they share their clients, so write the same values on both lines"),
            );
        }
    }
}

/// Checks that the services of a group have the same servers at each VIP.
fn servers(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let config = view.config;
    if config.services.iter().all(|it| group_of(it).is_none()) {
        return;
    }
    let (mut firsts, mut reported) = (BTreeMap::new(), BTreeSet::new());
    for (h, vips) in view.vips.iter().enumerate() {
        let mut members = BTreeMap::<(usize, &str), BTreeSet<usize>>::new();
        for offered in view.offers_of(h) {
            if let Some(group) = view.service(offered).and_then(group_of) {
                let servers = members.entry((offered.service, group)).or_default();
                servers.insert(offered.server);
            }
        }
        for ((at, group), servers) in members {
            let servers = Rc::new(servers);
            for (vip, _) in vips {
                let first = firsts.entry((*vip, group));
                let (first_at, theirs) = first.or_insert_with(|| (at, Rc::clone(&servers)));
                if let Some(odd) = servers.symmetric_difference(theirs).next()
                    && reported.insert(at)
                {
                    let (one, other) =
                        (&config.services[*first_at].name, &config.services[at].name);
                    let server = &config.servers[*odd].name;
                    let message = format!("`{server}` offers only one of `{one}` and `{other}`");
                    let place = ConfigPath::ServiceGroup(at);
                    report(
                        Finding::error(Code::StickyGroupNotPossible, place, message)
                            .related(ConfigPath::Server(*odd), "this server")
                            .help("a client has one server for its whole group; name all of the group's services on each `AddServer` line"),
                    );
                }
            }
        }
    }
}

/// Warns of a single prefix length for an IP version in which the service has no VIP.
fn masks(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let single = |it: &Service| it.mask.filter(|_| it.sticky && it.mask6.is_none());
    if view.config.services.iter().all(|it| single(it).is_none()) {
        return;
    }
    let mut has_effect = BTreeMap::<usize, bool>::new();
    for (h, vips) in view.vips.iter().enumerate() {
        // A name that is not resolved yet may have either version.
        let [has_ipv4, has_ipv6] = [true, false].map(|is_ipv4| {
            let mut addresses = vips.iter().map(|(vip, _)| vip.address());
            addresses.any(|it| it.is_none_or(|it| it.is_ipv4() == is_ipv4))
        });
        for offered in view.offers_of(h).filter(|_| !vips.is_empty()) {
            if let Some(length) = view.service(offered).and_then(single) {
                *has_effect.entry(offered.service).or_default() |=
                    if length <= 32 { has_ipv4 } else { has_ipv6 };
            }
        }
    }
    for (at, _) in has_effect.into_iter().filter(|(_, has_effect)| !has_effect) {
        let service = &view.config.services[at];
        let version = if service.mask <= Some(32) { 4 } else { 6 };
        let name = &service.name;
        let message = format!("this `mask=` is for IPv{version}, and `{name}` has no such address");
        report(
            Finding::warning(
                Code::OptionWithoutEffect,
                ConfigPath::ServiceMask(at),
                message,
            )
            .help("write a prefix length for IPv4 and one for IPv6, as in `mask=24,64`"),
        );
    }
}
