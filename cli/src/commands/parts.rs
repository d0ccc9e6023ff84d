//! `atmctl part`: shows and repairs the parts of the configuration that programs own.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueHint};
use proto::admin::v1;

use super::events::format_time;
use crate::args::{Comment, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, or_dash, printable, some_of};
use crate::table::{Cell, Column, Table};

/// The most that is read of a saved part. The JSON of a full one takes about 20 MB.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The number of ranges or networks that a cell shows.
const SHOWN_MAX: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum PartCommand {
    /// List the parts with their addresses and sizes
    List,
    /// Show the virtual hosts and servers of a part
    Show {
        /// The part's name [default: that of your certificate]
        name: Option<String>,
    },
    /// Delete a virtual host of a part; its program may create it again
    Delete {
        /// The part's name
        name: String,
        /// The name of the virtual host in the part
        virtual_host: String,
        #[command(flatten)]
        comment: Comment,
    },
    /// Delete all virtual hosts and servers of a part, so that its block can be removed
    Clear {
        /// The part's name
        name: String,
        #[command(flatten)]
        comment: Comment,
    },
    /// Replace the contents of a part with the output of `part show --output json`
    Restore {
        /// The saved part, which has its name
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        comment: Comment,
    },
}

pub(super) async fn run(global: &Global, command: &PartCommand) -> Result<(), CliError> {
    let request = |part: &str, comment: &Comment| v1::ChangePartRequest {
        part: part.to_owned(),
        comment: comment.text(),
        ..Default::default()
    };
    let request = match command {
        PartCommand::List => return list(global).await,
        PartCommand::Show { name } => return show(global, name.as_deref().unwrap_or("")).await,
        PartCommand::Delete {
            name,
            virtual_host,
            comment,
        } => v1::ChangePartRequest {
            delete_virtual_hosts: vec![virtual_host.clone()],
            ..request(name, comment)
        },
        PartCommand::Clear { name, comment } => v1::ChangePartRequest {
            replace: true,
            ..request(name, comment)
        },
        PartCommand::Restore { file, comment } => {
            let (summary, saved) = read_saved(file)?;
            v1::ChangePartRequest {
                replace: true,
                put_virtual_hosts: saved.virtual_hosts,
                put_pools: saved.pools,
                dnat_on_servers: Some(summary.dnat_on_servers),
                ..request(&summary.name, comment)
            }
        }
    };
    let call = async |mut admin: client::Admin| admin.change_part(request.clone()).await;
    let reply = client::change(global, call).await?.into_inner();
    let (name, version) = (printable(&request.part), reply.version);
    if let (true, Some(host)) = (reply.unchanged, request.delete_virtual_hosts.first()) {
        let why = format!("the part {name} has no virtual host {host}: see `atmctl part show`");
        return Err(CliError::Refused(why));
    }
    match global.output {
        Format::Json => output::print_json(&reply),
        Format::Table if reply.unchanged => output::print(&format!(
            "unchanged: the part {name} keeps version {version}\n"
        )),
        Format::Table => output::print(&format!("the part {name} has version {version} now\n")),
    }
}

/// Returns the summary and the objects of a part that `part show --output json` has printed.
fn read_saved(path: &Path) -> Result<(v1::PartSummary, v1::GetPartResponse), CliError> {
    let file = File::open(path).map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })?;
    let wrong = |why: &str| {
        let path = path.display();
        CliError::Usage(format!(
            "{path} is not the output of `atmctl part show --output json`: {why}"
        ))
    };
    let saved = serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX)));
    let mut saved: v1::GetPartResponse = saved.map_err(|error| wrong(&error.to_string()))?;
    let summary = saved.summary.take();
    Ok((summary.ok_or_else(|| wrong("it names no part"))?, saved))
}

async fn list(global: &Global) -> Result<(), CliError> {
    let parts = super::status::fetch(global).await?.parts;
    match global.output {
        Format::Json => output::print_json(&parts),
        Format::Table => output::print(&table(&parts).render(global.color.on_stdout())),
    }
}

/// Lists the parts, for `part list` and `status`.
pub(super) fn table(parts: &[v1::PartSummary]) -> Table<8> {
    let mut table = Table::new([
        Column::Left("PART"),
        Column::Left("STATUS"),
        Column::Left("ADDRESSES"),
        Column::Left("SERVICES"),
        Column::Left("SERVERS"),
        Column::Right("VERSION"),
        Column::Left("CHANGED"),
        Column::Left("BY"),
    ]);
    if parts.iter().all(|part| part.assessment.is_none()) {
        table.hide(&["STATUS"]);
    }
    for part in parts {
        let level = part
            .assessment
            .as_ref()
            .map(v1::Assessment::level)
            .unwrap_or_default();
        let changed = (part.version > 0).then(|| format_time(part.changed_at_unix_ms));
        table.push([
            (&part.name).into(),
            Cell::new(level.word(), super::check::tone(level)),
            ranges(part).into(),
            format!("{}/{}", part.services, part.services_max).into(),
            format!("{}/{}", part.servers, part.servers_max).into(),
            part.version.into(),
            or_dash(&changed.unwrap_or_default()).into(),
            or_dash(&part.changed_by).into(),
        ]);
    }
    table
}

/// Says in one line which objects a part adds to the text of `config show`.
pub(super) fn describe(part: &v1::PartSummary) -> String {
    let name = &part.name;
    format!(
        "the part {name} owns {} in {} and {}, which `atmctl part show {name}` lists",
        output::count(part.virtual_hosts, "virtual host"),
        ranges(part),
        output::count(part.servers, "server"),
    )
}

fn ranges(part: &v1::PartSummary) -> String {
    let ranges = part
        .addresses
        .iter()
        .map(|range| match range.first == range.last {
            true => range.first.clone(),
            false => format!("{}-{}", range.first, range.last),
        });
    some_of(&ranges.collect::<Vec<_>>(), SHOWN_MAX)
}

async fn show(global: &Global, name: &str) -> Result<(), CliError> {
    let request = v1::GetPartRequest {
        part: name.to_owned(),
        with_statuses: false,
    };
    let call = async |mut admin: client::Admin| admin.get_part(request.clone()).await;
    let part = client::read(global, call).await?.into_inner();
    if global.output == Format::Json {
        return output::print_json(&part);
    }
    let color = global.color.on_stdout();
    let tables = [
        table(part.summary.as_slice()).render(color),
        services(&part.virtual_hosts).render(color),
        servers(&part.pools).render(color),
    ];
    output::print(&tables.join("\n"))
}

fn services(hosts: &[v1::PartVirtualHost]) -> Table<9> {
    let titles = [
        "VIRTUAL-HOST",
        "ADDRESSES",
        "SERVICE",
        "PORT",
        "POOL",
        "PREFERRED",
        "CHECK",
        "ALLOW",
        "OWNER",
    ];
    let mut table = Table::new(titles.map(Column::Left));
    let mut all = hosts.iter().flat_map(|host| &host.services);
    if all.all(|service| service.preferred_servers.is_empty()) {
        table.hide(&["PREFERRED"]);
    }
    for host in hosts {
        for service in &host.services {
            let pool = match service.server_port {
                0 => service.pool.clone(),
                port => format!("{}:{port}", service.pool),
            };
            let check = service.check.as_ref().map(|check| match check.port {
                0 => format!("{}{}", check.kind, check.path),
                port => format!("{}:{port}{}", check.kind, check.path),
            });
            table.push([
                (&host.name).into(),
                host.addresses.join(",").into(),
                (&service.name).into(),
                format!("{}:{}", service.protocol, service.port).into(),
                pool.into(),
                or_dash(&some_of(&service.preferred_servers, SHOWN_MAX)).into(),
                or_dash(&check.unwrap_or_default()).into(),
                or_dash(&some_of(&service.allow, SHOWN_MAX)).into(),
                or_dash(&host.owner).into(),
            ]);
        }
    }
    table
}

fn servers(pools: &[v1::PartPool]) -> Table<5> {
    let titles = ["POOL", "SERVER", "ADDRESSES", "METHOD", "WEIGHT"];
    let mut table = Table::new(titles.map(Column::Left));
    for pool in pools {
        for server in &pool.servers {
            let weight = match server.drained {
                true => "drained".to_owned(),
                false => server.weight.unwrap_or(1).to_string(),
            };
            table.push([
                (&pool.name).into(),
                (&server.name).into(),
                server.addresses.join(",").into(),
                (&server.method).into(),
                weight.into(),
            ]);
        }
    }
    table
}
