//! `atmctl connections` and `atmctl client sticky`: list clients and their servers.

use proto::admin::v1;
use tonic::{Status, Streaming};

use super::status::format_age;
use crate::args::{CONNECTIONS_MAX, Format, Global, ListFilter};
use crate::client;
use crate::error::CliError;
use crate::output::{self, or_dash};
use crate::table::{Column, Table};

pub(super) async fn run(
    global: &Global,
    filter: &ListFilter,
    states: &[String],
    local: bool,
) -> Result<(), CliError> {
    let found = client::read(global, async |mut admin| {
        let request = v1::ListConnectionsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
            local,
            states: states.to_vec(),
        };
        let pages = admin.list_connections(request).await?.into_inner();
        collect(pages, filter, |page| &mut page.connections).await
    });
    let found = found.await?;
    super::shares::warn_of_silent(&found.silent_atms);
    match global.output {
        Format::Json => output::print_json(&found),
        Format::Table => show(global, &table(&found), found.connections.len(), found.total),
    }
}

/// Runs `atmctl client sticky`.
pub(super) async fn sticky(global: &Global, filter: &ListFilter) -> Result<(), CliError> {
    let found = client::read(global, async |mut admin| {
        let request = v1::ListStickyClientsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
        };
        let pages = admin.list_sticky_clients(request).await?.into_inner();
        collect(pages, filter, |page| &mut page.clients).await
    });
    let found = found.await?;
    if global.output == Format::Json {
        return output::print_json(&found);
    }
    let mut table = Table::new(["CLIENT", "VIP", "SERVICE", "SERVER"].map(Column::Left));
    for sticky in &found.clients {
        table.push([&sticky.client, &sticky.vip, &sticky.service, &sticky.server].map(Into::into));
    }
    show(global, &table, found.clients.len(), found.total)
}

fn show<const COLUMNS: usize>(
    global: &Global,
    table: &Table<COLUMNS>,
    shown: usize,
    total: u64,
) -> Result<(), CliError> {
    output::print(&table.render(global.color.on_stdout()))?;
    output::log(format_args!("{shown} shown, {total} in total"));
    Ok(())
}

fn clients(filter: &ListFilter) -> String {
    let clients = filter.client.map(|client| client.to_string());
    clients.unwrap_or_default()
}

/// Merges all pages into one response of at most `--limit` entries, even if the ATM sends more.
async fn collect<P: Default, T>(
    mut pages: Streaming<P>,
    filter: &ListFilter,
    entries: impl Fn(&mut P) -> &mut Vec<T>,
) -> Result<P, Status> {
    let limit = filter.limit.unwrap_or(CONNECTIONS_MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let (mut last, mut found) = (P::default(), Vec::new());
    while found.len() < limit
        && let Some(page) = pages.message().await?
    {
        last = page;
        found.append(entries(&mut last));
    }
    found.truncate(limit);
    *entries(&mut last) = found;
    Ok(last)
}

fn table(found: &v1::ListConnectionsResponse) -> Table<9> {
    let has_atms = found.atms.len() > 1;
    let mut table = Table::new([
        Column::Left("PROTOCOL"),
        Column::Left("CLIENT"),
        Column::Left("VIP"),
        Column::Left("SERVICE"),
        Column::Left("SERVER"),
        Column::Left("STATE"),
        Column::Right("IDLE"),
        Column::Right("AGE"),
        Column::Left(if has_atms { "ATM" } else { "" }),
    ]);
    for connection in &found.connections {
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
        table.push([
            (&connection.protocol).into(),
            (&connection.client).into(),
            (&connection.vip).into(),
            (&connection.service).into(),
            server.into(),
            or_dash(&connection.state).into(),
            time(connection.idle_ms).into(),
            time(connection.age_ms).into(),
            atms.join(",").into(),
        ]);
    }
    table
}
