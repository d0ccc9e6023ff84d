//! `atmctl connections` and `atmctl client sticky`: who is on which server.

use proto::admin::v1;
use tonic::{Status, Streaming};

use super::READ_TIMEOUT;
use super::status::ago;
use crate::args::{CONNECTIONS_MAX, Filter, Format, Global};
use crate::client::{self, Effect};
use crate::failure::Failure;
use crate::json::{Connection, Connections, StickyClient, StickyClients};
use crate::output;
use crate::table::{Column, Table};

pub(super) async fn run(global: &Global, filter: &Filter, local: bool) -> Result<(), Failure> {
    let found = client::ask(global, Effect::Reads, READ_TIMEOUT, async |mut admin| {
        let request = v1::ListConnectionsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
            local,
        };
        let pages = admin.list_connections(request).await?.into_inner();
        collect(pages, filter, |page| (page.total, page.connections)).await
    });
    let (total, connections) = found.await?;
    let connections = connections.into_iter().map(Connection::from).collect();
    let found = Connections { total, connections };
    match global.output {
        Format::Json => output::print_json(&found),
        Format::Table => show(global, &table(&found), found.connections.len(), found.total),
    }
}

/// `atmctl client sticky`.
pub(super) async fn sticky(global: &Global, filter: &Filter) -> Result<(), Failure> {
    let found = client::ask(global, Effect::Reads, READ_TIMEOUT, async |mut admin| {
        let request = v1::ListStickyClientsRequest {
            page_token: String::new(),
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            limit: filter.limit.unwrap_or_default(),
            client: clients(filter),
        };
        let pages = admin.list_sticky_clients(request).await?.into_inner();
        collect(pages, filter, |page| (page.total, page.clients)).await
    });
    let (total, clients) = found.await?;
    let clients: Vec<_> = clients.into_iter().map(StickyClient::from).collect();
    if global.output == Format::Json {
        return output::print_json(&StickyClients { total, clients });
    }
    let mut table = Table::new(["CLIENT", "VIP", "SERVICE", "SERVER"].map(Column::Left));
    for sticky in &clients {
        let StickyClient {
            client,
            vip,
            service,
            server,
        } = sticky;
        table.push([client, vip, service, server].map(Into::into));
    }
    show(global, &table, clients.len(), total)
}

fn show<const COLUMNS: usize>(
    global: &Global,
    table: &Table<COLUMNS>,
    shown: usize,
    total: u64,
) -> Result<(), Failure> {
    output::print(&table.render(global.color.on_stdout()))?;
    output::say(format_args!("{shown} shown, {total} in all"));
    Ok(())
}

fn clients(filter: &Filter) -> String {
    let clients = filter.client.map(|client| client.to_string());
    clients.unwrap_or_default()
}

/// Puts pages together, up to the limit, whatever comes. `parts`: the total that a page tells, and
/// its entries.
async fn collect<P, T>(
    mut pages: Streaming<P>,
    filter: &Filter,
    parts: impl Fn(P) -> (u64, Vec<T>),
) -> Result<(u64, Vec<T>), Status> {
    let limit = filter.limit.unwrap_or(CONNECTIONS_MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let (mut total, mut found) = (0, Vec::new());
    while found.len() < limit
        && let Some(page) = pages.message().await?
    {
        let (now, entries) = parts(page);
        total = now;
        let room = limit - found.len();
        found.extend(entries.into_iter().take(room));
    }
    Ok((total, found))
}

fn table(found: &Connections) -> Table<8> {
    let mut table = Table::new([
        Column::Left("PROTOCOL"),
        Column::Left("CLIENT"),
        Column::Left("VIP"),
        Column::Left("SERVICE"),
        Column::Left("SERVER"),
        Column::Left("STATE"),
        Column::Right("IDLE"),
        Column::Right("AGE"),
    ]);
    let time = |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), ago);
    for connection in &found.connections {
        table.push([
            (&connection.protocol).into(),
            (&connection.client).into(),
            (&connection.vip).into(),
            (&connection.service).into(),
            (&connection.server).into(),
            connection.state.as_deref().unwrap_or("-").into(),
            time(connection.idle_ms).into(),
            time(connection.age_ms).into(),
        ]);
    }
    table
}
