//! Writes results to stdout and messages to stderr. A closed pipe is not an error.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, IsTerminal, Write};

pub(crate) use conf::some_of;
use serde::Serialize;

use crate::args::Color;
use crate::error::CliError;

/// Writes `text` to stdout unchanged.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    match stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
    {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(CliError::Output(error)),
        _ => Ok(()),
    }
}

/// Writes a result to stdout as one line of JSON.
pub(crate) fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let mut text = json(value)?;
    text.push('\n');
    print(&text)
}

/// Returns `value` as JSON, without a trailing newline.
pub(crate) fn json(value: &impl Serialize) -> Result<String, CliError> {
    serde_json::to_string(value).map_err(|error| CliError::Output(io::Error::other(error)))
}

/// Writes and flushes one line of streaming output. Returns `false` if stdout has been closed.
pub(crate) fn print_line(line: &str) -> Result<bool, CliError> {
    let mut stdout = io::stdout().lock();
    match writeln!(stdout, "{line}").and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(CliError::Output(error)),
    }
}

/// Like [`print_line`], but writes `value` as JSON.
pub(crate) fn print_line_json(value: &impl Serialize) -> Result<bool, CliError> {
    print_line(&json(value)?)
}

/// Writes one line to stderr. Write errors are ignored, since there is nowhere to report them.
pub(crate) fn log(message: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr().lock(), "{message}");
}

/// Writes `text` to stderr without adding a newline.
pub(crate) fn log_verbatim(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Replaces control characters, so that untrusted text cannot send escape sequences to the
/// terminal.
pub(crate) fn printable(text: &str) -> Cow<'_, str> {
    if text.chars().any(char::is_control) {
        Cow::Owned(text.replace(char::is_control, "\u{fffd}"))
    } else {
        Cow::Borrowed(text)
    }
}

/// Returns `text`, or a dash if it is empty, so that every row of a table has all its columns.
pub(crate) fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// Formats a count with its noun, such as `1 server` or `2 servers`.
pub(crate) fn count<N: fmt::Display + From<u8> + PartialEq>(number: N, noun: &str) -> String {
    let ending = if number == N::from(1) { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

impl Color {
    pub(crate) fn on_stdout(self) -> bool {
        self.on(&io::stdout())
    }

    pub(crate) fn on_stderr(self) -> bool {
        self.on(&io::stderr())
    }

    fn on(self, stream: &impl IsTerminal) -> bool {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        match self {
            Self::Always => true,
            Self::Never => false,
            // `NO_COLOR` is specified at https://no-color.org.
            Self::Auto => {
                stream.is_terminal()
                    && !is_set("NO_COLOR")
                    && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_never_reach_the_terminal() {
        assert_eq!(printable("atm1 häuser"), "atm1 häuser");
        assert_eq!(printable("a\x1b[2Jb\nc"), "a\u{fffd}[2Jb\u{fffd}c");
    }
}
