//! `atmctl connections` and `atmctl client sticky`: list clients and their servers.

use std::net::SocketAddr;

use clap::Args;
use proto::admin::v1;

use super::status::format_age;
use crate::args::{Global, ListFilter};
use crate::error::CliError;
use crate::output::or_dash;
use crate::paged::Paged;
use crate::table::{Cell, Column, Table};

#[derive(Debug, Args)]
pub(crate) struct ConnectionsArgs {
    #[command(flatten)]
    filter: ListFilter,
    /// Only the connections that a server sees from this address and port, with source=
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_translated)]
    translated: Option<SocketAddr>,
    /// Only connections in these states, separated by commas
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',', value_parser = proto::CONNECTION_STATES, conflicts_with = "local")]
    states: Vec<String>,
    /// Read this ATM's own replica, which may be stale
    #[arg(long)]
    local: bool,
    /// Print each connection of a service with log= when it ends, until Ctrl-C
    #[arg(long, short, conflicts_with_all = ["local", "states"])]
    follow: bool,
}

fn parse_translated(text: &str) -> Result<SocketAddr, &'static str> {
    let expected = "expected an address with its port, such as 10.1.0.50:41234 or [fd00::50]:41234";
    text.parse().map_err(|_| expected)
}

pub(super) async fn run(global: &Global, arguments: &ConnectionsArgs) -> Result<(), CliError> {
    let filter = &arguments.filter;
    let translated = arguments
        .translated
        .map_or_else(String::new, |it| it.to_string());
    if arguments.follow {
        let request = v1::FollowConnectionsRequest {
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            client: clients(filter),
            translated,
        };
        return super::connection_log::follow(global, &request, filter.limit).await;
    }
    let found = Paged::open(global, filter.limit, async |mut admin| {
        let request = v1::ListConnectionsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
            local: arguments.local,
            states: arguments.states.clone(),
            translated: translated.clone(),
        };
        Ok(admin.list_connections(request).await?.into_inner())
    });
    let mut found = found.await?;
    let has_atms = found.last().atms.len() > 1;
    let has_nat = found.first().iter().any(|it| !it.translated.is_empty());
    let row = |it: &v1::Connection| row(it, has_atms, has_nat);
    found.print(global, table(has_atms, has_nat), row).await?;
    super::shares::warn_of_silent(&found.last().silent_atms);
    Ok(())
}

/// Runs `atmctl client sticky`.
pub(super) async fn sticky(global: &Global, filter: &ListFilter) -> Result<(), CliError> {
    let found = Paged::open(global, filter.limit, async |mut admin| {
        let request = v1::ListStickyClientsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
        };
        Ok(admin.list_sticky_clients(request).await?.into_inner())
    });
    let table = Table::new(["CLIENT", "VIP", "SERVICE", "SERVER"].map(Column::Left));
    let row =
        |it: &v1::StickyClient| [&it.client, &it.vip, &it.service, &it.server].map(Cell::from);
    found.await?.print(global, table, row).await
}

fn clients(filter: &ListFilter) -> String {
    let clients = filter.client.map(|client| client.to_string());
    clients.unwrap_or_default()
}

fn table(has_atms: bool, has_nat: bool) -> Table<10> {
    Table::new([
        Column::Left("PROTOCOL"),
        Column::Left("CLIENT"),
        Column::Left("VIP"),
        Column::Left("SERVICE"),
        Column::Left("SERVER"),
        Column::Left("STATE"),
        Column::Right("IDLE"),
        Column::Right("AGE"),
        Column::Left(if has_atms { "ATM" } else { "" }),
        Column::Left(if has_nat { "TRANSLATED" } else { "" }),
    ])
}

fn row(connection: &v1::Connection, has_atms: bool, has_nat: bool) -> [Cell; 10] {
    // An empty state means that the active ATM was not queried, so the idle time and age are
    // unknown.
    let time = |ms| match connection.state.is_empty() {
        true => "-".to_owned(),
        false => format_age(ms),
    };
    let server = match connection.server_port {
        0 => connection.server.clone(),
        port => format!("{}:{port}", connection.server),
    };
    let atms = if has_atms { &connection.atms[..] } else { &[] };
    [
        (&connection.protocol).into(),
        (&connection.client).into(),
        (&connection.vip).into(),
        (&connection.service).into(),
        server.into(),
        or_dash(&connection.state).into(),
        time(connection.idle_ms).into(),
        time(connection.age_ms).into(),
        atms.join(",").into(),
        match has_nat {
            true => or_dash(&connection.translated).into(),
            false => (&connection.translated).into(),
        },
    ]
}
