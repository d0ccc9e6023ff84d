//! Checkers, as in Jepsen: one pure function per promise, from a history to a [`Verdict`] with
//! evidence.
//!
//! A checker passes only on evidence. It reports when the history has no relevant events, and an
//! incomplete capture makes its verdict invalid.

mod catch_up_barrier;
mod connections;
mod digests;
mod epochs;
pub mod history;
mod known;
mod leases;
mod liveness;
mod outages;
mod single_owner;
mod status;
pub mod testing;
mod traffic;
mod verdict;
mod versions;

pub use known::KnownFailures;
pub use liveness::moves;
pub use outages::{
    Distribution, FaultSpan, Outage, STEADY_PROBES, Sample, answered_shares, charged,
    client_stall_ns, failing_times, fault_spans, outages, outages_by_fault, series,
};
pub use single_owner::check as check_single_owner;
pub use verdict::{Checker, FINDINGS_MAX, Finding, Moment, Outcome, Verdict, Verdicts};

use crate::history::{History, pairs};

/// The allowed difference between the observer's and an ATM's timestamps for the same instant.
/// Frames carry wall-clock timestamps, and NTP may slew that clock by 0.5 ms per second.
const CLOCK_TOLERANCE_NS: u64 = 1_000_000;

/// Runs all checkers on `history`.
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
    let mut verdicts = vec![
        single_owner::check(events),
        leases::check(events),
        epochs::check(events),
        catch_up_barrier::check(events),
        digests::check(events),
        connections,
        versions,
        liveness::served(history),
        liveness::stable(history),
        liveness::recovery(history),
        status::is_true(history),
        status::recovers(history),
        status::survives_crash(history),
    ];
    verdicts.extend(traffic::check(history));
    Verdicts(verdicts)
}
