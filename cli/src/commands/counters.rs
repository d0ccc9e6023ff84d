//! `atmctl counters`: shows one ATM's counters, in total and by interface, service and server.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::admin::v1;

use crate::args::{CountersArgs, Format, Global};
use crate::client;
use crate::error::CliError;
use crate::output::{self, or_dash};
use crate::table::{Column, Table};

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
            output::log(format_args!(
                "counters of {}",
                output::printable(&counters.atm)
            ));
            output::print(&text)
        }
    }
}

/// Repeatedly prints the counters that have increased, with their rates per second.
async fn watch(global: &Global, filter: &CountersArgs) -> Result<(), CliError> {
    let mut last = fetch(global, filter).await?;
    output::log(format_args!("counters of {}", output::printable(&last.atm)));
    loop {
        tokio::time::sleep(WATCH_EVERY).await;
        let now = fetch(global, filter).await?;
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
    rows.collect()
}

async fn fetch(
    global: &Global,
    filter: &CountersArgs,
) -> Result<v1::GetCountersResponse, CliError> {
    let reply = client::read(global, async |mut admin| {
        let request = v1::GetCountersRequest {
            service: filter.service.clone().unwrap_or_default(),
            server: filter.server.clone().unwrap_or_default(),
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
        table.push([
            (&row.interface).into(),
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
        Column::Left("VERDICT"),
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
