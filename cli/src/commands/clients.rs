//! `atmctl client`: finds, blocks and unblocks clients, and unbinds sticky clients.

use std::time::Duration;

use proto::admin::v1;
use serde::Serialize;

use super::events::format_time;
use crate::args::{ClientCommand, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, printable};
use crate::table::{Cell, Column, Table, Tone};

/// The longest duration that a request may name: 30 days.
const LONGEST_MS: u64 = 30 * 24 * 3_600_000;

pub(super) async fn run(global: &Global, command: &ClientCommand) -> Result<(), CliError> {
    let request = match command {
        ClientCommand::Block {
            clients,
            time,
            ban,
            wide,
            comment,
        } => v1::BlockClientsRequest {
            expected_revision: 0,
            clients: clients.to_string(),
            for_ms: match *time {
                Duration::MAX => LONGEST_MS,
                time => u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
            },
            permanent: *time == Duration::MAX,
            ban: ban.clone().unwrap_or_default(),
            wide: *wide,
            comment: comment.text(),
        },
        ClientCommand::Unblock {
            clients,
            ban: Some(ban),
            comment,
        } => {
            let request = v1::LiftBanRequest {
                clients: clients.to_string(),
                ban: ban.clone(),
                comment: comment.text(),
            };
            let call = async |mut admin: client::Admin| admin.lift_ban(request.clone()).await;
            let done = client::change(global, call).await?.into_inner();
            return report(
                global,
                &done,
                &done.clients,
                (done.until_unix_ms, done.changed),
            );
        }
        ClientCommand::Unblock {
            clients, comment, ..
        } => v1::BlockClientsRequest {
            clients: clients.to_string(),
            comment: comment.text(),
            ..v1::BlockClientsRequest::default()
        },
        ClientCommand::Blocked => return list(global).await,
        ClientCommand::Top { limit } => return top(global, *limit).await,
        ClientCommand::Sticky(filter) => return super::connections::sticky(global, filter).await,
        ClientCommand::Forget { clients, service } => {
            return forget(global, clients.to_string(), service.clone()).await;
        }
    };
    let reply = client::change(global, async |mut admin| {
        Ok(admin.block_clients(request.clone()).await?.into_inner())
    });
    let done = reply.await?;
    report(
        global,
        &done,
        &done.clients,
        (done.until_unix_ms, done.changed),
    )
}

/// Prints a response. `outcome` has the end of the block, and whether the call has changed it.
fn report(
    global: &Global,
    done: &impl Serialize,
    clients: &str,
    outcome: (u64, bool),
) -> Result<(), CliError> {
    match global.output {
        Format::Json => output::print_json(done),
        Format::Table => {
            let clients = printable(clients);
            output::print(&match outcome {
                (0, true) => format!("{clients} is no longer blocked\n"),
                (0, false) => format!("{clients} was not blocked\n"),
                (until, _) => format!("{clients} is blocked until {}\n", format_time(until)),
            })
        }
    }
}

async fn forget(global: &Global, clients: String, service: Option<String>) -> Result<(), CliError> {
    let reply = client::change(global, async |mut admin| {
        let request = v1::ForgetClientsRequest {
            expected_revision: 0,
            clients: clients.clone(),
            service: service.clone().unwrap_or_default(),
        };
        Ok(admin.forget_clients(request).await?.into_inner())
    });
    let reply = reply.await?;
    match global.output {
        Format::Json => output::print_json(&reply),
        Format::Table => output::print(&match reply.forgotten {
            0 => format!("no sticky client in {clients}\n"),
            1 => "1 sticky client forgotten\n".to_owned(),
            several => format!("{several} sticky clients forgotten\n"),
        }),
    }
}

async fn top(global: &Global, limit: u32) -> Result<(), CliError> {
    let request = v1::ListTopClientsRequest { limit };
    let call = async |mut admin: client::Admin| admin.list_top_clients(request).await;
    let found = client::read(global, call).await?.into_inner();
    super::shares::warn_of_silent(&found.silent_atms);
    if global.output == Format::Json {
        return output::print_json(&found);
    }
    let mut table = Table::new([
        Column::Left("CLIENT"),
        Column::Right("CONNECTIONS"),
        Column::Right("REFUSALS"),
        Column::Left("REASON"),
    ]);
    for it in &found.clients {
        let (client, reason) = ((&it.client).into(), output::or_dash(&it.reason).into());
        table.push([client, it.connections.into(), it.refusals.into(), reason]);
    }
    output::print(&table.render(global.color.on_stdout()))
}

async fn list(global: &Global) -> Result<(), CliError> {
    let blocked = super::status::fetch(global).await?.blocked;
    match global.output {
        Format::Json => output::print_json(&blocked),
        Format::Table if blocked.is_empty() => output::print("no clients are blocked\n"),
        Format::Table => output::print(&table(&blocked).render(global.color.on_stdout())),
    }
}

/// Builds the table of blocked clients.
pub(super) fn table(blocked: &[v1::BlockedClients]) -> Table<4> {
    let mut table = Table::new([
        Column::Left("BLOCKED"),
        Column::Left("UNTIL"),
        Column::Left("SINCE"),
        Column::Left("BY"),
    ]);
    for block in blocked {
        table.push([
            Cell::new(&block.clients, Tone::Warning),
            format_time(block.until_unix_ms).as_str().into(),
            format_time(block.at_unix_ms).as_str().into(),
            (&block.by).into(),
        ]);
    }
    table
}
