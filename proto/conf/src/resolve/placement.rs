//! Checks `active=`, `prefer=` and the `Track` lines of virtual hosts (docs/design/addresses.md).

use std::collections::{BTreeMap, BTreeSet};

use super::super::announce::Announce;
use super::super::bounds::TRACKS_TOTAL_MAX;
use super::super::code::Code;
use super::super::combinations::against_active_all;
use super::super::diagnostic::Finding;
use super::super::findings::suggest;
use super::super::placement::{Active, linked};
use super::super::places::ConfigPath;
use super::super::track::TieBreaker;
use super::super::types::{Config, ForwardingMethod, VirtualHost};
use super::view::{HostKey, ResolvedView};
use super::{Hosts, ProblemSink};

pub(super) fn check(view: &ResolvedView<'_>, hosts: &Hosts, report: &mut ProblemSink<'_>) {
    let config = view.config;
    names(view, report);
    let mut all = config.virtual_hosts.iter();
    let Some(first) = all.position(VirtualHost::has_own_placement) else {
        return;
    };
    let pool = &config.atm_pool;
    if pool.atms.len() > 2 && pool.tie_breaker != TieBreaker::None {
        let message = "with more than two ATMs, a `TieBreaker` needs all addresses on one ATM";
        report(
            Finding::error(Code::PlacementConflict, ConfigPath::TieBreaker, message)
                .related(
                    ConfigPath::VirtualHost(first),
                    "this has `active=all`, `prefer=` or `Track`",
                )
                .help("remove the `TieBreaker` line: a majority decides"),
        );
    }
    for (h, host) in config.virtual_hosts.iter().enumerate() {
        preferred_atms(config, h, host, report);
        if host.active == Active::All {
            shared(view, h, host, report);
        }
    }
    tracks(config, report);
    agreement(view, hosts, report);
}

/// Checks that a virtual host's name is unique if events or `Notify` programs use it.
fn names(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let is_named = |host: &VirtualHost| host.has_own_placement() || !host.notify.is_empty();
    let mut seen = BTreeMap::new();
    for (h, host) in view.config.virtual_hosts.iter().enumerate() {
        let (first, other) = *seen.entry(&host.host).or_insert((h, host));
        let is_valid = host.host.name() != Some("");
        if first != h && is_valid && (is_named(host) || is_named(other)) {
            let message = format!("there are two virtual hosts named `{}`", host.host);
            report(
                Finding::error(Code::DuplicateName, ConfigPath::VirtualHost(h), message)
                    .related(ConfigPath::VirtualHost(first), "first declared here")
                    .help("merge them, or give one another name and an `Address` line"),
            );
        }
    }
}

fn preferred_atms(config: &Config, h: usize, host: &VirtualHost, report: &mut ProblemSink<'_>) {
    let atms = &config.atm_pool.atms;
    let names: Vec<String> = atms.iter().map(|atm| atm.host.to_string()).collect();
    for name in &host.prefer {
        let at = ConfigPath::Prefer(h);
        match names.iter().zip(atms).find(|(known, _)| *known == name) {
            None => report(
                Finding::error(Code::UnknownAtm, at, format!("no ATM is named `{name}`"))
                    .help("write each ATM as it is on its `AddAtm` line")
                    .did_you_mean(suggest(name, names.iter().map(String::as_str))),
            ),
            Some((_, atm)) if atm.witness => report(
                Finding::error(Code::UnknownAtm, at, format!("`{name}` is a witness"))
                    .help("a witness holds no address; remove it from `prefer=`"),
            ),
            Some(_) => {}
        }
    }
}

/// Reports the first setting of a virtual host that is incompatible with `active=all`.
fn shared(view: &ResolvedView<'_>, h: usize, host: &VirtualHost, report: &mut ProblemSink<'_>) {
    if !host.prefer.is_empty() {
        let message = "`prefer=` has no effect with `active=all`";
        report(
            Finding::warning(Code::OptionWithoutEffect, ConfigPath::Prefer(h), message)
                .help("every ATM forwards; remove one of the two"),
        );
    }
    if let Some((what, place, help)) = obstacle(view, h, host) {
        let message = match what.contains(' ') {
            true => format!("`active=all` is not possible with {what}"),
            false => format!("`active=all` is not possible with `{what}`"),
        };
        let finding = Finding::error(Code::ActiveAllNotPossible, ConfigPath::Active(h), message);
        report(finding.related(place, "given here").help(help));
    }
}

fn obstacle(
    view: &ResolvedView<'_>,
    h: usize,
    host: &VirtualHost,
) -> Option<(&'static str, ConfigPath, &'static str)> {
    let config = view.config;
    if host.is_floating {
        let help = "a floating address is in one kernel; add a server pool, and remove `floating`";
        return Some(("a floating address", ConfigPath::VirtualHost(h), help));
    }
    if !host.notify.is_empty() {
        let help = "no ATM is the only one to serve; move the line out of the block";
        return Some(("Notify", ConfigPath::VirtualHost(h), help));
    }
    for (vip, place) in view.vips.get(h)? {
        let announce = vip
            .address()
            .map_or(host.announce, |it| host.announce_of(it));
        if announce == Announce::Arp {
            let help = "add `announce=bgp`: only a router can spread one address over the ATMs";
            return Some(("announce=arp", *place, help));
        }
        let mut lines = config.nat.iter().flat_map(|nat| &nat.outbound);
        if let Some(i) = lines.position(|line| vip.address() == Some(line.from)) {
            let help = "replies must reach the ATM that translated; use another address there";
            return Some(("Outbound", ConfigPath::Outbound(i), help));
        }
    }
    let servers = config.servers.iter().enumerate();
    let by_nat: BTreeMap<&str, usize> = servers
        .filter(|(_, server)| server.method == ForwardingMethod::Nat)
        .map(|(i, server)| (server.name.as_str(), i))
        .collect();
    view.offers_of(h).find_map(|offered| {
        let (service, place) = (view.service(offered)?, ConfigPath::Service(offered.service));
        let server = config.servers.get(offered.server)?.name.as_str();
        let fallbacks = service.fallbacks.iter().map(String::as_str);
        let mut servers = [server].into_iter().chain(fallbacks);
        if let Some(i) = servers.find_map(|name| by_nat.get(name)) {
            let help = "replies must reach the ATM that translated; use `tunnel` or `direct`";
            Some(("nat", ConfigPath::ServerMethod(*i), help))
        } else {
            against_active_all(service).map(|(option, help)| (option, place, help))
        }
    })
}

/// Rejects conflicting `Track` lines for the same check, since an ATM runs each check only once.
fn tracks(config: &Config, report: &mut ProblemSink<'_>) {
    let of_pool = config.atm_pool.tracks.iter();
    let mut seen: BTreeMap<_, _> = of_pool
        .map(|track| (track.id(), (track, ConfigPath::AtmPool)))
        .collect();
    for (h, host) in config.virtual_hosts.iter().enumerate() {
        let at = ConfigPath::VirtualHost(h);
        for track in &host.tracks {
            let (first, place) = *seen.entry(track.id()).or_insert((track, at));
            if place == ConfigPath::AtmPool || first != track {
                let message = format!("`{track}` is also tracked in another block");
                report(
                    Finding::error(Code::DuplicateDirective, at, message)
                        .related(place, "this block tracks it too")
                        .help("track it either in `AtmPool`, or with the same options in each virtual host"),
                );
            }
        }
        if seen.len() > TRACKS_TOTAL_MAX {
            let message = format!("there are more than {TRACKS_TOTAL_MAX} different `Track` lines");
            let finding = Finding::error(Code::TooManyLines, at, message);
            return report(finding.help("combine several checks in one program"));
        }
    }
}

/// Checks that virtual hosts that must share an ATM have compatible placement settings.
fn agreement(view: &ResolvedView<'_>, hosts: &Hosts, report: &mut ProblemSink<'_>) {
    let config = view.config;
    let addresses = view.vips.iter().zip(config.nat_addresses(hosts));
    let addresses = addresses.map(|(vips, nat)| {
        let vips = vips.iter().map(|(vip, _)| *vip);
        vips.chain(nat.into_iter().map(HostKey::Address)).collect()
    });
    let addresses: Vec<BTreeSet<HostKey<'_>>> = addresses.collect();
    for group in linked(&addresses) {
        let members = group.iter();
        let members = members.filter_map(|h| Some((*h, config.virtual_hosts.get(*h)?)));
        let preferring = members.clone().filter(|(_, host)| !host.prefer.is_empty());
        let conflict = differing(members, |host| host.active)
            .map(|pair| ("`active=`", pair))
            .or_else(|| differing(preferring, |host| &host.prefer).map(|it| ("`prefer=`", it)));
        if let Some((option, (first, other))) = conflict {
            let message = format!(
                "virtual hosts that share a VIP, a gateway or `source=` differ in {option}"
            );
            report(
                Finding::error(Code::PlacementConflict, ConfigPath::VirtualHost(other), message)
                    .related(ConfigPath::VirtualHost(first), "it moves together with this one")
                    .help("write the same in both, or give their `nat` servers different `source=` addresses"),
            );
        }
    }
}

/// Returns the indices of the first virtual host and of the next one whose `option` differs.
/// Returns `None` if they all agree.
fn differing<'c, T: PartialEq>(
    mut hosts: impl Iterator<Item = (usize, &'c VirtualHost)>,
    option: impl Fn(&'c VirtualHost) -> T,
) -> Option<(usize, usize)> {
    let (first, host) = hosts.next()?;
    let (other, _) = hosts.find(|(_, other)| option(other) != option(host))?;
    Some((first, other))
}
