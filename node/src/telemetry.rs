//! Writes the log to stderr, as text or JSON lines.
//!
//! Invariant: logging never blocks. Lines go into a bounded queue, so a full disk, closed pipe or
//! stalled reader affects only the writer thread. `tracing-appender` is not used because it does
//! not count failed writes and cannot be flushed during a panic. `tracing-journald` is not
//! used because it waits for the journal, whose disk may hang.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};
use std::{env, fmt, thread};

use parking_lot::Mutex;
use tracing::{Level, Metadata, error};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::settings::{LogFormat, Settings};

/// The capacity of the log queue in lines, about a megabyte in total. It holds the burst of lines
/// from a startup or failover.
const LINES_MAX: usize = 4096;

/// How long an exiting process waits for its log to be written.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The queue to the writer thread, which runs for the life of the process.
static LINES: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (lines, queue) = mpsc::sync_channel(LINES_MAX);
    // If the thread cannot start, the queue closes and every line is counted as lost.
    let _ = thread::Builder::new()
        .name("stderr".into())
        .spawn(move || write_lines(&queue));
    lines
});

/// True if stderr is connected to the journal. A child that has redirected its stderr inherits the
/// variable, so its device and inode must match (systemd.exec(5)).
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let own = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    own.is_ok_and(|own| env::var("JOURNAL_STREAM") == Ok(own))
});

/// The number of lines that are queued or being written.
static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);

/// The number of lines dropped because the queue was full or the write failed.
static LOST: AtomicU64 = AtomicU64::new(0);

/// The most recent log output, kept for `atmctl report`.
static RECENT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());
const RECENT_BYTES_MAX: usize = 256 << 10;

/// Returns the most recent log output, including lines that could not be written.
pub(crate) fn recent() -> String {
    let mut recent = RECENT.lock();
    String::from_utf8_lossy(recent.make_contiguous()).into_owned()
}

/// Initializes logging. Calls after the first have no effect.
pub fn init(settings: &Settings) {
    // The filter was validated when the settings were loaded. The audit log stays enabled unless
    // the filter overrides the `audit` target.
    let filter = EnvFilter::try_new(format!("audit=info,{}", settings.log))
        .unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(QueueWriter(Level::INFO));
    let started = match settings.log_format {
        LogFormat::Text => log.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => log.json().try_init(),
    };
    if let Err(error) = started {
        tracing::debug!(%error, "the log was started before");
    }
}

/// Writes an error to stderr, bypassing the log filter. Works before [`init`].
pub(crate) fn print_line(text: fmt::Arguments<'_>) {
    queue(Level::ERROR, format!("{text}\n").as_bytes());
}

/// Waits up to one second for all queued lines to be written.
pub(crate) fn flush() {
    let end = Instant::now() + FLUSH_MAX;
    while UNWRITTEN.load(Ordering::Acquire) > 0 && Instant::now() < end {
        thread::sleep(Duration::from_millis(1));
    }
}

/// The writer that tracing calls once per event.
#[derive(Clone, Copy)]
struct QueueWriter(Level);

impl MakeWriter<'_> for QueueWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(*event.level())
    }
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        queue(self.0, line);
        let mut recent = RECENT.lock();
        recent.extend(line);
        let excess = recent.len().saturating_sub(RECENT_BYTES_MAX);
        recent.drain(..excess);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn queue(level: Level, text: &[u8]) {
    let line = match *IS_JOURNAL {
        true => add_priority(level, text),
        false => text.to_vec(),
    };
    UNWRITTEN.fetch_add(1, Ordering::Relaxed);
    if LINES.try_send(line).is_err() {
        UNWRITTEN.fetch_sub(1, Ordering::Release);
        LOST.fetch_add(1, Ordering::Relaxed);
    }
}

/// Begins each line with the syslog priority, which the journal takes off again (sd-daemon(3)).
fn add_priority(level: Level, text: &[u8]) -> Vec<u8> {
    let priority: &[u8] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| [priority, line].concat()).collect()
}

fn write_lines(queue: &Receiver<Vec<u8>>) {
    let mut reported = 0;
    for line in queue {
        if io::stderr().write_all(&line).is_err() {
            LOST.fetch_add(1, Ordering::Relaxed);
        } else if UNWRITTEN.load(Ordering::Relaxed) == 1 {
            // The queue is empty, so this message fits. The count is cumulative in case the message
            // is lost too.
            let lost = LOST.load(Ordering::Relaxed);
            if lost != reported {
                reported = lost;
                error!(lost, "log lines lost since startup");
            }
        }
        UNWRITTEN.fetch_sub(1, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_a_message_has_its_priority() {
        assert_eq!(add_priority(Level::WARN, b"a\n<0>b\n"), b"<4>a\n<4><0>b\n");
    }
}
