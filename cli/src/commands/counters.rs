//! `atmctl counters`: shows the counters, in total and by ATM, interface, service and server.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::admin::v1;

use super::shares;
use crate::args::{CountersArgs, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, or_dash};
use crate::table::{Cell, Column, Table};

/// The sampling interval of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(2);

pub(super) async fn run(global: &Global, filter: &CountersArgs) -> Result<(), CliError> {
    if filter.watch {
        return watch(global, filter).await;
    }
    let counters = fetch(global, filter).await?;
    match global.output {
        Format::Json => output::print_json(&counters),
        Format::Table => {
            let color = global.color.on_stdout();
            let filtered = filter.service.is_some() || filter.server.is_some();
            let mut text = String::new();
            // Totals cover all services and servers, so they are omitted when a filter is given.
            if !filtered {
                text.push_str(&totals(&counters, filter.all).render(color));
                let by_interface = by_interface(&counters);
                if !by_interface.is_empty() {
                    text.push('\n');
                    text.push_str(&by_interface.render(color));
                }
            }
            let by_service = by_service(&counters);
            if filtered || !by_service.is_empty() {
                if !text.is_empty() {
                    text.push('\n');
                }
                text.push_str(&by_service.render(color));
            }
            let by_path = by_path(&counters);
            if !by_path.is_empty() {
                text = format!("{text}\n{}", by_path.render(color));
            }
            if counters.shares.len() > 1 {
                text = format!("{text}\n{}", by_atm(&counters).render(color));
            }
            log_source(&counters);
            output::print(&text)
        }
    }
}

/// Repeatedly prints the counters that have increased, with their rates per second.
async fn watch(global: &Global, filter: &CountersArgs) -> Result<(), CliError> {
    let mut last = fetch(global, filter).await?;
    log_source(&last);
    loop {
        tokio::time::sleep(WATCH_EVERY).await;
        let now = fetch(global, filter).await?;
        if sources(&now) != sources(&last) {
            // The samples cover different ATMs, so no rate can be computed.
            log_source(&now);
            last = now;
            continue;
        }
        let mut table = Table::new([
            Column::Left("COUNTER"),
            Column::Right("VALUE"),
            Column::Right("PER SECOND"),
        ]);
        let mut rates = BTreeMap::new();
        let before = series(&last, filter);
        for (name, value) in series(&now, filter) {
            let grown = value.saturating_sub(before.get(&name).copied().unwrap_or_default());
            if grown > 0 || filter.all {
                let rate = grown / WATCH_EVERY.as_secs();
                table.push([(&name).into(), value.into(), rate.into()]);
                rates.insert(name, rate);
            }
        }
        let goes_on = match global.output {
            Format::Json => output::print_line_json(&rates)?,
            Format::Table => output::print_line(&table.render(global.color.on_stdout()))?,
        };
        if !goes_on {
            return Ok(());
        }
        last = now;
    }
}

/// Returns the names of the ATMs that the counters come from.
fn sources(counters: &v1::GetCountersResponse) -> String {
    if counters.shares.is_empty() {
        return counters.atm.clone();
    }
    let counted = counters.shares.iter().filter(|it| it.error.is_empty());
    Vec::from_iter(counted.map(|it| it.atm.as_str())).join(", ")
}

fn log_source(counters: &v1::GetCountersResponse) {
    let atms = sources(counters);
    output::log(format_args!("counters of {}", output::printable(&atms)));
    let silent = counters.shares.iter().filter(|it| !it.error.is_empty());
    let silent = silent.map(|it| format!("{} ({})", it.atm, it.error));
    shares::warn_of_silent(&Vec::from_iter(silent));
}

/// Returns the counters that `--watch` displays. With a service or server filter, these are the
/// matching rows. Otherwise they are all totals, except those that record a maximum.
fn series(counters: &v1::GetCountersResponse, filter: &CountersArgs) -> BTreeMap<String, u64> {
    if filter.service.is_none() && filter.server.is_none() {
        let all = counters.counters.iter();
        let sums = all.filter(|(name, _)| !name.contains("-max"));
        return sums.map(|(name, value)| (name.clone(), *value)).collect();
    }
    let rows = counters.by_service.iter().map(|row| {
        let labels = [&row.service, &row.vip, &row.server, &row.verdict].map(String::as_str);
        let name: Vec<&str> = labels
            .into_iter()
            .filter(|label| !label.is_empty())
            .collect();
        (name.join(" "), row.value)
    });
    let bytes = counters.by_path.iter().flat_map(|row| {
        let traffic = row.traffic.unwrap_or_default();
        let name = |what| format!("{} {} {} {what}", row.service, row.vip, row.server);
        let out = (!traffic.replies_bypass).then(|| (name("bytes-out"), traffic.bytes_out));
        std::iter::once((name("bytes-in"), traffic.bytes_in)).chain(out)
    });
    rows.chain(bytes).collect()
}

async fn fetch(
    global: &Global,
    filter: &CountersArgs,
) -> Result<v1::GetCountersResponse, CliError> {
    let reply = client::read(global, async |mut admin| {
        let request = v1::GetCountersRequest {
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
            all_atms: !filter.local,
            ..Default::default()
        };
        Ok(admin.get_counters(request).await?.into_inner())
    });
    reply.await
}

fn totals(counters: &v1::GetCountersResponse, all: bool) -> Table<2> {
    let mut table = Table::new([Column::Left("COUNTER"), Column::Right("VALUE")]);
    let shown = counters.counters.iter();
    for (name, value) in shown.filter(|(_, value)| all || **value > 0) {
        table.push([name.into(), (*value).into()]);
    }
    table
}

fn by_interface(counters: &v1::GetCountersResponse) -> Table<4> {
    let mut table = Table::new([
        Column::Left("INTERFACE"),
        Column::Right("RECEIVED"),
        Column::Right("SENT"),
        Column::Right("MISSED"),
    ]);
    for row in &counters.by_interface {
        let name = match counters.shares.len() {
            0 | 1 => row.interface.clone(),
            _ => format!("{}:{}", row.atm, row.interface),
        };
        table.push([
            name.into(),
            row.received.into(),
            row.sent.into(),
            row.missed.into(),
        ]);
    }
    table
}

fn by_service(counters: &v1::GetCountersResponse) -> Table<5> {
    let mut table = Table::new([
        Column::Left("SERVICE"),
        Column::Left("VIP"),
        Column::Left("SERVER"),
        Column::Left("OUTCOME"),
        Column::Right("VALUE"),
    ]);
    for row in &counters.by_service {
        table.push([
            or_dash(&row.service).into(),
            or_dash(&row.vip).into(),
            or_dash(&row.server).into(),
            (&row.verdict).into(),
            row.value.into(),
        ]);
    }
    table
}

const TRAFFIC: [Column; 4] = [
    Column::Right("PACKETS IN"),
    Column::Right("BYTES IN"),
    Column::Right("PACKETS OUT"),
    Column::Right("BYTES OUT"),
];

/// Returns the cells for the [`TRAFFIC`] columns. If replies bypass the ATMs, their counts are
/// shown as `bypass` instead of 0.
fn traffic(traffic: v1::Traffic) -> [Cell; 4] {
    let out = |count: u64| match traffic.replies_bypass && count == 0 {
        true => Cell::from("bypass"),
        false => count.into(),
    };
    [
        traffic.packets_in.into(),
        traffic.bytes_in.into(),
        out(traffic.packets_out),
        out(traffic.bytes_out),
    ]
}

fn by_path(counters: &v1::GetCountersResponse) -> Table<7> {
    let [a, b, c, d] = TRAFFIC;
    let [service, vip, server] = ["SERVICE", "VIP", "SERVER"].map(Column::Left);
    let mut table = Table::new([service, vip, server, a, b, c, d]);
    for row in &counters.by_path {
        if let Some(counted) = row.traffic.filter(|it| it.packets() > 0) {
            let [a, b, c, d] = traffic(counted);
            let [service, vip, server] = [&row.service, &row.vip, &row.server].map(Cell::from);
            table.push([service, vip, server, a, b, c, d]);
        }
    }
    table
}

fn by_atm(counters: &v1::GetCountersResponse) -> Table<5> {
    let [a, b, c, d] = TRAFFIC;
    let mut table = Table::new([Column::Left("ATM"), a, b, c, d]);
    for share in &counters.shares {
        let [a, b, c, d] = share
            .traffic
            .map_or_else(|| ["?"; 4].map(Cell::from), traffic);
        table.push([(&share.atm).into(), a, b, c, d]);
    }
    table
}
