//! Checks P11 from the client's side: while one fault lasts, every address is served within a bound
//! and does not flap, and after the last fault every address is served again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::outages::{FaultSpan, charged, fault_spans, outages, series};
use super::verdict::{Checker, Findings, Verdict, seconds};
use crate::history::{History, Lasting, Op};

/// Maximum moves of an address per fault: a failover, and another if the successor is unfit.
const MOVES_MAX: usize = 2;

/// The minimum length of an outage that counts as flapping or as a failed recovery. A pause of the
/// test machine can cause shorter outages.
const FLAP_NS_MIN: u64 = 500_000_000;

/// The time limit for recovery in a history without a lasting fault.
const RECOVERY_NS_MAX: u64 = 30_000_000_000;

/// Returns the lasting faults that began while no other was in effect.
pub(super) fn first_faults(spans: &[FaultSpan]) -> Vec<(&FaultSpan, &Lasting)> {
    let first = spans.iter().filter(|span| !is_on_top(span, spans));
    first
        .filter_map(|span| Some((span, span.lasting.as_ref()?)))
        .collect()
}

/// Returns whether `span` began during a lasting fault.
pub(super) fn is_on_top(span: &FaultSpan, all: &[FaultSpan]) -> bool {
    let covers = |other: &FaultSpan| other.from_ns < span.from_ns && span.from_ns < other.to_ns;
    all.iter().any(|it| it.lasting.is_some() && covers(it))
}

/// Returns the end of the last fault and the recovery deadline. Returns `None` if there were no
/// faults or one has not ended.
pub(super) fn recovery_time(spans: &[FaultSpan]) -> Option<(u64, u64)> {
    let healed = spans.iter().map(|span| span.to_ns).max()?;
    let lasting = spans.iter().filter_map(|span| span.lasting.as_ref());
    let limit = lasting.map(Lasting::recovery_ns).max();
    let deadline = healed + limit.unwrap_or(RECOVERY_NS_MAX);
    let have_ended = spans.iter().all(|span| span.ended);
    have_ended.then_some((healed, deadline))
}

/// Checks that no lasting fault causes an outage longer than the fault's bound.
pub(super) fn served(history: &History) -> Verdict {
    let (spans, outages) = (fault_spans(history), outages(history));
    let (faults, probed) = (first_faults(&spans), series(history).len());
    if faults.is_empty() || probed == 0 {
        return Verdict::nothing(Checker::Served);
    }
    let mut findings = Findings::default();
    for (span, lasting) in &faults {
        for (probe, out_ns) in charged(&outages, span.id, (0, span.to_ns)) {
            if out_ns > lasting.bound_ns && !lasting.excuses(probe) {
                let (out, fault, target) = (seconds(out_ns), &span.fault, &span.target);
                findings.add(
                    format!("{probe} failed for {out} during {fault} of {target}"),
                    [(span.from_ns, "the fault".to_owned())],
                );
            }
        }
    }
    let summary = format!("{probed} services during {} lasting faults", faults.len());
    findings.verdict(Checker::Served, summary)
}

/// Checks that no address keeps moving or failing during a lasting fault.
pub(super) fn stable(history: &History) -> Verdict {
    let (spans, outages) = (fault_spans(history), outages(history));
    let faults = first_faults(&spans);
    if faults.is_empty() {
        return Verdict::nothing(Checker::Stable);
    }
    let (mut findings, mut moved) = (Findings::default(), 0);
    for (span, lasting) in faults {
        let starts = spans.iter().map(|other| other.from_ns);
        let until = starts
            .filter(|at| *at > span.from_ns)
            .fold(span.to_ns, u64::min);
        let mut changes = moves(history, span.from_ns, until);
        moved += changes.values().map(Vec::len).sum::<usize>();
        for outage in &outages {
            let counts = outage.fault == Some(span.id) && !lasting.excuses(&outage.probe);
            if counts && outage.length_between(0, until) >= FLAP_NS_MIN {
                let of_probe = changes.entry(outage.probe.clone()).or_default();
                of_probe.push((outage.from_ns, "an outage".to_owned()));
            }
        }
        for (subject, moments) in changes {
            if moments.len() > MOVES_MAX {
                let (count, fault) = (moments.len(), &span.fault);
                let what = format!("{subject} changed {count} times during {fault}");
                findings.add(what, moments);
            }
        }
    }
    findings.verdict(Checker::Stable, format!("{moved} moves"))
}

/// Returns each address's owner changes and route changes between `from_ns` and `to_ns`. Owner
/// changes are omitted for an address with a split brain.
pub fn moves(history: &History, from_ns: u64, to_ns: u64) -> BTreeMap<String, Vec<(u64, String)>> {
    let mut moves: BTreeMap<String, Vec<(u64, String)>> = BTreeMap::new();
    let mut routes: BTreeMap<IpAddr, &[String]> = BTreeMap::new();
    let (mut split, mut seen) = (BTreeSet::new(), BTreeSet::new());
    for event in &history.events {
        let (subject, at, to) = if let Op::ActivePeriod(period) = &event.op {
            // The first sight of an address is no move. A NAT gateway is seen only now and then.
            if seen.insert(period.vip) {
                continue;
            }
            (period.vip.to_string(), period.first_ns, period.atm.clone())
        } else if let Op::Route { address, hops } = &event.op
            && !hops.is_empty()
            && routes.insert(*address, hops).is_some_and(|old| old != hops)
        {
            (
                format!("the route to {address}"),
                event.t_ns,
                hops.join(" "),
            )
        } else {
            if let Op::SplitBrain(found) = &event.op {
                split.insert(found.vip.to_string());
            }
            continue;
        };
        if (from_ns..to_ns).contains(&at) {
            let of_subject = moves.entry(subject).or_default();
            of_subject.push((at, format!("moved to {to}")));
        }
    }
    moves.retain(|subject, _| !split.contains(subject));
    moves
}

/// Checks that every series of probes is answered again after the last fault.
pub(super) fn recovery(history: &History) -> Verdict {
    let time = recovery_time(&fault_spans(history));
    let Some((healed, deadline)) = time.filter(|_| !series(history).is_empty()) else {
        return Verdict::nothing(Checker::Recovery);
    };
    let mut findings = Findings::default();
    for outage in outages(history) {
        if outage.to_ns > deadline && outage.length_ns() >= FLAP_NS_MIN {
            let (probe, limit) = (&outage.probe, seconds(deadline - healed));
            findings.add(
                format!("{probe} still failed {limit} after the last fault"),
                [(healed, "the end of the last fault".to_owned())],
            );
        }
    }
    findings.verdict(Checker::Recovery, "after the last fault".to_owned())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::Outcome;
    use super::*;
    use crate::history::ActivePeriod;
    use crate::testing::{History, MS, judged};

    /// Returns a one-minute history with a fault from 5 s to 25 s. `web` fails during `out`.
    fn trial(out: &[Range<u64>]) -> History {
        History::default()
            .probes("web", 0..60_000, |ms| {
                !out.iter().any(|it| it.contains(&ms))
            })
            .lasting(1, "deaf", 5_000..25_000, &[])
    }

    fn outcome(checker: Checker, history: &History) -> Outcome {
        judged(checker, history).0
    }

    #[test]
    fn outages_of_one_fault_must_not_add_up_to_more_than_its_bound() {
        for (out, expected) in [
            ([5_000..9_000, 0..0], Outcome::Holds),
            ([5_000..25_000, 0..0], Outcome::Violated),
            ([5_000..11_000, 15_000..21_000], Outcome::Violated),
        ] {
            assert_eq!(outcome(Checker::Served, &trial(&out)), expected, "{out:?}");
        }
    }

    #[test]
    fn an_address_that_no_atm_could_serve_excuses_no_other() {
        let history = |failing: &'static str| {
            History::default()
                .probes("web", 0..30_000, |ms| failing != "web" || ms < 5_000)
                .probes("mail", 0..30_000, |ms| failing != "mail" || ms < 5_000)
                .lasting(1, "rogue", 5_000..25_000, &["mail"])
        };
        assert_eq!(outcome(Checker::Served, &history("mail")), Outcome::Holds);
        assert_eq!(outcome(Checker::Served, &history("web")), Outcome::Violated);
    }

    #[test]
    fn faults_that_do_not_last_say_nothing_about_being_served() {
        let history = History::default()
            .probes("web", 0..9_000, |ms| ms > 8_000)
            .fault(1, "kill", 0..8_000);
        assert_eq!(outcome(Checker::Served, &history), Outcome::NothingToCheck);
        assert_eq!(outcome(Checker::Recovery, &history), Outcome::Holds);
    }

    #[test]
    fn three_outages_or_moves_are_flapping() {
        let out = [5_000..6_000, 10_000..11_000, 15_000..16_000];
        assert_eq!(outcome(Checker::Stable, &trial(&out[..2])), Outcome::Holds);
        assert_eq!(outcome(Checker::Stable, &trial(&out)), Outcome::Violated);
        let period = |n: u64| {
            let period = ActivePeriod {
                vip: [10, 1, 0, 100].into(),
                atm: format!("atm{}", n % 2),
                first_ns: n * 6_000 * MS,
                last_ns: (n + 1) * 6_000 * MS - 1,
                frames: 1,
            };
            (period.last_ns, Op::ActivePeriod(Box::new(period)))
        };
        let route = |n: u64| {
            let (address, hops) = ([10, 1, 0, 100].into(), vec![format!("atm{}", n % 2)]);
            (n * 6_000 * MS, Op::Route { address, hops })
        };
        for fact in [&period as &dyn Fn(u64) -> (u64, Op), &route] {
            let with_moves = |count| trial(&[]).facts((0..=count).map(fact));
            assert_eq!(outcome(Checker::Stable, &with_moves(2)), Outcome::Holds);
            assert_eq!(outcome(Checker::Stable, &with_moves(3)), Outcome::Violated);
        }
    }

    #[test]
    fn a_service_that_does_not_come_back_is_found() {
        let until = |ms| outcome(Checker::Recovery, &trial(&[5_000..ms, 0..0]));
        assert_eq!(until(40_000), Outcome::Holds);
        assert_eq!(until(60_000), Outcome::Violated);
    }

    #[test]
    fn a_service_that_comes_back_and_fails_again_has_not_recovered() {
        let again = |time| outcome(Checker::Recovery, &trial(&[5_000..6_000, time]));
        assert_eq!(again(32_000..36_000), Outcome::Holds);
        assert_eq!(again(32_000..47_000), Outcome::Violated);
        assert_eq!(again(55_000..60_000), Outcome::Violated);
    }
}
