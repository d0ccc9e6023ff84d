//! Histories as files of JSON lines.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use super::event::{Event, HARNESS, Kind};
use super::op::Op;

/// The maximum line length for reading and writing. A listing of 100,000 connections takes 9 MB.
pub const LINE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of events read or written. Each takes 100 bytes in memory and somewhat more on
/// disk, about 1 GB in total. An hour at 1000 probes a second yields 3.6 million.
pub const EVENTS_MAX: usize = 8_000_000;

/// A history in recording order, which is exact within a process and approximate between processes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    pub events: Vec<Event>,
}

/// An error in reading or writing a history.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("{what}")]
    Io {
        what: String,
        #[source]
        source: io::Error,
    },
    #[error("line {line} of the history is not an event")]
    Malformed {
        line: u64,
        #[source]
        source: serde_json::Error,
    },
    #[error("line {line} of the history has more than {LINE_BYTES_MAX} bytes")]
    TooLong { line: u64 },
    #[error("line {line} of the history is cut off")]
    CutOff { line: u64 },
    #[error("the history has more than {EVENTS_MAX} events")]
    TooMany,
}

impl History {
    /// Reads the file at `path`.
    pub fn read(path: &Path) -> Result<Self, HistoryError> {
        let file = File::open(path).map_err(|source| HistoryError::Io {
            what: format!("cannot open {}", path.display()),
            source,
        })?;
        Self::read_from(BufReader::with_capacity(1 << 20, file))
    }

    /// Reads a whole history, skipping empty lines.
    pub fn read_from(mut from: impl BufRead) -> Result<Self, HistoryError> {
        let mut events = Vec::new();
        let mut text = Vec::new();
        for line in 1.. {
            text.clear();
            let limit = u64::try_from(LINE_BYTES_MAX).unwrap_or(u64::MAX) + 1;
            from.by_ref()
                .take(limit)
                .read_until(b'\n', &mut text)
                .map_err(|source| HistoryError::Io {
                    what: format!("cannot read line {line} of the history"),
                    source,
                })?;
            match text.split_last() {
                None => break,
                Some((b'\n', content)) => {
                    if content.trim_ascii().is_empty() {
                        continue;
                    }
                    if events.len() == EVENTS_MAX {
                        return Err(HistoryError::TooMany);
                    }
                    let event = serde_json::from_slice(content)
                        .map_err(|source| HistoryError::Malformed { line, source })?;
                    events.push(event);
                }
                Some(_) if text.len() > LINE_BYTES_MAX => {
                    return Err(HistoryError::TooLong { line });
                }
                Some(_) => return Err(HistoryError::CutOff { line }),
            }
        }
        Ok(Self { events })
    }

    /// Adds a fact.
    pub fn fact(&mut self, t_ns: u64, op: Op) {
        self.record(t_ns, HARNESS, Kind::Info, op);
    }

    /// Adds any event.
    pub fn record(&mut self, t_ns: u64, process: u64, kind: Kind, op: Op) {
        self.events.push(Event {
            t_ns,
            process,
            kind,
            op,
        });
    }

    /// Returns the times of the first and last events.
    pub fn span(&self) -> Option<(u64, u64)> {
        let times = || self.events.iter().map(|event| event.t_ns);
        Some((times().min()?, times().max()?))
    }
}

/// Encodes `event` as one line, including the newline.
pub fn encode(event: &Event, line: u64) -> Result<Vec<u8>, HistoryError> {
    let mut text =
        serde_json::to_vec(event).map_err(|source| HistoryError::Malformed { line, source })?;
    if text.len() >= LINE_BYTES_MAX {
        return Err(HistoryError::TooLong { line });
    }
    text.push(b'\n');
    Ok(text)
}
