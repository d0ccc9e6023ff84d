//! Checks that each health check exists, and can work as it is written.

use std::collections::BTreeSet;

use super::add_check::CheckLine;
use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::references::DeclaredNames;
use super::types::{Agent, CheckTls, Config, Protocol};

type FindingSink<'r> = dyn FnMut(Finding<ConfigPath>) + 'r;

pub(super) fn check(config: &Config, names: &DeclaredNames<'_>, report: &mut FindingSink<'_>) {
    let declared = BTreeSet::from_iter(config.user_checks.iter().map(|it| it.name.as_str()));
    let mut used = BTreeSet::new();
    for (i, service) in config.services.iter().enumerate() {
        let own = [ConfigPath::ServiceAgent(i), ConfigPath::ServiceTls(i)];
        let added = (0..).map(|at| [ConfigPath::AddedAgent(i, at), ConfigPath::AddedTls(i, at)]);
        for (line, places) in service.check_lines().zip([own].into_iter().chain(added)) {
            let name = line.agent.name();
            if declared.contains(name) {
                used.insert(name);
            } else if line.agent.is_known() {
                check_built_in(line, &service.name, places, report);
            } else {
                let known = (declared.iter().copied())
                    .chain(["http", "connect", "none"])
                    .chain(Agent::KNOWN_PROGRAMS)
                    .chain(Agent::PLAIN_NAMES.map(|(plain, _)| plain));
                let message = format!("no health check is named `{name}`");
                let help = format!(
                    "add `UserCheck {name}` with the path of the program, or use http, connect or none"
                );
                report(
                    Finding::error(Code::UnknownAgent, places[0], message)
                        .help(help)
                        .did_you_mean(names.suggest(name, known)),
                );
            }
        }
    }
    for (i, agent) in config.user_checks.iter().enumerate() {
        if !used.contains(agent.name.as_str()) {
            let message = format!("no service uses the health check `{}`", agent.name);
            report(
                Finding::warning(Code::AgentNotUsed, ConfigPath::UserCheck(i), message)
                    .help("name it as the third argument of a `Service` line"),
            );
        }
    }
}

/// Warns if a built-in check would always fail, regardless of the server's health.
///
/// These are errors only [for a new version](crate::CheckedFile::for_new_version).
fn check_built_in(
    line: CheckLine<'_>,
    service: &str,
    [agent_place, tls_place]: [ConfigPath; 2],
    report: &mut FindingSink<'_>,
) {
    let (agent, options) = (line.agent, line.options);
    let is_connect = *agent == Agent::Connect;
    let awaits_greeting = is_connect && options.send.is_none() && options.expect.is_some();
    if line.protocol == Protocol::Udp && (agent.is_tcp_only() || awaits_greeting) {
        let (flaw, help) = match awaits_greeting {
            true => (
                "needs a request to get a reply",
                "add `send=`, or remove `expect=`",
            ),
            false if matches!(agent_place, ConfigPath::AddedAgent(..)) => {
                ("supports only TCP", "write `tcp:<port>`, or `connect`")
            }
            false => (
                "supports only TCP",
                "add `check-port=tcp:<port>`, or write `connect`, or a `UserCheck` with a program that knows the service",
            ),
        };
        let message = format!(
            "the health check `{}` {flaw}, and `{service}` is checked over UDP: every check fails",
            agent.name()
        );
        return report(Finding::warning(Code::TcpOnlyAgent, agent_place, message).help(help));
    }
    // Skip the checks `none` and plain `connect`, for which `tls=` has already been reported as
    // having no effect.
    if *agent == Agent::None || (is_connect && !options.exchanges_text()) {
        return;
    }
    let (why, help) = match (line.tls, line.protocol) {
        (Some(CheckTls::Implicit | CheckTls::StartTls), Protocol::Udp) => {
            ("there is no TLS over UDP", "remove the option")
        }
        (Some(CheckTls::StartTls), Protocol::Tcp) if !agent.has_starttls() => (
            "its protocol has no STARTTLS command",
            "write `tls=implicit` to use TLS from the first byte",
        ),
        (Some(_) | None, _) => return,
    };
    let message = format!(
        "`tls=` with the health check `{}`: {why}, and every check fails",
        agent.name()
    );
    report(Finding::warning(Code::TlsNotSpoken, tls_place, message).help(help));
}
