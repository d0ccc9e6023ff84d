//! The log: tracing to stderr, for people or as JSON lines.
//!
//! Invariant: nobody waits for whoever reads the log. Lines go into a bounded queue, and only the thread that writes them
//! meets a full disk, a closed pipe or a reader that has stopped. Not `tracing-appender`: it does not count lines that
//! could not be written, and what is queued cannot be flushed from a panic.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tracing::error;
use tracing_subscriber::EnvFilter;

use crate::settings::{LogFormat, Settings};

/// More than a start or a failover logs at once; about a megabyte.
const LINES_MAX: usize = 4096;

/// How long a process that ends waits for whoever reads its log.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The queue to the thread that writes, which lives as long as the process.
static LINES: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (lines, queue) = mpsc::sync_channel(LINES_MAX);
    // Without its thread the queue is closed, and every line counts as lost.
    let _ = thread::Builder::new()
        .name("stderr".into())
        .spawn(move || write_lines(&queue));
    lines
});

/// Lines in the queue, and the one that is being written.
static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);

/// Lines that nobody will read: the queue was full, or the system refused them.
static LOST: AtomicU64 = AtomicU64::new(0);

/// The end of the log, for `atmctl report`.
static RECENT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());
const RECENT_BYTES_MAX: usize = 256 << 10;

/// Returns the end of the log, whether or not it could be written.
pub(crate) fn recent() -> String {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    String::from_utf8_lossy(recent.make_contiguous()).into_owned()
}

/// Starts the log. Once per process; a second call changes nothing.
pub fn init(settings: &Settings) {
    // The filter was checked with the settings. Only naming the audit log turns that off.
    let filter = EnvFilter::try_new(format!("audit=info,{}", settings.log))
        .unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Line);
    let started = match settings.log_format {
        LogFormat::Text => log.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => log.json().try_init(),
    };
    if let Err(error) = started {
        tracing::debug!(%error, "the log was started before");
    }
}

/// Says something that no filter may hide, and that may come before the log is started.
pub(crate) fn say(text: fmt::Arguments<'_>) {
    queue(format!("{text}\n").into_bytes());
}

/// Waits until everything is written, for a second at most.
pub(crate) fn flush() {
    let end = Instant::now() + FLUSH_MAX;
    while UNWRITTEN.load(Ordering::Acquire) > 0 && Instant::now() < end {
        thread::sleep(Duration::from_millis(1));
    }
}

/// What tracing writes one event to.
struct Line;

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        queue(line.to_vec());
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        recent.extend(line);
        let excess = recent.len().saturating_sub(RECENT_BYTES_MAX);
        recent.drain(..excess);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn queue(line: Vec<u8>) {
    UNWRITTEN.fetch_add(1, Ordering::Relaxed);
    if LINES.try_send(line).is_err() {
        UNWRITTEN.fetch_sub(1, Ordering::Release);
        LOST.fetch_add(1, Ordering::Relaxed);
    }
}

fn write_lines(queue: &Receiver<Vec<u8>>) {
    let mut reported = 0;
    for line in queue {
        if io::stderr().write_all(&line).is_err() {
            LOST.fetch_add(1, Ordering::Relaxed);
        } else if UNWRITTEN.load(Ordering::Relaxed) == 1 {
            // The queue is empty, so this report finds room. Should it be lost all the same, the next one includes it.
            let lost = LOST.load(Ordering::Relaxed);
            if lost != reported {
                reported = lost;
                error!(lost, "lines of this log were lost since the start");
            }
        }
        UNWRITTEN.fetch_sub(1, Ordering::Release);
    }
}
