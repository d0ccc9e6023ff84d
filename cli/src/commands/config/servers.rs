//! `atmctl server add`, `server remove` and `leave`: edit the text of the current version and apply
//! it. If another writer commits first, the first two retry on top of that writer's version.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conf::Document;
use proto::admin::v1;

use super::{Submitted, fetch, report, request, require_confirmed, show_change, submit};
use crate::args::{Global, NewServer, VersionOptions};
use crate::commands::status;
use crate::error::CliError;
use crate::{offline, output};

/// The maximum number of attempts. Each conflict means that another writer has succeeded.
const ATTEMPTS_MAX: u64 = 50;

pub(in crate::commands) async fn add_server(
    global: &Global,
    server: &NewServer,
    options: &VersionOptions,
) -> Result<(), CliError> {
    let server = conf::NewServer {
        name: server.name.clone(),
        host: server.host.clone(),
        like: server.like.clone(),
        pools: server.pools.clone(),
        services: server.services.clone(),
        weight: server.weight,
        method: server.method.clone(),
        port: server.port,
    };
    change(global, options, async |document| {
        let text = document.add(&server).map_err(CliError::Refused)?;
        Ok((text, format!("add server {}", server.name)))
    })
    .await
}

pub(in crate::commands) async fn remove_servers(
    global: &Global,
    servers: &[String],
    force: bool,
    options: &VersionOptions,
) -> Result<(), CliError> {
    change(global, options, async |document| {
        let found = servers.iter().map(|given| document.find(given));
        let found: Result<BTreeSet<&str>, _> = found.map(|it| it.map(|it| &*it.name)).collect();
        let names = found.map_err(CliError::Refused)?;
        let text = document.remove(&names).map_err(CliError::Refused)?;
        if !force {
            keep_last_server(global, &names).await?;
        }
        let names = output::some_of(&Vec::from_iter(names), 2);
        Ok((text, format!("remove server {names}")))
    })
    .await
}

/// Applies the current version without the ATM `name`. Prints only errors.
pub(in crate::commands) async fn remove_atm(global: &Global, name: &str) -> Result<(), CliError> {
    let current = fetch(global, 0, false).await?;
    require_confirmed(&status::fetch(global).await?)?;
    let text = parse(&current)?.remove_atm(name);
    let file = offline::check_text("the new version", &text.map_err(CliError::Refused)?);
    let request = v1::ApplyConfigRequest {
        expected_version: current.version,
        from_version: current.version,
        comment: format!("{name} leaves"),
        ..Default::default()
    };
    let outcome = submit(global, &file, &request).await?;
    if matches!(outcome, Submitted::Accepted(_)) {
        return Ok(());
    }
    report(global, &file, &request, outcome).await
}

/// Edits the current version and applies it. `edit` returns the new text and a default comment.
async fn change(
    global: &Global,
    options: &VersionOptions,
    edit: impl AsyncFn(&Document) -> Result<(String, String), CliError>,
) -> Result<(), CliError> {
    let mut attempt = 0;
    loop {
        let current = fetch(global, 0, false).await?;
        require_confirmed(&status::fetch(global).await?)?;
        let document = parse(&current)?;
        let (text, action) = edit(&document).await?;
        let file = offline::check_text("the new version", &text);
        let request = request(options, current.version, &action);
        let outcome = submit(global, &file, &request).await?;
        attempt += 1;
        if !matches!(outcome, Submitted::Outdated(_)) || attempt == ATTEMPTS_MAX {
            if matches!(outcome, Submitted::Accepted(_)) {
                show_change(&current, &file);
            }
            return report(global, &file, &request, outcome).await;
        }
        output::log(format_args!(
            "version {} is no longer current; trying again",
            current.version
        ));
        // A random pause keeps competing writers from colliding again.
        let pause_ms = getrandom::u64().unwrap_or_default() % (100 * attempt.min(10));
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}

fn parse(version: &v1::GetConfigResponse) -> Result<Document, CliError> {
    let hosts = version.hosts.iter();
    let hosts = hosts.filter_map(|it| Some((it.name.clone(), it.address.parse().ok()?)));
    Document::parse(&version.source, hosts.collect()).ok_or_else(|| {
        let number = version.version;
        CliError::Refused(format!(
            "this atmctl cannot read version {number}: upgrade it"
        ))
    })
}

/// Fails if removing `names` would leave a service with no server that accepts new connections.
async fn keep_last_server(global: &Global, names: &BTreeSet<&str>) -> Result<(), CliError> {
    let mut leaving = BTreeMap::new();
    for name in names {
        let wanted = v1::GetStatusRequest {
            members_max: proto::MEMBERS_MAX,
            select: (*name).to_owned(),
            history: false,
        };
        let status = status::request(global, &wanted).await?;
        if let Some(place) = status.count_leaving(name, &mut leaving) {
            return Err(CliError::Refused(format!(
                "no server would be left to take new connections of {place}: add or enable \
                 another one first, or use --force"
            )));
        }
    }
    Ok(())
}
