//! The rule by which services share a table or a queue (ADR-0016).

use crate::planted::{self, Bug};

/// The last 1/`RESERVE` of a resource is kept for the services that have less than an equal share.
pub const RESERVE: usize = 16;

/// Returns how much of `capacity` may be in use for one of `services`, which has `own`, to get
/// more.
#[must_use]
pub fn limit(capacity: usize, own: usize, services: usize) -> usize {
    match services <= 1 || own.saturating_mul(services) < capacity || planted::is(Bug::NoReserve) {
        true => capacity,
        false => capacity - capacity / RESERVE,
    }
}
