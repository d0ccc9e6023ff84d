//! The progress line of a run.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::workload::Progress;

/// Interval between lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// Writes a run's progress to standard error.
#[derive(Debug)]
pub(super) struct Screen {
    begun: Instant,
    time: Duration,
    is_terminal: bool,
    last: Option<Instant>,
}

impl Screen {
    pub(super) fn new(time: Duration) -> Self {
        Self {
            begun: Instant::now(),
            time,
            is_terminal: io::stderr().is_terminal(),
            last: None,
        }
    }

    pub(super) fn show(&mut self, faults: &str, progress: &Progress) {
        if !self.is_terminal && self.last.is_some_and(|last| last.elapsed() < LINE_INTERVAL) {
            return;
        }
        self.last = Some(Instant::now());
        let line = line(self.begun.elapsed(), self.time, faults, progress);
        // Ignore a closed pipe.
        let _ = if self.is_terminal {
            write!(io::stderr(), "\r\x1b[K{line}")
        } else {
            writeln!(io::stderr(), "{line}")
        };
    }

    pub(super) fn end(&self) {
        if self.is_terminal {
            let _ = writeln!(io::stderr());
        }
    }
}

fn line(elapsed: Duration, time: Duration, faults: &str, progress: &Progress) -> String {
    let Progress {
        operations,
        connections,
        broken,
        outages,
        outage,
    } = progress;
    let clock = |time: Duration| {
        let seconds = time.as_secs();
        format!("{}:{:02}", seconds / 60, seconds % 60)
    };
    let faults = if faults.is_empty() { "-" } else { faults };
    let now = if *outage { ", out now" } else { "" };
    let broken = if *broken == 0 {
        String::new()
    } else {
        format!(" ({broken} broken)")
    };
    format!(
        "{} of {}  faults: {faults}  operations {operations}  connections {connections}{broken}  outages {outages}{now}",
        clock(elapsed),
        clock(time)
    )
}
