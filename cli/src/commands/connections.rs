//! `atmctl connections` and `atmctl client sticky`: list clients and their servers.

use proto::admin::v1;

use super::status::format_age;
use crate::args::{Global, ListFilter};
use crate::error::CliError;
use crate::output::or_dash;
use crate::paged::Paged;
use crate::table::{Cell, Column, Table};

pub(super) async fn run(
    global: &Global,
    filter: &ListFilter,
    states: &[String],
    local: bool,
) -> Result<(), CliError> {
    let found = Paged::open(global, filter.limit, async |mut admin| {
        let request = v1::ListConnectionsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
            local,
            states: states.to_vec(),
        };
        Ok(admin.list_connections(request).await?.into_inner())
    });
    let mut found = found.await?;
    let has_atms = found.last().atms.len() > 1;
    found
        .print(global, table(has_atms), |it| row(it, has_atms))
        .await?;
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

fn table(has_atms: bool) -> Table<9> {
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
    ])
}

fn row(connection: &v1::Connection, has_atms: bool) -> [Cell; 9] {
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
    ]
}
