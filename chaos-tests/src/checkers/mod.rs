//! The judgement over a history: one checker per promise, each a pure function from the events to a [`Verdict`] with evidence.
//!
//! A checker says "holds" only of what it has seen: without events of its kind it says so, and an
//! observation with holes proves nothing and is no success.

mod availability;
mod catch_up_barrier;
mod connections;
mod digests;
mod epochs;
mod leases;
mod single_owner;
#[cfg(test)]
mod testing;
mod verdict;
mod versions;

pub use availability::{Distribution, outages};
pub(crate) use availability::{fault_spans, silences};
pub(crate) use single_owner::check as check_single_owner;
pub use verdict::{Checker, FINDINGS_MAX, Finding, Moment, Outcome, Verdict, Verdicts};

use crate::history::{History, pairs};

/// How far instants of the observer and of an ATM may differ for the same moment: the kernel stamps a frame by the wall clock, which a
/// time server may slew by 0.5 ms per second between two measurements of its offset.
const CLOCK_TOLERANCE_NS: u64 = 1_000_000;

/// Judges `history`.
pub fn check_all(history: &History) -> Verdicts {
    let events = &history.events;
    let (versions, connections) = match pairs(events) {
        Ok(operations) => (
            versions::check(&operations),
            connections::check(events, &operations),
        ),
        Err(error) => {
            let impossible = |checker| Verdict::invalid(checker, error.to_string());
            (
                impossible(Checker::Versions),
                impossible(Checker::Connections),
            )
        }
    };
    Verdicts(vec![
        single_owner::check(events),
        leases::check(events),
        epochs::check(events),
        catch_up_barrier::check(events),
        digests::check(events),
        connections,
        versions,
        availability::check(history),
    ])
}
