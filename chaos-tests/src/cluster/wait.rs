//! Polls for a condition with a deadline.

use std::thread;
use std::time::{Duration, Instant};

use super::error::ClusterError;

/// Shortest pause between polls, well below any interval under test.
const PAUSE: Duration = Duration::from_millis(5);
/// Longest pause between polls.
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// Calls `poll` until it returns `Ok`, for at most `limit`. The timeout error includes the last
/// `Err`.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut poll: impl FnMut() -> Result<T, String>,
) -> Result<T, ClusterError> {
    let started = Instant::now();
    loop {
        let begun = Instant::now();
        match poll() {
            Ok(value) => return Ok(value),
            Err(last) if started.elapsed() >= limit => {
                return Err(ClusterError::Late {
                    what: what.to_owned(),
                    limit,
                    last,
                });
            }
            // A poll often starts half a dozen processes. Back off in proportion to its cost and to
            // the time waited, to leave the CPU to the daemons.
            Err(_) => {
                let pause = (3 * begun.elapsed()).max(started.elapsed() / 8);
                thread::sleep(pause.clamp(PAUSE, PAUSE_MAX));
            }
        }
    }
}

/// Polls until `holds` returns `true`, for at most `limit`.
pub fn eventually(
    what: &str,
    limit: Duration,
    mut holds: impl FnMut() -> bool,
) -> Result<(), ClusterError> {
    wait_until(what, limit, || {
        holds()
            .then_some(())
            .ok_or_else(|| "it does not hold".to_owned())
    })
}

/// Waits until the file at `path` exists and contains `text`.
pub fn wait_for_text(
    path: &std::path::Path,
    text: &str,
    limit: Duration,
) -> Result<(), ClusterError> {
    wait_until(text, limit, || {
        let found = std::fs::read_to_string(path).unwrap_or_default();
        found.contains(text).then_some(()).ok_or(found)
    })
}
