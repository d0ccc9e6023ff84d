//! `atmctl server`: dispatches the subcommands, and implements `explain` and `setup`.

use std::collections::BTreeMap;
use std::fs;

use model::server::{Method, Names, Resolved, ServerSpec, SetupScript, same_version, senders};
use proto::admin::v1;
use proto::admin::v1::server_fact::Effect;
use serde_json::json;

use super::{admin_state, config, own_server, status};
use crate::args::{Format, Global, ServerCommand, ServerSetup};
use crate::client::{self, CHANGE_TIMEOUT};
use crate::error::CliError;
use crate::table::{Cell, Column, Table, Tone};
use crate::{hosts, offline, output};

pub(super) async fn run(global: &Global, command: &ServerCommand) -> Result<(), CliError> {
    match command {
        ServerCommand::List => status::list_servers(global).await,
        ServerCommand::Add { server, options } => config::add_server(global, server, options).await,
        ServerCommand::Remove {
            servers,
            force,
            options,
        } => config::remove_servers(global, servers, *force, options).await,
        ServerCommand::Explain { name, service } => explain(global, name, service.clone()).await,
        ServerCommand::Setup(arguments) => setup(global, arguments),
        ServerCommand::Own(command) => own_server::run(global, command).await,
        ServerCommand::AdminState(command) => admin_state::run(global, command).await,
    }
}

/// Prints the conditions that determine whether a server gets new connections.
async fn explain(global: &Global, name: &str, service: Option<String>) -> Result<(), CliError> {
    let reply = client::read_within(global, CHANGE_TIMEOUT, async |mut admin| {
        let request = v1::ExplainServerRequest {
            server: name.to_owned(),
            service: service.clone().unwrap_or_default(),
            local: false,
        };
        Ok(admin.explain_server(request).await?.into_inner())
    });
    let explained = reply.await?;
    if global.output == Format::Json {
        return output::print_json(&explained);
    }
    let mut table = Table::new(["SERVICE", "TOPIC", "EFFECT", "REASON"].map(Column::Left));
    for fact in &explained.facts {
        let (effect, tone) = match fact.effect() {
            Effect::None | Effect::Unspecified => ("-", Tone::Plain),
            Effect::Limits => ("limits", Tone::Warning),
            Effect::Blocks => ("blocks", Tone::Bad),
        };
        table.push([
            output::or_dash(&fact.service).into(),
            (&fact.topic).into(),
            Cell::new(effect, tone),
            (&fact.text).into(),
        ]);
    }
    let mut text = table.render(global.color.on_stdout());
    text.push('\n');
    for conclusion in &explained.conclusions {
        text.push_str(&format!("{}\n", output::printable(conclusion)));
    }
    output::log(format_args!(
        "as seen by {}",
        output::printable(&explained.atm)
    ));
    output::print(&text)
}

/// Prints shell commands that set up a server the way atmd would.
fn setup(global: &Global, arguments: &ServerSetup) -> Result<(), CliError> {
    let known = match &arguments.hosts {
        Some(path) => hosts::read(path)?,
        None => BTreeMap::new(),
    };
    let (checked, hosts) = offline::check_with_hosts(&arguments.conf, &known)?;
    output::log_verbatim(&checked.render(global.color.on_stderr()));
    let Some(config) = checked.config.as_ref().filter(|_| !checked.has_errors()) else {
        return Err(CliError::Invalid { file: checked.name });
    };
    let file = Resolved {
        config,
        hosts: &hosts,
    };
    let part = host_spec(&file, arguments)?;
    if let Some((atm, _)) = file
        .atms()
        .into_iter()
        .find(|(_, address)| *address == part.address)
    {
        return Err(CliError::Usage(format!(
            "{} is also the ATM {atm}: atmd runs there, and makes it a server too",
            part.name
        )));
    }
    // Offline, only one address is known for each ATM. A running atmd may resolve the ATM's name to
    // further addresses.
    let atms = file.atms().into_iter();
    let known: Vec<_> = atms.map(|(atm, at)| (atm, vec![at])).collect();
    let accepted = match part.method {
        Method::Tunnel => senders(&known, part.address).unwrap_or_default(),
        Method::Direct | Method::Nat => Vec::new(),
    };
    let setup = SetupScript {
        part: &part,
        senders: &accepted,
        interface: &arguments.interface,
        mtu: arguments.mtu,
    };
    let commands = if arguments.undo {
        setup.undo()
    } else {
        setup.commands()
    };
    let commands = commands.map_err(|error| CliError::Usage(error.to_string()))?;
    match global.output {
        Format::Table => output::print(&commands),
        Format::Json => output::print_json(&json!({ "server": part.name, "commands": commands })),
    }
}

/// Returns the role of the host, with both of its lines if it is dual-stack.
fn host_spec(file: &Resolved<'_>, arguments: &ServerSetup) -> Result<ServerSpec, CliError> {
    let first = part(file, arguments.name.as_deref())?;
    let Some(name) = &arguments.second_name else {
        return Ok(first);
    };
    let second = part(file, Some(name))?;
    if second.method != Method::Direct || same_version(first.address, second.address) {
        return Err(CliError::Usage(format!(
            "--second-name {name}: name a `direct` server in the other IP version than {}",
            first.name
        )));
    }
    let names = names(Some(&first.name));
    let both = ServerSpec::for_host(file, &names, &[second.address], &BTreeMap::new());
    Ok(both.unwrap_or(first))
}

fn part(file: &Resolved<'_>, given: Option<&str>) -> Result<ServerSpec, CliError> {
    let names = names(given);
    let found = names
        .server(file)
        .and_then(|line| ServerSpec::from_config(file, &line.name));
    found.ok_or_else(|| {
        let servers = file.config.servers.iter();
        let servers: Vec<&str> = servers.map(|server| server.name.as_str()).collect();
        let who = given.map_or_else(
            || format!("this host ({})", names.host_names.join(", ")),
            |given| format!("{given:?}"),
        );
        CliError::Usage(format!(
            "{who} is not a server in the configuration; choose one with --name: {}",
            servers.join(", ")
        ))
    })
}

/// Returns the names that may identify the server: `--name` and this host's name. Local addresses
/// are ignored because the commands are often meant for another host.
fn names(given: Option<&str>) -> Names {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Names::from_host(given, host.trim(), Vec::new())
}
