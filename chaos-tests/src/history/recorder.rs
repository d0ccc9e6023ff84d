//! Writes a history during a run.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{EVENTS_MAX, Event, HARNESS, HistoryError, Kind, Op, encode};
use crate::clock::monotonic_ns;
use crate::worker::lock;

/// Size of the write buffer: a few thousand events per system call.
const BUFFER_BYTES: usize = 1 << 20;

/// Writes events as lines from any thread. Clones write to the same history. Events that cannot be
/// written are counted and reported by [`finish`](Self::finish).
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
}

struct Shared {
    next_process: AtomicU64,
    sink: Mutex<Sink>,
}

struct Sink {
    to: Box<dyn Write + Send>,
    written: u64,
    refused: u64,
    error: Option<HistoryError>,
}

/// Some events could not be written, so the history proves nothing.
#[derive(Debug, thiserror::Error)]
#[error("the history is incomplete: {written} events were written, {refused} were not")]
pub struct RecordError {
    pub written: u64,
    pub refused: u64,
    #[source]
    pub first: HistoryError,
}

impl Recorder {
    /// Creates a history at `path`, replacing any existing file.
    pub fn create(path: &Path) -> Result<Self, HistoryError> {
        let file = File::create(path).map_err(|source| HistoryError::Io {
            what: format!("cannot create {}", path.display()),
            source,
        })?;
        Ok(Self::to(BufWriter::with_capacity(BUFFER_BYTES, file)))
    }

    /// Writes a history to `to`, which should be buffered.
    pub fn to(to: impl Write + Send + 'static) -> Self {
        let sink = Sink {
            to: Box::new(to),
            written: 0,
            refused: 0,
            error: None,
        };
        Self {
            shared: Arc::new(Shared {
                next_process: AtomicU64::new(HARNESS + 1),
                sink: Mutex::new(sink),
            }),
        }
    }

    /// Returns an unused process number.
    pub fn process(&self) -> u64 {
        self.shared.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that `process` begins `op`. Call this before sending anything.
    pub fn invoke(&self, process: u64, op: Op) {
        self.record(monotonic_ns(), process, Kind::Invoke, op);
    }

    /// Records that `op` of `process` took effect. Call this after receiving the whole reply.
    pub fn ok(&self, process: u64, op: Op) {
        self.record(monotonic_ns(), process, Kind::Ok, op);
    }

    /// Records that `op` of `process` had no effect and never will. If in doubt, use
    /// [`info`](Self::info).
    pub fn fail(&self, process: u64, op: Op) {
        self.record(monotonic_ns(), process, Kind::Fail, op);
    }

    /// Records that the outcome of `op` of `process` is unknown.
    pub fn info(&self, process: u64, op: Op) {
        self.record(monotonic_ns(), process, Kind::Info, op);
    }

    /// Records a fact at the current time.
    pub fn fact(&self, op: Op) {
        self.fact_at(monotonic_ns(), op);
    }

    /// Records a fact at the time `t_ns`.
    pub fn fact_at(&self, t_ns: u64, op: Op) {
        self.record(t_ns, HARNESS, Kind::Info, op);
    }

    /// Records any event. The events of one process are stored in call order.
    pub fn record(&self, t_ns: u64, process: u64, kind: Kind, op: Op) {
        let event = Event {
            t_ns,
            process,
            kind,
            op,
        };
        // The line number in errors is approximate, because other threads may write meanwhile.
        let text = encode(&event, self.sink().written + 1);
        self.sink().write(text);
    }

    /// Flushes the history and returns the number of events.
    pub fn finish(&self) -> Result<u64, RecordError> {
        let mut sink = self.sink();
        if let Err(source) = sink.to.flush() {
            sink.refuse(HistoryError::Io {
                what: "cannot write the end of the history".to_owned(),
                source,
            });
        }
        let (written, refused) = (sink.written, sink.refused);
        match sink.error.take() {
            None => Ok(written),
            Some(first) => Err(RecordError {
                written,
                refused,
                first,
            }),
        }
    }

    fn sink(&self) -> MutexGuard<'_, Sink> {
        lock(&self.shared.sink)
    }
}

impl Sink {
    fn write(&mut self, text: Result<Vec<u8>, HistoryError>) {
        let line = self.written + 1;
        if line > u64::try_from(EVENTS_MAX).unwrap_or(u64::MAX) {
            return self.refuse(HistoryError::TooMany);
        }
        let written = text.and_then(|text| {
            self.to.write_all(&text).map_err(|source| HistoryError::Io {
                what: format!("cannot write line {line} of the history"),
                source,
            })
        });
        match written {
            Ok(()) => self.written += 1,
            Err(error) => self.refuse(error),
        }
    }

    fn refuse(&mut self, error: HistoryError) {
        self.refused += 1;
        self.error.get_or_insert(error);
    }
}
