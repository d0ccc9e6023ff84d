//! Validates the services that have `standby=`.

use super::code::Code;
use super::diagnostic::Finding;
use super::places::ConfigPath;
use super::text::text_bytes;
use super::types::{Agent, Config, Service, is_built_in_program};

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
        if service.fallback.is_some() {
            let why = "its fallback server would be a second writer";
            refuse(ConfigPath::ServiceFallback(i), why, "remove `fallback=`");
        }
    }
}

/// Returns why the service's check would mistake a standby for the primary, and a suggested fix.
fn check_flaw(config: &Config, service: &Service) -> Option<(&'static str, &'static str)> {
    if !reads_text(config, &service.agent) {
        return Some((
            "this check does not search a reply for a text",
            "use `connect`, `http`, or a `UserCheck` with your own program",
        ));
    }
    let options = &service.agent_options;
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

fn reads_text(config: &Config, agent: &Agent) -> bool {
    let Agent::User(name) = agent else {
        return *agent != Agent::None;
    };
    match config.user_checks.iter().find(|check| check.name == *name) {
        Some(own) => {
            !is_built_in_program(&own.check.path) || own.check.path.ends_with("/httpAgent")
        }
        None => name == "httpAgent" || !Agent::KNOWN_PROGRAMS.contains(&name.as_str()),
    }
}
