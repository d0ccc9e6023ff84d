//! Checks the tie-breaker, and the prefix lengths, routes and rules of all floating addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::super::bounds::ROUTES_MAX;
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::nat::Nat;
use super::super::places::ConfigPath;
use super::super::prefix::Prefix;
use super::super::routes::MAIN_TABLE;
use super::super::track::TieBreaker;
use super::ProblemSink;
use super::view::{HostKey, ResolvedView};

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    tie_breaker(view, report);
    atms_apart(view, report);
    prefix_lengths(view, report);
    let hosts = || view.config.virtual_hosts.iter().enumerate();
    if let Some((h, _)) = hosts().find(|(_, host)| host.claim.is_some())
        && view.config.atm_pool.atms.len() == 2
    {
        let message = "`Claim` needs three votes: with two ATMs, none takes over after a crash";
        report(
            Finding::warning(
                Code::ClaimWithoutWitness,
                ConfigPath::VirtualHost(h),
                message,
            )
            .label("a provider's network passes no broadcasts, so a tie-breaker cannot work")
            .help("add a third host that only votes: `AddAtm <host-or-ip> witness`"),
        );
    }
    // The kernel identifies a route by its destination, table and metric.
    let routes = hosts().flat_map(|(h, host)| {
        let routes = host.routes.iter().enumerate();
        routes.map(move |(r, it)| ((it.to, it.table, it.metric), ConfigPath::Route(h, r)))
    });
    let help = "remove one of the two, or give it another `metric` or `table`";
    distinct("Route", routes, help, report);
    let rules = hosts().flat_map(|(h, host)| {
        let rules = host.rules.iter().enumerate();
        rules.map(move |(r, rule)| (rule, ConfigPath::Rule(h, r)))
    });
    distinct("Rule", rules, "remove one of the two", report);
}

/// Reports lines with duplicate keys, and the first line over the limit.
fn distinct<K: Ord>(
    keyword: &str,
    lines: impl Iterator<Item = (K, ConfigPath)>,
    help: &str,
    report: &mut ProblemSink<'_>,
) {
    let mut seen = BTreeMap::new();
    for (count, (key, subject)) in lines.enumerate() {
        if count == ROUTES_MAX {
            let message = format!("there are more than {ROUTES_MAX} `{keyword}` lines");
            report(
                Finding::error(Code::TooManyLines, subject, message)
                    .label("one too many")
                    .help("a failover must add each of them; combine them into larger networks"),
            );
            return;
        }
        if let Some(first) = seen.insert(key, subject) {
            let message = format!("this `{keyword}` repeats an earlier one");
            report(
                Finding::error(Code::DuplicateDirective, subject, message)
                    .label("again here")
                    .related(first, "first given here")
                    .help(help),
            );
        }
    }
}

/// Checks that virtual hosts that share an address agree on its prefix length.
fn prefix_lengths(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let mut seen = BTreeMap::new();
    for (host, vips) in view.config.virtual_hosts.iter().zip(&view.vips) {
        for (vip, subject) in vips {
            let Some(length) = vip.address().and_then(|it| host.prefix_lengths.get(&it)) else {
                continue;
            };
            let (first, at) = *seen.entry(*vip).or_insert((length, *subject));
            if first != length {
                let message = format!("{vip} has two prefix lengths, /{first} and /{length}");
                report(
                    Finding::error(Code::BadMask, *subject, message)
                        .related(at, "first given here")
                        .help("write the same length in both places"),
                );
            }
        }
    }
}

fn tie_breaker(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let config = view.config;
    let address = match config.atm_pool.tie_breaker {
        TieBreaker::None => return,
        TieBreaker::Gateway => return floating_default_route(view, report),
        TieBreaker::Address(address) => address,
    };
    let atms = view.atms.iter().enumerate();
    let atms = atms.filter_map(|(i, atm)| Some(((*atm)?, ConfigPath::Atm(i), "an ATM")));
    let vips = view.vips.iter().flatten();
    let vips = vips.map(|(vip, subject)| (*vip, *subject, "a virtual host"));
    let gateways = config.nat.iter().flat_map(Nat::gateways);
    let gateways = gateways.map(|it| (HostKey::Address(it), ConfigPath::Nat, "the NAT gateway"));
    let sources = config.servers.iter().enumerate().filter_map(|(i, server)| {
        let source = HostKey::Address(server.source?);
        Some((source, ConfigPath::ServerSource(i), "full NAT"))
    });
    let mut own = atms.chain(vips).chain(gateways).chain(sources);
    if let Some((_, subject, what)) = own.find(|(it, ..)| *it == HostKey::Address(address)) {
        let message = format!("the tie-breaker {address} is the address of {what}");
        report(
            Finding::error(Code::AddressConflict, ConfigPath::TieBreaker, message)
                .related(subject, format!("{what} has it"))
                .help(
                    "the tie-breaker must answer while an ATM is down; name a router or a switch",
                ),
        );
    }
}

/// Warns if ATMs that rely on a tie-breaker seem to be in different broadcast domains. This can
/// only be confirmed at run time.
fn atms_apart(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let pool = &view.config.atm_pool;
    if pool.tie_breaker == TieBreaker::None {
        return;
    }
    let atms = pool.atms.iter().zip(&view.atms).enumerate();
    let mut atms = atms
        .filter(|(_, (atm, _))| !atm.witness)
        .filter_map(|(i, (_, host))| Some((i, (*host)?.address()?)));
    let Some((first, reference)) = atms.next() else {
        return;
    };
    let network = likely_network(view, reference);
    let is_outside = |it: IpAddr| it.is_ipv4() == reference.is_ipv4() && !network.contains(it);
    if let Some((i, address)) = atms.find(|(_, address)| is_outside(*address)) {
        let message = format!("the ATMs {reference} and {address} seem to share no Ethernet");
        report(
            Finding::warning(Code::TieBreakerApart, ConfigPath::Atm(i), message)
                .label("an ATM that does not hear the other's broadcasts never takes over alone")
                .related(
                    ConfigPath::Atm(first),
                    format!("its network is taken to be {network}"),
                )
                .help("add a witness; `atmctl status` shows whether the ATMs hear each other"),
        );
    }
}

/// Infers an ATM's network from `NetworkMask` or a VIP's prefix length. Without either, assumes the
/// largest plausible Ethernet subnet.
fn likely_network(view: &ResolvedView<'_>, atm: IpAddr) -> Prefix {
    let mask = view.config.network_mask.filter(|_| atm.is_ipv4());
    let hosts = view.config.virtual_hosts.iter();
    let vips = hosts.flat_map(|host| &host.prefix_lengths);
    let mut networks = vips.map(|(vip, length)| Prefix::new(*vip, *length));
    mask.map(|mask| Prefix::new(atm, mask.0))
        .or_else(|| networks.find(|network| network.contains(atm)))
        .unwrap_or_else(|| Prefix::new(atm, if atm.is_ipv4() { 16 } else { 64 }))
}

/// Warns if the tie-breaker is the default gateway, but the default route might exist only on the
/// active ATM.
fn floating_default_route(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    for (h, host) in view.config.virtual_hosts.iter().enumerate() {
        let mut routes = host.routes.iter();
        let Some(r) = routes.position(|it| it.to.length() == 0 && it.table == MAIN_TABLE) else {
            continue;
        };
        let message =
            "the tie-breaker is the default gateway, but only the active ATM has this route";
        report(
            Finding::warning(Code::TieBreakerRoute, ConfigPath::Route(h, r), message)
                .label("a backup without a default route cannot take over after a crash")
                .help("add `TieBreaker <ip>` to the `AtmPool` block, with a host on the ATMs' own network"),
        );
        return;
    }
}
