//! `atmctl server drain|enable|disable|weight`: sets a server's admin state.

use std::time::{Duration, Instant};

use proto::admin::v1;
use proto::admin::v1::set_server_state_request::Action;

use super::{config, status};
use crate::args::{AdminStateCommand, Format, Global, ServerSelector, Weight};
use crate::client;
use crate::error::CliError;
use crate::output::{self, count, printable, some_of};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A connection that its client has closed counts as in use until it has been silent for this long.
/// The server may still be sending, and the client then acknowledges that.
const HALF_CLOSED_IDLE_MS: u64 = 2000;

/// The maximum number of servers listed in a message while waiting.
const NAMES_MAX: usize = 8;

pub(super) async fn run(global: &Global, command: &AdminStateCommand) -> Result<(), CliError> {
    let (target, action, weight, force) = match command {
        AdminStateCommand::Drain {
            target, all, force, ..
        } => {
            let action = if *all {
                Action::DrainAll
            } else {
                Action::Drain
            };
            (target, action, None, *force)
        }
        AdminStateCommand::Disable { target, force } => (target, Action::Disable, None, *force),
        AdminStateCommand::Enable { target } => (target, Action::Enable, None, false),
        AdminStateCommand::Weight {
            target,
            weight,
            force,
        } => (target, Action::Weight, weight.given(), *force),
    };
    let mut names = Vec::new();
    for (at, server) in target.servers.iter().enumerate() {
        let request = v1::SetServerStateRequest {
            expected_revision: 0,
            server: server.clone(),
            service: target.service.clone().unwrap_or_default(),
            action: action.into(),
            weight: weight.map(u32::from),
            comment: target.comment.text(),
            force,
            // The first call checks all servers, so a bad list changes nothing.
            followed_by: match at {
                0 => target.servers[1..].to_vec(),
                _ => Vec::new(),
            },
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
    if let AdminStateCommand::Drain {
        wait: true,
        time,
        ignore_silent,
        ..
    } = command
    {
        wait(
            global,
            &names,
            target.service.as_deref(),
            *time,
            *ignore_silent,
        )
        .await?;
        if global.output == Format::Table {
            let names = names.join(", ");
            output::print(&format!("drained: {}\n", printable(&names)))?;
        }
    }
    Ok(())
}

/// Waits until the servers have no live connections, counting only `service` if it is given.
async fn wait(
    global: &Global,
    servers: &[String],
    service: Option<&str>,
    time: Duration,
    ignore_silent: bool,
) -> Result<(), CliError> {
    let (start, mut shown) = (Instant::now(), String::new());
    let source = config::fetch(global, 0, true).await?.source;
    let idle_after = (conf::check("", &source).config)
        .map_or(conf::CONNECTION_TIMEOUT_DEFAULT, |it| {
            it.atm_pool.connection_timeout
        });
    loop {
        // Keep waiting through a failover.
        let why = match status::fetch(global).await {
            Ok(status) => {
                let servers = with_servers_of_parts(&status, servers, service);
                match remaining(&status, &servers, service, idle_after, ignore_silent)? {
                    Some(why) => why,
                    None => match check_idle(global, &status, &servers, service).await {
                        Ok(Some(why)) => why,
                        Ok(None) => return Ok(()),
                        Err(error) => error.to_string(),
                    },
                }
            }
            Err(error) => error.to_string(),
        };
        if start.elapsed() >= time {
            let why = format!("{why}; the drain stays in force");
            return Err(CliError::NotYet { time, why });
        }
        if why != shown {
            output::log(format_args!("waiting: {}", printable(&why)));
            shown = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
                        "closing" => in_use += u64::from(connection.idle_ms < HALF_CLOSED_IDLE_MS),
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

/// Returns the reason to keep waiting, or `None` if there is none. After a crash, unrecorded
/// connections get `idle_after` to show up. Fails if a server is back in rotation.
fn remaining(
    status: &v1::GetStatusResponse,
    servers: &[String],
    service: Option<&str>,
    idle_after: Duration,
    ignore_silent: bool,
) -> Result<Option<String>, CliError> {
    // An ATM that is not active counts all connections as idle.
    if status.last_failover.is_none() || status.active.is_none() {
        return Ok(Some("no ATM is active".to_owned()));
    }
    let mut busy = Vec::new();
    for name in servers {
        let entries = status.servers.iter().filter(|it| it.name == *name);
        let offers = entries.flat_map(|it| &it.services);
        let offers = offers.filter(|it| service.is_none_or(|service| it.name == service));
        // Require a nonzero weight. A removed server loses its admin state and so appears enabled,
        // but its weight is 0.
        let mut enabled = offers.clone().filter(|it| it.mode == "enabled");
        if let Some(offer) = enabled.find(|it| it.weight > 0) {
            let why = format!("{} of {name} is enabled, so it will not drain", offer.name);
            return Err(CliError::Refused(why));
        }
        let live: u64 = offers.clone().map(|it| it.connections).sum();
        let silent: u64 = offers.map(|it| it.silent_connections).sum();
        let ignored = if ignore_silent { silent } else { 0 };
        if live > ignored {
            let hint = match silent - ignored {
                0 => String::new(),
                _ => format!(
                    ", {silent} silent (see `atmctl connections --server {name}`, or use \
                     --ignore-silent)"
                ),
            };
            busy.push(format!(
                "{name} has {}{hint}",
                count(live - ignored, "connection")
            ));
        }
    }
    if !status.silent_atms().is_empty() {
        let atms = status.silent_atms().join(", ");
        busy.push(format!("the connections on {atms} cannot be counted"));
    }
    let services = status.virtual_hosts.iter().flat_map(|host| &host.services);
    let hashing = services.filter_map(|service| service.homes.as_ref());
    let hashing =
        Vec::from_iter(hashing.filter(|it| servers.iter().any(|name| it.leaving.contains(name))));
    if hashing.iter().any(|it| it.unconfirmed_ms > 0) {
        busy.push("not every ATM has confirmed the change".to_owned());
    }
    // A failed ATM's unrecorded connections are not counted until their next packets arrive, and
    // its records are not counted while their address is moving.
    let is_recent = Duration::from_millis(status.forwarders_unchanged_ms) < idle_after;
    let has_unsynced = is_recent && hashing.iter().any(|it| it.orphans);
    let mut placed = status.placed_addresses();
    if busy.is_empty() && placed.any(|it| has_unsynced || it.holder.is_empty()) {
        busy.push("there may be connections from before the last change of the ATMs".to_owned());
    }
    Ok((!busy.is_empty()).then(|| some_of(&busy, NAMES_MAX)))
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
        AdminStateCommand::Drain { all: false, .. } => {
            "gets no new connections except those of its sticky clients".to_owned()
        }
        AdminStateCommand::Drain { all: true, .. } | AdminStateCommand::Disable { .. } => {
            "gets no new connections".to_owned()
        }
        AdminStateCommand::Enable { .. } => {
            "gets new connections again, if it is healthy".to_owned()
        }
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
