//! `atmctl server drain|enable|disable|weight`: sets a server's admin state.

use std::time::{Duration, Instant};

use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;

use super::{config, status};
use crate::args::{AdminStateCommand, DrainOptions, Format, Global, ServerSelector, Weight};
use crate::client;
use crate::error::CliError;
use crate::output::{self, count, printable, some_of};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of servers listed in a message while waiting.
const NAMES_MAX: usize = 8;

/// What is true after a wait has timed out.
pub(super) const STAYS_DRAINED: &str = "the drain stays in force";
pub(super) const STAYS_ENABLED: &str = "a server gets clients as soon as it passes its checks";

pub(super) async fn run(global: &Global, command: &AdminStateCommand) -> Result<(), CliError> {
    let (target, action, force) = match command {
        AdminStateCommand::Drain {
            target,
            drain,
            force,
            ..
        } => {
            let action = match drain.all {
                true => Action::DrainAll,
                false => Action::Drain,
            };
            (target, action, *force)
        }
        AdminStateCommand::Disable { target, force } => (target, Action::Disable, *force),
        AdminStateCommand::Enable { target, .. } => (target, Action::Enable, false),
        AdminStateCommand::Weight { target, force, .. } => (target, Action::Weight, *force),
    };
    let mut base = v1::SetServerStateRequest {
        service: target.service.clone().unwrap_or_default(),
        action: action.into(),
        comment: target.comment.text(),
        force,
        ..Default::default()
    };
    match command {
        AdminStateCommand::Drain { drain, .. } => base.deadline_ms = drain.deadline_ms(),
        AdminStateCommand::Weight { weight, .. } => match *weight {
            Weight::Default => {}
            Weight::Given(weight) => base.weight = Some(weight.into()),
            Weight::Percent(percent) => {
                (base.action, base.percent) = (Action::Percent.into(), percent.into());
            }
        },
        AdminStateCommand::Disable { .. } | AdminStateCommand::Enable { .. } => {}
    }
    // An atmd that does not know deadlines would ignore the field (ADR-0050).
    if base.deadline_ms.is_some() && status::fetch(global).await?.format_level < 3 {
        let why = "--deadline needs format level 3: first upgrade and start every ATM";
        return Err(CliError::Refused(why.to_owned()));
    }
    let mut names = Vec::new();
    for (at, server) in target.servers.iter().enumerate() {
        let request = v1::SetServerStateRequest {
            server: server.clone(),
            // The first call checks all servers, so a bad list changes nothing.
            followed_by: match at {
                0 => target.servers[1..].to_vec(),
                _ => Vec::new(),
            },
            ..base.clone()
        };
        let reply = client::change(global, async |mut admin| {
            Ok(admin.set_server_state(request.clone()).await?.into_inner())
        });
        let done = reply.await?;
        match global.output {
            Format::Json => output::print_json(&done)?,
            Format::Table => output::print(&describe(target, &done, command))?,
        }
        super::shares::warn_of_silent(&done.silent_atms);
        for name in [done.server, done.also] {
            if !name.is_empty() && !names.contains(&name) {
                names.push(name);
            }
        }
    }
    let service = target.service.as_deref();
    let state = match command {
        AdminStateCommand::Drain {
            drain,
            ignore_silent,
            ..
        } => {
            let Some(time) = drain.wait.time(drain.deadline) else {
                return Ok(());
            };
            await_drain(global, &names, service, time, *ignore_silent).await?;
            "drained"
        }
        AdminStateCommand::Enable { wait, .. } => {
            let Some(time) = wait.time(None) else {
                return Ok(());
            };
            let reasons = async || match status::fetch(global).await {
                Ok(status) => Ok(status.until_serving(&names, service)),
                Err(error) => Ok(vec![error.to_string()]),
            };
            poll(time, STAYS_ENABLED, reasons).await?;
            "serving"
        }
        AdminStateCommand::Disable { .. } | AdminStateCommand::Weight { .. } => return Ok(()),
    };
    if global.output == Format::Table {
        output::print(&format!("{state}: {}\n", printable(&names.join(", "))))?;
    }
    Ok(())
}

/// Repeats `reasons` until it returns none, for at most `time`. `then` ends the message of a timeout.
pub(super) async fn poll(
    time: Duration,
    then: &str,
    reasons: impl AsyncFn() -> Result<Vec<String>, CliError>,
) -> Result<(), CliError> {
    let (start, mut shown) = (Instant::now(), String::new());
    loop {
        let reasons = reasons().await?;
        if reasons.is_empty() {
            return Ok(());
        }
        let why = some_of(&reasons, NAMES_MAX);
        if start.elapsed() >= time {
            let why = format!("{why}; {then}");
            return Err(CliError::NotYet { time, why });
        }
        if why != shown {
            output::log(format_args!("waiting: {}", printable(&why)));
            shown = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the servers have no live connections, counting only `service` if it is given.
async fn await_drain(
    global: &Global,
    servers: &[String],
    service: Option<&str>,
    time: Duration,
    ignore_silent: bool,
) -> Result<(), CliError> {
    let source = config::fetch(global, 0, true).await?.source;
    let idle_after = (conf::check("", &source).config)
        .map_or(conf::CONNECTION_TIMEOUT_DEFAULT, |it| {
            it.atm_pool.connection_timeout
        });
    let reasons = async || {
        // Keep waiting through a failover.
        let status = match status::fetch(global).await {
            Ok(status) => status,
            Err(error) => return Ok(vec![error.to_string()]),
        };
        let servers = with_servers_of_parts(&status, servers, service);
        let reasons = status.until_drained(&servers, service, idle_after, ignore_silent);
        let mut reasons = reasons.map_err(CliError::Refused)?;
        if reasons.is_empty() {
            let idle = check_idle(global, &status, &servers, service).await;
            reasons.extend(idle.unwrap_or_else(|error| Some(error.to_string())));
        }
        Ok(reasons)
    };
    poll(time, STAYS_DRAINED, reasons).await
}

/// Adds the servers that parts have on the same hosts, which the drain of a whole server includes.
fn with_servers_of_parts(
    status: &v1::GetStatusResponse,
    servers: &[String],
    service: Option<&str>,
) -> Vec<String> {
    let lines = servers.iter().filter_map(|name| status.server(name));
    let hosts = lines.filter(|it| service.is_none() && it.part.is_empty() && it.port == 0);
    let addresses = Vec::from_iter(hosts.map(|it| &it.address));
    let of_parts = status.servers.iter().filter(|it| !it.part.is_empty());
    let there = of_parts.filter(|it| addresses.contains(&&it.address));
    let names = servers.iter().chain(there.map(|it| &it.name));
    names.cloned().collect()
}

/// Looks at the connections that do not count as live. Returns the reason to keep waiting if one is
/// half-closed and still in use. Otherwise names the servers that may have silent ones.
async fn check_idle(
    global: &Global,
    status: &v1::GetStatusResponse,
    servers: &[String],
    service: Option<&str>,
) -> Result<Option<String>, CliError> {
    let has_idle = |it: &v1::ServerStatus| {
        it.services
            .iter()
            .any(|it| it.idle_connections + it.silent_connections > 0)
    };
    let mut notes = Vec::new();
    for server in servers
        .iter()
        .filter(|it| status.server(it).is_some_and(has_idle))
    {
        let counts = client::read(global, async |mut admin| {
            let request = v1::ListConnectionsRequest {
                server: server.clone(),
                service: service.unwrap_or_default().to_owned(),
                states: ["closing", "silent", "idle"].map(str::to_owned).into(),
                ..Default::default()
            };
            let mut pages = admin.list_connections(request).await?.into_inner();
            let (mut in_use, mut silent) = (0, 0);
            while let Some(page) = pages.message().await? {
                for connection in page.connections {
                    match connection.state.as_str() {
                        "closing" => in_use += u64::from(connection.is_still_receiving()),
                        _ => silent += 1,
                    }
                }
            }
            Ok((in_use, silent))
        });
        let (in_use, silent) = counts.await?;
        if in_use > 0 {
            let connections = count(in_use, "closing connection");
            return Ok(Some(format!(
                "{server} has {connections} with recent packets"
            )));
        }
        notes.extend((silent > 0).then_some((printable(server), silent)));
    }
    for (server, silent) in notes {
        output::log(format_args!(
            "note: {} may still be open: see `atmctl connections --server {server} --state \
             silent,idle`",
            count(silent, "silent connection"),
        ));
    }
    Ok(None)
}

pub(super) fn describe_drain(drain: DrainOptions) -> String {
    let sticky = match drain.all {
        true => "",
        false => " except those of its sticky clients",
    };
    let reset = drain.deadline.map_or_else(String::new, |time| {
        format!(
            ", and those left are reset in {}",
            humantime::format_duration(time)
        )
    });
    format!("gets no new connections{sticky}{reset}")
}

fn describe(
    target: &ServerSelector,
    done: &v1::SetServerStateResponse,
    command: &AdminStateCommand,
) -> String {
    let server = match done.also.as_str() {
        "" => done.server.clone(),
        also => format!("{} (with {also})", done.server),
    };
    let target = match &target.service {
        Some(service) => format!("{} of {}", printable(service), printable(&server)),
        None => printable(&server).into_owned(),
    };
    let what = match command {
        AdminStateCommand::Drain { drain, .. } => describe_drain(*drain),
        AdminStateCommand::Disable { .. } => "gets no new connections".to_owned(),
        AdminStateCommand::Enable { .. } => {
            "gets new connections again, if it is healthy".to_owned()
        }
        AdminStateCommand::Weight {
            weight: Weight::Percent(percent),
            ..
        } => format!("gets {percent}% of the new connections"),
        AdminStateCommand::Weight {
            weight: Weight::Default,
            ..
        } => "has its configured weight again".to_owned(),
        AdminStateCommand::Weight {
            weight: Weight::Given(weight),
            ..
        } => format!("has weight {weight}"),
    };
    let before = if done.changed { "" } else { " (unchanged)" };
    let idle = match done.idle_connections {
        0 => String::new(),
        idle => format!(", and {idle} idle"),
    };
    let unsynced = match done.orphans {
        true => {
            "it may also have silent connections from before a failover, which are not counted\n"
        }
        false => "",
    };
    format!(
        "{target} {what}{before}; {} left{idle}\n{unsynced}",
        count(done.connections, "connection")
    )
}
