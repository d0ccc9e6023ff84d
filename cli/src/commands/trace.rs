//! `atmctl trace`: prints the verdict on each matching frame as it is processed.

use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::trace_response::Event;
use serde_json::json;
use tonic::{Status, Streaming};

use crate::args::{Format, Global, TraceArgs};
use crate::client;
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::output::{self, or_dash, printable};

pub(super) async fn run(global: &Global, arguments: &TraceArgs) -> Result<(), CliError> {
    let started = client::follow(global, async |mut admin| {
        let client = arguments.client.map(|client| client.to_string());
        let request = v1::TraceRequest {
            vip: arguments.vip.to_string(),
            client: client.unwrap_or_default(),
            service: arguments.service.clone().unwrap_or_default(),
            local: arguments.local,
        };
        let mut replies = admin.trace(request).await?.into_inner();
        match replies.message().await?.and_then(|reply| reply.event) {
            Some(Event::Started(atm)) => Ok((replies, atm)),
            Some(Event::Frame(_) | Event::Missed(_) | Event::SilentAtm(_)) | None => Err(
                Status::unavailable("the ATM closed the trace without starting it"),
            ),
        }
    });
    let ((replies, atm), endpoint) = started.await?;
    output::log(format_args!(
        "tracing {}; press Ctrl-C to stop",
        printable(&atm)
    ));
    let mut printer = TracePrinter {
        format: global.output,
        shows_atm: atm.contains(','),
        header_printed: false,
        left: arguments.count,
    };
    tokio::select! {
        // Dropping the stream tells the ATM to stop the trace.
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(CliError::Runtime),
        end = printer.follow(replies, &endpoint) => end,
    }
}

struct TracePrinter {
    format: Format,
    /// True if several ATMs are traced.
    shows_atm: bool,
    header_printed: bool,
    /// The number of frames still to print, or `None` without `--count`.
    left: Option<u64>,
}

impl TracePrinter {
    async fn follow(
        &mut self,
        mut replies: Streaming<v1::TraceResponse>,
        endpoint: &Endpoint,
    ) -> Result<(), CliError> {
        loop {
            let reply = replies.message().await;
            let reply = reply.map_err(|status| client::broken(endpoint, &status))?;
            let Some(reply) = reply else {
                return Err(CliError::Unavailable {
                    endpoint: endpoint.clone(),
                    why: "its dataplane has stopped".to_owned(),
                });
            };
            let listening = match reply.event {
                Some(Event::Frame(frame)) => {
                    let listening = self.frame(&frame)?;
                    self.left = self.left.map(|left| left - 1);
                    listening
                }
                Some(Event::Missed(missed)) => self.missed(missed)?,
                Some(Event::SilentAtm(atm)) => {
                    super::shares::warn_of_silent(&[atm]);
                    true
                }
                // Ignore messages that a later release may add.
                Some(Event::Started(_)) | None => true,
            };
            if self.left == Some(0) || !listening {
                return Ok(());
            }
        }
    }

    /// Prints a frame. Returns `false` if stdout has been closed.
    fn frame(&mut self, frame: &v1::TracedFrame) -> Result<bool, CliError> {
        let Format::Table = self.format else {
            return output::print_line_json(frame);
        };
        let row = |atm: &str, cells: [&str; 6]| match self.shows_atm {
            false => row(cells),
            true => format!("{atm:<12}  {}", row(cells)),
        };
        if !self.header_printed {
            self.header_printed = true;
            let titles = ["TIME", "SUMMARY", "OUTCOME", "SERVICE", "SERVER", "REASON"];
            if !output::print_line(&row("ATM", titles))? {
                return Ok(false);
            }
        }
        output::print_line(&row(
            &printable(&frame.atm),
            [
                &time_of_day(frame.at_unix_ns),
                &printable(&frame.summary),
                &printable(&frame.verdict),
                &printable(or_dash(&frame.service)),
                &printable(or_dash(&frame.server)),
                &printable(&frame.reason),
            ],
        ))
    }

    /// Prints the number of skipped frames. Returns `false` if stdout has been closed.
    fn missed(&self, missed: u64) -> Result<bool, CliError> {
        match self.format {
            Format::Json => output::print_line_json(&json!({ "missed": missed })),
            Format::Table => output::print_line(&format!(
                "{:<15}  {missed} frames skipped: they arrived too fast",
                "-"
            )),
        }
    }
}

/// Formats a row with fixed column widths, because rows are printed as they arrive. A long cell
/// shifts the following ones to the right.
fn row([time, what, verdict, service, server, why]: [&str; 6]) -> String {
    format!("{time:<15}  {what:<56}  {verdict:<20}  {service:<12}  {server:<12}  {why}")
}

/// Formats the UTC time of day with microsecond precision.
fn time_of_day(unix_ns: u64) -> String {
    let since = Duration::from_nanos(unix_ns);
    let seconds = since.as_secs() % 86_400;
    let (hours, minutes, seconds) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let micros = since.subsec_micros();
    format!("{hours:02}:{minutes:02}:{seconds:02}.{micros:06}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_day_is_that_of_greenwich() {
        for (seconds, nanos, text) in [
            (0, 0, "00:00:00.000000"),
            (1_700_000_000, 123_456_789, "22:13:20.123456"),
            (86_399, 999_999_999, "23:59:59.999999"),
        ] {
            assert_eq!(time_of_day(seconds * 1_000_000_000 + nanos), text);
        }
    }
}
