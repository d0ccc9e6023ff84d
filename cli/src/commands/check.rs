//! `atmctl status --check` and `atmctl wait`: the cluster judged in a line, for programs that watch
//! it.

use std::time::{Duration, Instant};

use proto::admin::v1::atm_status::Role;
use proto::admin::v1::{AtmStatus, GetStatusResponse};
use serde::Serialize;

use super::status;
use crate::args::{Awaited, Format, Global};
use crate::failure::Failure;
use crate::output::{self, printable};

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(500);

/// An ATM of a busy cluster gets each entry within 25 ms (ADR-0025).
const CATCH_UP: Duration = Duration::from_millis(100);

/// `status --check`.
#[derive(Debug, Serialize)]
struct Checked {
    state: Severity,
    why: String,
}

/// How bad it is, as monitoring plugins say.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl Severity {
    fn word(self) -> &'static str {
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

pub(super) async fn run(global: &Global) -> Result<(), Failure> {
    let checked = match look(global).await {
        Ok(status) => checked(&status),
        Err(failure) => Checked {
            state: Severity::Unknown,
            why: failure.to_string(),
        },
    };
    show(global, &checked)?;
    match checked.state.code() {
        0 => Ok(()),
        code => Err(Failure::Checked(code)),
    }
}

/// Returns the status. Entries that are only on their way to an ATM do not count as its lag.
async fn look(global: &Global) -> Result<GetStatusResponse, Failure> {
    let first = status::ask(global).await?;
    let behind = first.atms.iter().filter(|atm| atm.lag > 0);
    let Some(end) = behind
        .map(|atm| atm.applied_index.saturating_add(atm.lag))
        .max()
    else {
        return Ok(first);
    };
    tokio::time::sleep(CATCH_UP).await;
    let mut second = status::ask(global).await?;
    for atm in &mut second.atms {
        atm.lag = atm.lag.min(end.saturating_sub(atm.applied_index));
    }
    Ok(second)
}

fn show(global: &Global, checked: &Checked) -> Result<(), Failure> {
    match global.output {
        Format::Json => output::print_json(checked),
        Format::Table => {
            let word = checked.state.word();
            output::print(&format!("{word}: {}\n", printable(&checked.why)))
        }
    }
}

pub(super) async fn wait(global: &Global, state: Awaited, time: Duration) -> Result<(), Failure> {
    let end = Instant::now() + time;
    loop {
        let why = match look(global).await {
            Ok(status) => match missing(&status, state) {
                None => return show(global, &checked(&status)),
                Some(why) => why,
            },
            Err(failure) => failure.to_string(),
        };
        if Instant::now() + PAUSE > end {
            return Err(Failure::NotYet { time, why });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// What is missing to this state.
fn missing(status: &GetStatusResponse, state: Awaited) -> Option<String> {
    let nobody = || {
        let away = atms(status).into_iter();
        let why: Vec<String> = std::iter::once("no ATM is active".to_owned())
            .chain(away)
            .collect();
        why.join("; ")
    };
    match state {
        Awaited::Active => status.active.is_none().then(nobody),
        Awaited::Whole if status.active.is_none() => Some(nobody()),
        Awaited::Whole => atms(status).into_iter().next(),
        Awaited::Ok => Some(checked(status))
            .filter(|checked| checked.state != Severity::Ok)
            .map(|checked| checked.why),
    }
}

/// What is wrong with ATMs of the group, and what the group lacks.
fn atms(status: &GetStatusResponse) -> Vec<String> {
    let trouble = |atm: &AtmStatus| match (atm.fault.as_str(), atm.reachable, atm.lag) {
        (_, false, _) => Some(format!("{} cannot be reached", atm.name)),

        ("", true, 0) => None,
        ("", true, lag) => Some(format!("{} is {lag} entries behind", atm.name)),
        (fault, true, _) => Some(format!("{} cannot serve clients: {fault}", atm.name)),
    };
    let members = status.atms.iter().filter(|atm| atm.role() != Role::Joining);
    let troubles = members.filter_map(trouble);
    let change = Some(status.membership_change.clone()).filter(|change| !change.is_empty());
    troubles.chain(change).collect()
}

/// Critical: some clients are not served. Warning: something else is not as it should be.
fn checked(status: &GetStatusResponse) -> Checked {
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
    let mut warnings = atms(status);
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
        (false, _) => Severity::Critical,
        (true, false) => Severity::Warning,
        (true, true) => Severity::Ok,
    };
    let active = status.active.as_ref().map(|name| {
        let (atms, servers) = (status.atms.len(), status.servers.len());
        format!("{name} is active ({atms} ATMs, {servers} servers)")
    });
    let found: Vec<String> = critical.into_iter().chain(warnings).chain(active).collect();
    Checked {
        state,
        why: found.join("; "),
    }
}
