//! Validates the services that have `standby=`.

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::text::text_bytes;
use super::types::{Agent, AgentOptions, Config, Service};

/// Reports the services in which a server other than the primary could get connections.
pub(super) fn check(config: &Config, report: &mut dyn FnMut(Finding<ConfigPath>)) {
    for (i, service) in config.services.iter().enumerate() {
        if !service.is_single_writer() {
            continue;
        }
        let name = &service.name;
        let mut refuse = |place, why: &str, help: &str| {
            let message = format!("`{name}` has `standby=`, but {why}");
            report(Finding::error(Code::StandbyNotPossible, place, message).help(help));
        };
        if let Some((why, help)) = check_flaw(config, service) {
            refuse(ConfigPath::ServiceAgent(i), why, help);
        }
        if !service.fallbacks.is_empty() {
            let why = "its fallback server would be a second writer";
            refuse(ConfigPath::ServiceFallback(i), why, "remove `fallback=`");
        }
    }
}

/// Returns why the service's check would mistake a standby for the primary, and a suggested fix.
fn check_flaw(config: &Config, service: &Service) -> Option<(&'static str, &'static str)> {
    let options = &service.agent_options;
    match config.built_in_name(&service.agent) {
        None | Some("connect" | "http" | "httpAgent") => {}
        Some("postgresql" | "mysql") => return database_flaw(options),
        Some(_) => {
            return Some((
                "this check does not search a reply for a text",
                "use `connect`, `http`, `postgresql`, `mysql`, or a `UserCheck` with your own program",
            ));
        }
    }
    let expected = match service.agent == Agent::Connect {
        true => &options.expect,
        false => &options.expect_body,
    };
    let Some(expected) = expected.as_deref().and_then(text_bytes) else {
        return (service.agent == Agent::Connect).then_some((
            "any reply would count as that of the primary",
            "add `expect=` with a text that only the primary sends",
        ));
    };
    let standby = text_bytes(options.standby.as_deref()?)?;
    let mut parts = standby.windows(expected.len());
    parts.any(|part| part == expected).then_some((
        "the text of a standby contains the expected text",
        "expect a text that only the primary sends",
    ))
}

/// Like [`check_flaw`], for a check that asks a database whether it is read-only.
fn database_flaw(options: &AgentOptions) -> Option<(&'static str, &'static str)> {
    let standby = options.standby.as_deref()?;
    if !standby.eq_ignore_ascii_case("read-only") {
        return Some((
            "this check does not search a reply for a text",
            "write `standby=read-only`",
        ));
    }
    options.login.is_none().then_some((
        "the check must log in to learn the role",
        "add `agent-login=` with an account that may connect",
    ))
}
