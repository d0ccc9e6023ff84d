//! Checks that each part's permissions are consistent with the rest of the file (ADR-0041).

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::super::announce::Announce;
use super::super::bounds::PART_OBJECTS_MAX;
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::nat::Nat;
use super::super::part::{AddressRange, Part};
use super::super::placement::Active;
use super::super::places::ConfigPath;
use super::super::track::TieBreaker;
use super::super::types::Config;
use super::view::ResolvedView;
use super::{ProblemSink, sources};

/// Maps each address to the location and description of the item that uses it.
type Users = BTreeMap<IpAddr, (ConfigPath, &'static str)>;

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let config = view.config;
    if config.parts.is_empty() {
        return;
    }
    let hosts = sources::owners(view).into_iter();
    let mut users: Users = hosts
        .filter_map(|(host, user)| Some((host.address()?, user)))
        .collect();
    let gateways = config.nat.iter().flat_map(Nat::gateways);
    users.extend(gateways.map(|gateway| (gateway, (ConfigPath::Nat, "a gateway"))));
    if let TieBreaker::Address(address) = config.atm_pool.tie_breaker {
        users.insert(address, (ConfigPath::TieBreaker, "the tie-breaker"));
    }
    let sources = source_addresses(config, &users, report);
    users.extend(sources);
    ranges(config, &users, report);
    sizes(config, report);
    for (p, part) in config.parts.iter().enumerate() {
        placement(config, p, part, report);
    }
}

/// Checks the parts' `source=` addresses, and returns all `source=` addresses in the file.
fn source_addresses(config: &Config, users: &Users, report: &mut ProblemSink<'_>) -> Users {
    const WHAT: &str = "`source=`";
    let servers = config.servers.iter().enumerate();
    let mut sources: Users = servers
        .filter_map(|(i, server)| Some((server.source?, (ConfigPath::ServerSource(i), WHAT))))
        .collect();
    for (p, part) in config.parts.iter().enumerate() {
        for (n, line) in part.server_networks.iter().enumerate() {
            let (Some(source), at) = (line.source, ConfigPath::ServerNetwork(p, n)) else {
                continue;
            };
            sources.insert(source, (at, WHAT));
            if let Some((other, what)) = users.get(&source) {
                let message = format!("the source address {source} is the address of {what}");
                report(
                    Finding::error(Code::AddressConflict, at, message)
                        .related(*other, format!("{what} has it"))
                        .help("choose an unused address"),
                );
            }
            if source.is_ipv4() != line.network.address().is_ipv4() {
                let message = format!("{} cannot get packets from {source}", line.network);
                report(
                    Finding::error(Code::MixedFamilies, at, message)
                        .help("give a source address of the network's IP version"),
                );
            }
        }
    }
    sources
}

/// Checks that no address in a part's ranges is already in use.
fn ranges(config: &Config, users: &Users, report: &mut ProblemSink<'_>) {
    let mut earlier: Vec<(&AddressRange, ConfigPath)> = Vec::new();
    for (p, part) in config.parts.iter().enumerate() {
        for (r, range) in part.addresses.iter().enumerate() {
            let at = ConfigPath::Addresses(p, r);
            let user = users.range(range.first..=range.last).next();
            let user = user.map(|(address, user)| (*address, *user));
            let overlap = earlier.iter().find_map(|(other, place)| {
                let first = range.first.max(other.first);
                (first <= range.last.min(other.last)).then_some((first, (*place, "another range")))
            });
            if let Some((address, (other, what))) = user.or(overlap) {
                let message = format!("the range {range} contains {address}, used by {what}");
                report(
                    Finding::error(Code::AddressConflict, at, message)
                        .related(other, "given here")
                        .help("the part may use every address of its range; split the range"),
                );
            }
            earlier.push((range, at));
        }
    }
}

fn sizes(config: &Config, report: &mut ProblemSink<'_>) {
    let (mut services, mut servers) = (0, 0);
    for (p, part) in config.parts.iter().enumerate() {
        services += part.num_services;
        servers += part.num_servers;
        let (code, name) = if services > PART_OBJECTS_MAX {
            (Code::TooManyServices, "NumServices")
        } else if servers > PART_OBJECTS_MAX {
            (Code::TooManyServers, "NumServers")
        } else {
            continue;
        };
        let message = format!("`{name}` of all parts adds up to more than {PART_OBJECTS_MAX}");
        let finding = Finding::error(code, ConfigPath::Part(p), message);
        return report(finding.help(format!("write a lower `{name}` in some `Part` blocks")));
    }
}

fn placement(config: &Config, p: usize, part: &Part, report: &mut ProblemSink<'_>) {
    if part.active == Active::One {
        return;
    }
    if part.announce == Announce::Arp {
        let message = "`active=all` is not possible with `announce=arp`";
        report(
            Finding::error(Code::ActiveAllNotPossible, ConfigPath::Part(p), message)
                .help("add `announce=bgp`: only a router can spread one address over the ATMs"),
        );
    }
    let pool = &config.atm_pool;
    if pool.atms.len() > 2 && pool.tie_breaker != TieBreaker::None {
        let message = "with more than two ATMs, a `TieBreaker` needs all addresses on one ATM";
        report(
            Finding::error(Code::PlacementConflict, ConfigPath::TieBreaker, message)
                .related(ConfigPath::Part(p), "this has `active=all`")
                .help("remove the `TieBreaker` line: a majority decides"),
        );
    }
}
