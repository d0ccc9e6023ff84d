//! Shows the demo's progress: one updating line per step on a terminal, plain lines otherwise.

use std::io::{self, IsTerminal as _, Write};
use std::time::Instant;

use super::Output;

/// Maximum width of the progress line, so that it does not wrap on an 80-column terminal.
const LIVE_COLUMNS_MAX: usize = 79;

/// Carriage return and "erase in line" (ECMA-48 §8.3.41).
const ERASE: &str = "\r\x1b[K";

pub struct Screen {
    out: Box<dyn Write>,
    live: bool,
    begun: Instant,
    title: String,
}

impl Screen {
    /// Writes to standard output, or to standard error if the result is JSON.
    pub fn new(output: Output) -> Self {
        let (out, live): (Box<dyn Write>, bool) = match output {
            Output::Table => (Box::new(io::stdout()), io::stdout().is_terminal()),
            Output::Json => (Box::new(io::stderr()), io::stderr().is_terminal()),
        };
        Self {
            out,
            live,
            begun: Instant::now(),
            title: String::new(),
        }
    }

    pub(crate) fn step(&mut self, title: &str) {
        title.clone_into(&mut self.title);
        if self.live {
            self.progress("");
        } else {
            let head = self.head();
            self.line(&head);
        }
    }

    /// Shows what the current step is doing.
    pub(crate) fn progress(&mut self, text: &str) {
        if self.live {
            let line: String = format!("{}: {text}", self.head())
                .chars()
                .take(LIVE_COLUMNS_MAX)
                .collect();
            self.write(&format!("{ERASE}{line}"));
        } else if !text.is_empty() {
            self.line(&format!("            {text}"));
        }
    }

    /// Ends the current step.
    pub(crate) fn done(&mut self, held: bool, text: &str) {
        let word = if held { "ok" } else { "FAILED" };
        if self.live {
            let line = format!("{}: {text}", self.head());
            self.line(&format!("{line}  {word}"));
        } else {
            self.line(&format!("            {text}  {word}"));
        }
    }

    /// Prints a permanent line.
    pub(crate) fn line(&mut self, text: &str) {
        let erase = if self.live { ERASE } else { "" };
        self.write(&format!("{erase}{text}\n"));
    }

    fn head(&self) -> String {
        format!(
            "{:>5.1} s  {}",
            self.begun.elapsed().as_secs_f64(),
            self.title
        )
    }

    fn write(&mut self, text: &str) {
        // Ignore a closed pipe, so that the demo still finishes.
        let _ = self.out.write_all(text.as_bytes());
        let _ = self.out.flush();
    }
}
