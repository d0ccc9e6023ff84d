//! `atmctl events`: prints the cluster's event log.

use std::time::{Duration, UNIX_EPOCH};

use proto::admin::v1;
use serde_json::json;
use tonic::{Status, Streaming};

use crate::args::{EventsArgs, Format, Global};
use crate::client::{self, Admin};
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::output::{self, or_dash, printable};

pub(super) async fn run(global: &Global, arguments: &EventsArgs) -> Result<(), CliError> {
    let mut printer = EventPrinter {
        format: global.output,
        header_printed: false,
        since_ms: arguments.since.map_or(0, |since| {
            let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        }),
        after: arguments.after,
        widths: [10; 2],
    };
    if !arguments.follow {
        let kept = client::read(global, async |admin| retained(admin, arguments.after).await);
        for page in kept.await? {
            if !printer.page(page)? {
                break;
            }
        }
        return Ok(());
    }
    let started = client::follow(global, async |admin| {
        let mut pages = open_stream(admin, arguments.after, true).await?;
        // The ATM sends the first page immediately, even if it is empty.
        let first = pages.message().await?.unwrap_or_default();
        Ok((pages, first))
    });
    let ((pages, first), endpoint) = started.await?;
    if !printer.page(first)? {
        return Ok(());
    }
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(CliError::Runtime),
        end = printer.follow(pages, &endpoint) => end,
    }
}

async fn open_stream(
    mut admin: Admin,
    after: u64,
    follow: bool,
) -> Result<Streaming<v1::ListEventsResponse>, Status> {
    let request = v1::ListEventsRequest { after, follow };
    Ok(admin.list_events(request).await?.into_inner())
}

/// Returns the pages of all retained events with a number above `after`. There are only a few.
async fn retained(admin: Admin, after: u64) -> Result<Vec<v1::ListEventsResponse>, Status> {
    let mut pages = open_stream(admin, after, false).await?;
    let mut kept = Vec::new();
    while let Some(page) = pages.message().await? {
        kept.push(page);
    }
    Ok(kept)
}

struct EventPrinter {
    format: Format,
    header_printed: bool,
    /// Events before this time are hidden, but only on the first page. Later pages contain only new
    /// events, whatever their timestamps say.
    since_ms: u64,
    after: u64,
    /// The widths of the server and service columns. They grow with the longest name so far.
    widths: [usize; 2],
}

impl EventPrinter {
    async fn follow(
        &mut self,
        mut pages: Streaming<v1::ListEventsResponse>,
        endpoint: &Endpoint,
    ) -> Result<(), CliError> {
        loop {
            let page = pages.message().await;
            match page.map_err(|status| client::broken(endpoint, &status))? {
                Some(page) => {
                    if !self.page(page)? {
                        return Ok(());
                    }
                }
                None => {
                    return Err(CliError::Unavailable {
                        endpoint: endpoint.clone(),
                        why: "it is shutting down".to_owned(),
                    });
                }
            }
        }
    }

    /// Prints a page of events. Returns `false` if stdout has been closed.
    fn page(&mut self, mut page: v1::ListEventsResponse) -> Result<bool, CliError> {
        let since_ms = std::mem::take(&mut self.since_ms);
        let all = page.events.iter();
        let older = all.take_while(|event| event.at_unix_ms < since_ms).count();
        if older > 0 {
            page.events.drain(..older);
            page.missed = 0;
        } else if since_ms > 0
            && page.missed == 0
            && let Some(oldest) = page
                .events
                .first()
                .filter(|it| it.number.saturating_sub(1) > self.after)
        {
            let time = format_time(oldest.at_unix_ms);
            output::log(format_args!(
                "note: events before {time} are no longer kept"
            ));
        }
        for event in &page.events {
            let [server, service] = self.widths;
            self.widths = [
                server.max(event.server.len()),
                service.max(event.service.len()),
            ];
        }
        if page.missed > 0 {
            let missed = page.missed;
            let listening = match self.format {
                Format::Json => output::print_line_json(&json!({ "missed": missed }))?,
                Format::Table => {
                    output::print_line(&format!("-  {missed} events are no longer kept"))?
                }
            };
            if !listening {
                return Ok(false);
            }
        }
        for event in page.events {
            if !self.event(&event)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn event(&mut self, event: &v1::Event) -> Result<bool, CliError> {
        let Format::Table = self.format else {
            return output::print_line_json(event);
        };
        if !self.header_printed {
            self.header_printed = true;
            let titles = ["NUMBER", "TIME", "EVENT", "SERVER", "SERVICE", "TEXT"];
            if !output::print_line(&row(self.widths, titles))? {
                return Ok(false);
            }
        }
        output::print_line(&row(
            self.widths,
            [
                &event.number.to_string(),
                &format_time(event.at_unix_ms),
                &printable(&event.kind),
                &printable(or_dash(&event.server)),
                &printable(or_dash(&event.service)),
                &printable(&event.text),
            ],
        ))
    }
}

/// Formats a single row, because rows are printed as they arrive. The column for the kind of event
/// fits the longest name, `admin-state-cleared`.
fn row([first, second]: [usize; 2], cells: [&str; 6]) -> String {
    let [number, time, kind, server, service, text] = cells;
    format!("{number:>6}  {time:<24}  {kind:<19}  {server:<first$}  {service:<second$}  {text}")
}

/// Formats a Unix time in milliseconds as RFC 3339 in UTC, like atmd's log. Returns a dash if the
/// time is 0 or out of range.
pub(crate) fn format_time(unix_ms: u64) -> String {
    /// RFC 3339 cannot represent times after the year 9999.
    const MS_END: u64 = 253_402_300_800_000;
    if unix_ms == 0 || unix_ms >= MS_END {
        return "-".to_owned();
    }
    let at = UNIX_EPOCH + Duration::from_millis(unix_ms);
    humantime::format_rfc3339_millis(at).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_is_not_known_is_a_dash() {
        assert_eq!(format_time(0), "-");
        assert_eq!(format_time(u64::MAX), "-");
        assert_eq!(format_time(1_700_000_000_123), "2023-11-14T22:13:20.123Z");
    }
}
