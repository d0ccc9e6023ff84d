//! `atmctl connections --follow`: prints the lines of the connection log as they arrive.

use proto::admin::v1;
use tonic::Streaming;

use crate::args::{Format, Global};
use crate::client;
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::output::{self, or_dash, printable};

/// Runs until Ctrl-C, or until it has printed `limit` lines.
pub(super) async fn follow(
    global: &Global,
    request: &v1::FollowConnectionsRequest,
    limit: Option<u64>,
) -> Result<(), CliError> {
    let started = client::follow(global, async |mut admin| {
        let mut responses = admin
            .follow_connections(request.clone())
            .await?
            .into_inner();
        responses.message().await?;
        Ok(responses)
    });
    let (responses, endpoint) = started.await?;
    output::log(format_args!(
        "following the connection log; press Ctrl-C to stop"
    ));
    if global.output == Format::Table {
        let titles = "START DURATION CLIENT VIP SERVICE SERVER TRANSLATED OUTCOME";
        output::print_line(&row(titles.split(' ')))?;
    }
    let limit = limit.map_or(usize::MAX, |it| it.try_into().unwrap_or(usize::MAX));
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(CliError::Runtime),
        end = print_all(global.output, responses, &endpoint, limit) => end,
    }
}

async fn print_all(
    format: Format,
    mut responses: Streaming<v1::FollowConnectionsResponse>,
    endpoint: &Endpoint,
    mut left: usize,
) -> Result<(), CliError> {
    while left > 0 {
        let response = responses.message().await;
        let response = response.map_err(|status| client::broken(endpoint, &status))?;
        let response = response.ok_or_else(|| CliError::Unavailable {
            endpoint: endpoint.clone(),
            why: "it has stopped".to_owned(),
        })?;
        for atm in response.silent_atms.iter().map(|it| printable(it)) {
            output::log(format_args!(
                "warning: the lines of {atm} are missing until it answers again"
            ));
        }
        if response.dropped > 0 {
            let lines = output::count(response.dropped, "line");
            output::log(format_args!("warning: {lines} skipped: they came too fast"));
        }
        let lines = response
            .connections
            .iter()
            .take(left)
            .map(|it| match format {
                Format::Json => output::json(it),
                Format::Table => Ok(describe(it)),
            });
        let lines = lines.collect::<Result<Vec<_>, _>>()?;
        left -= lines.len();
        if !lines.is_empty() && !output::print_line(&lines.join("\n"))? {
            break;
        }
    }
    Ok(())
}

fn describe(line: &v1::LoggedConnection) -> String {
    let bound = if line.inherited { ">" } else { "" };
    let duration = format!("{bound}{}ms", line.duration_ms);
    let outcome = match line.reason.as_str() {
        "" => line.outcome.clone(),
        reason => format!("{}: {reason}", line.outcome),
    };
    let cells = [
        &line.start,
        &duration,
        &line.client,
        &line.vip,
        &line.service,
        &line.server,
        &line.translated,
        &outcome,
    ];
    printable(&row(cells.into_iter().map(|it| or_dash(it)))).into_owned()
}

/// Uses fixed widths, because rows are printed as they arrive.
fn row<'a>(cells: impl Iterator<Item = &'a str>) -> String {
    let cells = cells.zip([24, 9, 21, 18, 10, 10, 21, 0]);
    Vec::from_iter(cells.map(|(text, width)| format!("{text:width$}"))).join("  ")
}
