//! Waiting for a condition with a deadline.

use std::thread;
use std::time::{Duration, Instant};

use super::error::ClusterError;

/// Between two looks, at least: short against every interval under test.
const PAUSE: Duration = Duration::from_millis(5);
/// And at most.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Looks until `look` gives a value, at most for `limit`. `Err` of `look` is what was seen instead.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> Result<T, ClusterError> {
    let by = Instant::now() + limit;
    loop {
        let begun = Instant::now();
        match look() {
            Ok(value) => return Ok(value),
            Err(last) if Instant::now() >= by => {
                return Err(ClusterError::Late {
                    what: what.to_owned(),
                    limit,
                    last,
                });
            }
            // Whoever waits leaves the processor to those it waits for, whatever a look costs.
            Err(_) => thread::sleep((3 * begun.elapsed()).clamp(PAUSE, PAUSE_MAX)),
        }
    }
}

/// Looks until it `holds`, at most for `limit`.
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
