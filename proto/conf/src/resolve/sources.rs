//! Checks the source addresses for full NAT. Each must be otherwise unused and match its server's
//! address family, and there must not be too many of them.

use std::collections::{BTreeMap, BTreeSet};

use super::super::bounds::SOURCE_ADDRESSES_MAX;
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::places::ConfigPath;
use super::ProblemSink;
use super::view::{HostKey, ResolvedView};

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let sources = view.config.servers.iter().enumerate();
    let sources: Vec<_> = sources
        .filter_map(|(i, server)| Some((i, server.source?)))
        .collect();
    if sources.is_empty() {
        return;
    }
    let owners = owners(view);
    let mut distinct = BTreeSet::new();
    for (i, source) in sources {
        let subject = ConfigPath::ServerSource(i);
        if let Some((owner, what)) = owners.get(&HostKey::Address(source)) {
            let message = format!("the source address {source} is the address of {what}");
            report(
                Finding::error(Code::AddressConflict, subject, message)
                    .related(*owner, format!("{what} has it"))
                    .help(
                        "a source address must be used for nothing else; choose an unused address",
                    ),
            );
        }
        let server = view.servers.get(i).copied().flatten();
        if let Some(server) = server.and_then(HostKey::address)
            && server.is_ipv4() != source.is_ipv4()
        {
            let message = format!("the server {server} cannot get packets from {source}");
            report(
                Finding::error(Code::MixedFamilies, subject, message)
                    .related(ConfigPath::ServerHost(i), "the server")
                    .help("give a source address of the server's IP version"),
            );
        }
        // Report only the first address over the limit.
        if distinct.insert(source) && distinct.len() == SOURCE_ADDRESSES_MAX + 1 {
            let message = format!("there are more than {SOURCE_ADDRESSES_MAX} source addresses");
            report(
                Finding::error(Code::TooManyAddresses, subject, message)
                    .label("one too many")
                    .help("servers may share a source address; each has room for 64,512 connections to each port of each server"),
            );
        }
    }
}

/// Maps each address to the server, ATM or virtual host that uses it. If an address is shared,
/// virtual hosts take precedence over ATMs, and ATMs over servers.
pub(super) fn owners<'c>(
    view: &ResolvedView<'c>,
) -> BTreeMap<HostKey<'c>, (ConfigPath, &'static str)> {
    let servers = view.servers.iter().enumerate();
    let servers = servers.filter_map(|(i, place)| {
        let subject = ConfigPath::ServerHost(i);
        Some(((*place)?, (subject, "a server")))
    });
    let atms = view.atms.iter().enumerate();
    let atms = atms.filter_map(|(i, place)| Some(((*place)?, (ConfigPath::Atm(i), "an ATM"))));
    let vips = view.vips.iter().flatten();
    let vips = vips.map(|(place, subject)| (*place, (*subject, "a virtual host")));
    servers.chain(atms).chain(vips).collect()
}
