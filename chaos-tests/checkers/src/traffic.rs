//! Checks P15 by what the clients of everyday traffic got.
//!
//! A fault excuses a failed request, because the probes judge the length of its outage. Nothing
//! excuses the loss of an open connection, and planned work excuses only what it declares.

use std::collections::BTreeMap;

use crate::history::{Failure, History, Op};
use crate::outages::{SETTLE_NS, fault_spans};
use crate::verdict::{Checker, Findings, Verdict};

/// Returns a verdict for each check that the traffic has observed.
pub(super) fn check(history: &History) -> Vec<Verdict> {
    let faults = fault_spans(history);
    let is_excused = |Failure {
                          checker, time_ns, ..
                      }: &Failure| {
        matches!(
            checker,
            Checker::NewServed | Checker::FloatingKept | Checker::Bursts
        ) && faults.iter().any(|fault| {
            let lasting = fault.lasting.as_ref();
            let recovery_ns = lasting.map_or(SETTLE_NS, |it| it.recovery_ns());
            lasting.is_none_or(|it| !it.enforced.contains(checker))
                && fault.from_ns <= time_ns.end
                && time_ns.start <= fault.to_ns + recovery_ns
        })
    };
    let mut checks: BTreeMap<Checker, (u64, Vec<&Failure>)> = BTreeMap::new();
    for event in &history.events {
        if let Op::Traffic(tally) = &event.op {
            for (checker, count) in &tally.observed {
                checks.entry(*checker).or_default().0 += count;
            }
            for failure in tally.failures.iter().filter(|it| !is_excused(it)) {
                checks.entry(failure.checker).or_default().1.push(failure);
            }
        }
    }
    let judge = |(checker, (observed, failures)): (Checker, (u64, Vec<&Failure>))| {
        let mut findings = Findings::default();
        for Failure { time_ns, what, .. } in &failures {
            findings.add(what.clone(), [(time_ns.end, "noticed".to_owned())]);
        }
        findings.verdict(checker, format!("{} of {observed} failed", failures.len()))
    };
    checks.into_iter().map(judge).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Outcome::{Holds, Violated};
    use crate::history::{Lasting, Tally};
    use crate::testing::{History, MS, judged};

    #[test]
    fn a_fault_excuses_only_the_requests_of_its_time() {
        for (checker, at_ms, expected) in [
            (Checker::NewServed, 8_000, Violated),
            (Checker::NewServed, 9_500, Holds),
            (Checker::Bursts, 14_000, Holds),
            (Checker::Bursts, 17_000, Violated),
            (Checker::OpenKept, 10_500, Violated),
        ] {
            let mut tally = Tally::default();
            tally.record(
                checker,
                at_ms * MS..(at_ms + 1000) * MS,
                Some("lost".into()),
            );
            let history = History::default().fault(1, "crash", 10_000..11_000);
            let history = history.fact(20_000 * MS, Op::Traffic(Box::new(tally)));
            assert_eq!(judged(checker, &history).0, expected, "{checker} {at_ms}");
        }
    }

    #[test]
    fn planned_work_excuses_no_check_that_it_enforces() {
        for (checker, expected) in [
            (Checker::NewServed, Violated),
            (Checker::FloatingKept, Holds),
        ] {
            let mut tally = Tally::default();
            tally.record(checker, 2000 * MS..3000 * MS, Some("lost".into()));
            let lasting = Lasting {
                enforced: vec![Checker::NewServed],
                ..Lasting::default()
            };
            let history = History::default().span(1, "restart", 1000..9000, Some(lasting));
            let history = history.fact(9000 * MS, Op::Traffic(Box::new(tally)));
            assert_eq!(judged(checker, &history).0, expected, "{checker}");
        }
    }
}
