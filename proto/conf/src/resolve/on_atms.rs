//! Checks the forwarding method of servers that are also ATMs (ADR-0017).

use std::collections::BTreeMap;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::nat::Network6;
use super::super::places::ConfigPath;
use super::super::prefix::Prefix;
use super::ProblemSink;
use super::view::{HostKey, ResolvedView};

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let atms = view.atms.iter().enumerate();
    let atms: BTreeMap<_, _> = atms.filter_map(|(i, place)| Some(((*place)?, i))).collect();
    for (i, server) in view.config.servers.iter().enumerate() {
        let place = view.servers.get(i).copied().flatten();
        let Some(atm) = place.and_then(|place| atms.get(&place)) else {
            continue;
        };
        let is_witness = view
            .config
            .atm_pool
            .atms
            .get(*atm)
            .is_some_and(|it| it.witness);
        let (subject, atm) = (ConfigPath::ServerMethod(i), ConfigPath::Atm(*atm));
        // Leave the address out of the message, so that the finding is recognized as a duplicate
        // when the check runs again with resolved names.
        let name = &server.name;
        match server.method.towards_atm() {
            Some(same) if same == server.method => {}
            Some(_) => report(
                Finding::warning(
                    Code::DirectToAtm,
                    subject,
                    format!("`{name}` is an ATM, so packets reach it by `tunnel`"),
                )
                .related(atm, "this ATM")
                .help(
                    "write `tunnel`: `direct` would mix its packets with those for other servers",
                ),
            ),
            // A witness is never active, so its replies pass through an ATM like any server's.
            None if is_witness && server.source.is_some() => {}
            None if is_witness => witness_behind_gateway(view, i, report),
            None => report(
                Finding::error(
                    Code::NatToAtm,
                    subject,
                    format!("`{name}` is an ATM, and cannot be reached by `nat`"),
                )
                .related(atm, "this ATM")
                .help("write `tunnel`, or make the ATM a `witness`: replies from a server on the active ATM would bypass NAT"),
            ),
        }
    }
}

/// Warns if a witness on a `nat` server would reach an ATM through the `Gateway`. That address is
/// on the active ATM, so it is unreachable exactly when the witness's vote is needed.
fn witness_behind_gateway(view: &ResolvedView<'_>, server: usize, report: &mut ProblemSink<'_>) {
    let address = |place: &Option<HostKey<'_>>| place.and_then(HostKey::address);
    let (Some(own), Some(nat)) = (view.servers.get(server).and_then(address), &view.config.nat)
    else {
        return;
    };
    let length = if own.is_ipv4() {
        let mask = nat
            .subnet
            .map(|(_, mask)| mask)
            .or(view.config.network_mask);
        mask.map_or(24, |mask| mask.0)
    } else {
        nat.subnet6.map_or(64, Network6::length)
    };
    let network = Prefix::new(own, length);
    for (i, atm) in view.atms.iter().enumerate() {
        let Some(atm) = address(atm).filter(|atm| !network.contains(*atm)) else {
            continue;
        };
        let message =
            format!("the ATM {atm} is outside {network}, the network of a witness behind NAT");
        report(
            Finding::warning(Code::OutsideSubnet, ConfigPath::Atm(i), message)
                .related(ConfigPath::ServerHost(server), "the witness")
                .help("the `Gateway` fails with the active ATM: write this ATM's address on that network"),
        );
    }
}
