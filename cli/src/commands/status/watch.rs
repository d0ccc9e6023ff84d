//! `atmctl status --watch`: refreshes the status periodically.

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use ratatui::crossterm::terminal;

use crate::args::{Format, Global, StatusArgs};
use crate::error::CliError;
use crate::output::{self, printable};

const INTERVAL: Duration = Duration::from_secs(2);

/// Moves the cursor to the top left, and erases the screen (ECMA-48 CUP and ED).
const CLEAR: &str = "\x1b[H\x1b[J";

/// Runs until Ctrl-C, or until stdout is closed. Errors after the first call are not fatal, so that
/// an operator can watch an outage.
pub(super) async fn run(global: &Global, arguments: &StatusArgs) -> Result<(), CliError> {
    let repeat = async {
        let mut shown = Ok(super::render(global, arguments).await?);
        while show(global, shown)? {
            tokio::time::sleep(INTERVAL).await;
            shown = super::render(global, arguments).await;
        }
        Ok::<(), CliError>(())
    };
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(CliError::Runtime),
        ended = repeat => ended,
    }
}

/// Prints one status. Returns `false` if stdout has been closed.
fn show(global: &Global, status: Result<String, CliError>) -> Result<bool, CliError> {
    if global.output == Format::Json {
        return match status {
            Ok(line) => output::print_line(line.trim_end()),
            Err(error) => output::print_line_json(&serde_json::json!({"error": error.to_string()})),
        };
    }
    let text =
        status.unwrap_or_else(|error| format!("UNKNOWN: {}\n", printable(&error.to_string())));
    let text = format!(
        "{}\n{text}",
        humantime::format_rfc3339_seconds(SystemTime::now())
    );
    if !io::stdout().is_terminal() {
        return output::print_line(&text);
    }
    let size = terminal::size()
        .ok()
        .filter(|size| size.0 > 0 && size.1 > 0);
    let (columns, rows) = size.unwrap_or((80, 24));
    output::print_line(&format!(
        "{CLEAR}{}",
        fit(&text, columns.into(), rows.into())
    ))
}

/// Truncates `text`, so that the verdict does not scroll off the screen.
fn fit(text: &str, columns: usize, rows: usize) -> String {
    // Reserve one row for the cursor, and one for the truncation note.
    let mut room = rows.saturating_sub(2);
    let mut kept = Vec::new();
    for line in text.lines() {
        // After splitting at ESC, every part but the first starts with the remainder of a colour
        // code.
        let mut parts = line.split('\x1b');
        let first = parts.next().unwrap_or_default();
        let visible = parts.map(|part| part.split_once('m').map_or(part, |(_, rest)| rest));
        let width: usize = visible
            .chain([first])
            .map(|part| part.chars().count())
            .sum();
        let Some(left) = room.checked_sub(width.div_ceil(columns).max(1)) else {
            kept.push("(cut to fit the terminal)");
            break;
        };
        room = left;
        kept.push(line);
    }
    kept.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_status_keeps_its_beginning() {
        let text = "\x1b[32mOK\x1b[0m\n123456\nthird\n";
        assert_eq!(fit(text, 5, 6), text.trim_end());
        let cut = "\x1b[32mOK\x1b[0m\n123456\n(cut to fit the terminal)";
        assert_eq!(fit(text, 5, 5), cut);
    }
}
