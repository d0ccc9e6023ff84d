//! Checks the forwarding method of servers that are also ATMs (ADR-0012).

use std::collections::BTreeMap;

use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::places::ConfigPath;
use super::ProblemSink;
use super::view::ResolvedView;

pub(super) fn check(view: &ResolvedView<'_>, report: &mut ProblemSink<'_>) {
    let atms = view.atms.iter().enumerate();
    let atms: BTreeMap<_, _> = atms.filter_map(|(i, place)| Some(((*place)?, i))).collect();
    for (i, server) in view.config.servers.iter().enumerate() {
        let place = view.servers.get(i).copied().flatten();
        let Some(atm) = place.and_then(|place| atms.get(&place)) else {
            continue;
        };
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
            None => report(
                Finding::error(
                    Code::NatToAtm,
                    subject,
                    format!("`{name}` is an ATM, and cannot be reached by `nat`"),
                )
                .related(atm, "this ATM")
                .help("write `tunnel`: replies from a server on the active ATM would bypass NAT"),
            ),
        }
    }
}
