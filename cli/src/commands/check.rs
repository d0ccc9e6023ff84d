//! `atmctl status --check` and `atmctl wait`: summarise the cluster's health in one line, for
//! monitoring systems and scripts.

use std::time::{Duration, Instant};

use proto::admin::v1::atm_status::Role;
use proto::admin::v1::{AtmStatus, GetStatusResponse};
use serde::Serialize;

use super::status;
use crate::args::{Format, Global, WaitCondition};
use crate::error::CliError;
use crate::output::{self, printable};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait for in-flight log entries. In a busy cluster, each entry reaches every ATM
/// within 25 ms (ADR-0025).
const CATCH_UP: Duration = Duration::from_millis(100);

/// The result of `status --check`.
#[derive(Debug, Serialize)]
struct Assessment {
    state: PluginState,
    why: String,
}

/// The four states of a Nagios-style monitoring plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum PluginState {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl PluginState {
    fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        }
    }

    fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::Warning => 1,
            Self::Critical => 2,
            Self::Unknown => 3,
        }
    }
}

pub(super) async fn run(global: &Global) -> Result<(), CliError> {
    let assessment = match fetch_status(global).await {
        Ok(status) => assess(&status),
        Err(failure) => Assessment {
            state: PluginState::Unknown,
            why: failure.to_string(),
        },
    };
    show(global, &assessment)?;
    match assessment.state.code() {
        0 => Ok(()),
        code => Err(CliError::Checked(code)),
    }
}

/// Fetches the cluster status. If an ATM is behind on the Raft log, fetches the status again so
/// that entries still in flight are not counted as lag.
async fn fetch_status(global: &Global) -> Result<GetStatusResponse, CliError> {
    let first = status::fetch(global).await?;
    let behind = first.atms.iter().filter(|atm| atm.lag > 0);
    let Some(end) = behind
        .map(|atm| atm.applied_index.saturating_add(atm.lag))
        .max()
    else {
        return Ok(first);
    };
    tokio::time::sleep(CATCH_UP).await;
    let mut second = status::fetch(global).await?;
    for atm in &mut second.atms {
        atm.lag = atm.lag.min(end.saturating_sub(atm.applied_index));
    }
    Ok(second)
}

fn show(global: &Global, assessment: &Assessment) -> Result<(), CliError> {
    match global.output {
        Format::Json => output::print_json(assessment),
        Format::Table => {
            let label = assessment.state.label();
            output::print(&format!("{label}: {}\n", printable(&assessment.why)))
        }
    }
}

pub(super) async fn wait(
    global: &Global,
    state: WaitCondition,
    time: Duration,
) -> Result<(), CliError> {
    let end = Instant::now() + time;
    loop {
        let why = match fetch_status(global).await {
            Ok(status) => match unmet_condition(&status, state) {
                None => return show(global, &assess(&status)),
                Some(why) => why,
            },
            Err(failure) => failure.to_string(),
        };
        if Instant::now() + POLL_INTERVAL > end {
            return Err(CliError::NotYet { time, why });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the cluster is not in `state` yet, or `None` if it is.
fn unmet_condition(status: &GetStatusResponse, state: WaitCondition) -> Option<String> {
    let no_active_atm = || {
        let away = atm_problems(status).into_iter();
        let why: Vec<String> = std::iter::once("no ATM is active".to_owned())
            .chain(away)
            .collect();
        why.join("; ")
    };
    match state {
        WaitCondition::Active => status.active.is_none().then(no_active_atm),
        WaitCondition::Whole if status.active.is_none() => Some(no_active_atm()),
        WaitCondition::Whole => atm_problems(status).into_iter().next(),
        WaitCondition::Ok => Some(assess(status))
            .filter(|assessment| assessment.state != PluginState::Ok)
            .map(|assessment| assessment.why),
    }
}

/// Lists unreachable, faulty and lagging members, and any unfinished membership change.
fn atm_problems(status: &GetStatusResponse) -> Vec<String> {
    let problem = |atm: &AtmStatus| match (atm.fault.as_str(), atm.reachable, atm.lag) {
        (_, false, _) => Some(format!("{} cannot be reached", atm.name)),

        ("", true, 0) => None,
        ("", true, lag) => Some(format!("{} is {lag} entries behind", atm.name)),
        (fault, true, _) => Some(format!("{} cannot serve clients: {fault}", atm.name)),
    };
    let members = status.atms.iter().filter(|atm| atm.role() != Role::Joining);
    let problems = members.filter_map(problem);
    let change = Some(status.membership_change.clone()).filter(|change| !change.is_empty());
    problems.chain(change).collect()
}

/// Rates the cluster as critical if some clients cannot be served, and as a warning for any other
/// problem.
fn assess(status: &GetStatusResponse) -> Assessment {
    let mut critical = Vec::new();
    if status.active.is_none() {
        critical.push("no ATM is active".to_owned());
    }
    let services = || status.virtual_hosts.iter().flat_map(|host| &host.services);
    let is_served = |name: &str| services().any(|one| one.name == name && one.servers_up > 0);
    let unserved = services().filter(|service| service.servers_up == 0);
    let mut unserved: Vec<String> = unserved
        .map(|service| match is_served(&service.name) {
            true => format!("no server of {} is up at {}", service.name, service.vip),
            false => format!("no server of {} is up", service.name),
        })
        .collect();
    unserved.sort_unstable();
    unserved.dedup();
    critical.extend(unserved);
    let mut warnings = atm_problems(status);
    let down = status.servers.iter().flat_map(|server| {
        let services = server.services.iter();
        let down = services.filter(|offer| !offer.healthy || offer.down.is_some());
        down.map(|offer| {
            let partly = if offer.healthy { " (partly)" } else { "" };
            format!("{} on {}{partly}", offer.name, server.name)
        })
    });
    let down: Vec<String> = down.collect();
    match down.as_slice() {
        [] => {}
        [one] => warnings.push(format!("{one} is down")),
        [one, more @ ..] => warnings.push(format!("{one} and {} more are down", more.len())),
    }
    let unchecked: Vec<String> = status
        .servers
        .iter()
        .flat_map(|server| {
            let unchecked = server.services.iter().filter(|offer| offer.unchecked);
            unchecked.map(|offer| format!("{} on {}", offer.name, server.name))
        })
        .collect();
    match unchecked.as_slice() {
        [] => {}
        [one] => warnings.push(format!("{one} is not checked")),
        [one, more @ ..] => warnings.push(format!("{one} and {} more are not checked", more.len())),
    }
    let claimed = status.conflicts.iter();
    warnings.extend(claimed.map(|claim| format!("{} is claimed by another host", claim.vip)));
    let state = match (critical.is_empty(), warnings.is_empty()) {
        (false, _) => PluginState::Critical,
        (true, false) => PluginState::Warning,
        (true, true) => PluginState::Ok,
    };
    let active = status.active.as_ref().map(|name| {
        let (atms, servers) = (status.atms.len(), status.servers.len());
        format!("{name} is active ({atms} ATMs, {servers} servers)")
    });
    let found: Vec<String> = critical.into_iter().chain(warnings).chain(active).collect();
    Assessment {
        state,
        why: found.join("; "),
    }
}
