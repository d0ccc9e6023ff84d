//! Checks P13. The status must not be OK while clients fail, and must return to OK after a fault.
//! Unless it says that a takeover would fail, the cluster must survive the loss of any one ATM.
//!
//! An operator may query any ATM, so the status counts as OK if any ATM reports OK.

use std::collections::{BTreeMap, BTreeSet};

use super::liveness::{first_faults, is_on_top, recovery_time};
use super::outages::{FaultSpan, charged, fault_spans, outages, series};
use super::verdict::{Checker, Findings, Verdict, seconds};
use crate::history::{History, Op};

const SECOND_NS: u64 = 1_000_000_000;

/// How long an ATM must have reported OK before a crash.
const OK_FOR_NS: u64 = 2 * SECOND_NS;

/// The time within which the cluster must detect a fault in a random schedule.
const NOTICE_NS: u64 = 5 * SECOND_NS;

/// The longest outage allowed after a kill in a random schedule. It exceeds 30 lease periods,
/// because this checker does not test speed.
const FAILOVER_NS_MAX: u64 = 5 * SECOND_NS;

/// The faults in a random schedule that the cluster must report if they leave it unable to survive
/// a kill.
const VISIBLE: [&str; 5] = ["bridge", "shatter", "hanging-fsync", "kill", "stop"];

/// One ATM's assessment of the cluster.
struct Report<'a> {
    t_ns: u64,
    atm: &'a str,
    ok: bool,
    promises_takeover: bool,
    summary: &'a str,
}

impl Report<'_> {
    fn moment(&self) -> (u64, String) {
        (self.t_ns, format!("{}: {}", self.atm, self.summary))
    }
}

fn reports(history: &History) -> Vec<Report<'_>> {
    let mut reports = Vec::new();
    for event in &history.events {
        if let Op::Assessment(said) = &event.op {
            reports.push(Report {
                t_ns: event.t_ns,
                atm: &said.atm,
                ok: said.ok,
                promises_takeover: said.promises_takeover(),
                summary: &said.summary,
            });
        }
    }
    reports
}

/// Checks that no ATM reports OK once it has had the time to notice an outage.
pub(super) fn is_true(history: &History) -> Verdict {
    let (spans, reports) = (fault_spans(history), reports(history));
    if first_faults(&spans).is_empty() || reports.is_empty() {
        return Verdict::nothing(Checker::StatusTrue);
    }
    let mut findings = Findings::default();
    for outage in outages(history) {
        let cause = spans.iter().find(|span| Some(span.id) == outage.fault);
        let Some(lasting) = cause.and_then(|span| span.lasting.as_ref()) else {
            continue;
        };
        // The cluster may detect the end of the outage just before a client is served again.
        let noticed = outage.from_ns + lasting.notice_ns()..outage.to_ns.saturating_sub(SECOND_NS);
        let is_wrong = |report: &&Report<'_>| report.ok && noticed.contains(&report.t_ns);
        let wrong: Vec<_> = reports
            .iter()
            .filter(is_wrong)
            .map(Report::moment)
            .collect();
        if !wrong.is_empty() {
            let (probe, out) = (&outage.probe, seconds(outage.length_ns()));
            let what = format!("the status was OK while {probe} failed for {out}");
            findings.add(what, wrong);
        }
    }
    let summary = format!("{} assessments", reports.len());
    findings.verdict(Checker::StatusTrue, summary)
}

/// Checks that every ATM reports OK soon after a lasting fault, if the cluster was OK before it.
pub(super) fn recovers(history: &History) -> Verdict {
    let (spans, reports) = (fault_spans(history), reports(history));
    let first = first_faults(&spans).first().map(|(span, _)| span.from_ns);
    let before = reports.iter().rfind(|it| Some(it.t_ns) < first);
    let is_judged = before.is_some_and(|report| report.ok);
    let Some((healed, deadline)) = recovery_time(&spans).filter(|_| is_judged) else {
        return Verdict::nothing(Checker::StatusRecovers);
    };
    let mut latest = BTreeMap::new();
    for report in reports.iter().filter(|report| report.t_ns <= deadline) {
        latest.insert(report.atm, report);
    }
    // A trial ends early once all ATMs report OK. A brief warning during its shutdown does not mean
    // that the deadline was missed.
    let has_ended_early = reports.iter().all(|report| report.t_ns <= deadline);
    let was_ok = |atm| {
        reports
            .iter()
            .any(|it| it.atm == atm && it.ok && it.t_ns >= healed)
    };
    let not_ok = latest.values().filter(|it| !it.ok || it.t_ns < healed);
    let mut findings = Findings::default();
    for report in not_ok.filter(|it| !(has_ended_early && was_ok(it.atm))) {
        let (atm, limit) = (report.atm, seconds(deadline - healed));
        let what = format!("{atm} did not report OK within {limit} after the fault");
        findings.add(what, [report.moment()]);
    }
    findings.verdict(Checker::StatusRecovers, format!("{} ATMs", latest.len()))
}

/// Checks that losing an ATM causes no outage longer than the bound, unless the status said so.
pub(super) fn survives_crash(history: &History) -> Verdict {
    let (spans, reports) = (fault_spans(history), reports(history));
    let outages = outages(history);
    let mut findings = Findings::default();
    let (mut after_ok, mut after_warning) = (0_u64, 0_u64);
    let is_evidence = |span: &&FaultSpan| is_on_top(span, &spans) || is_lone_kill(span, &spans);
    for crash in spans.iter().filter(is_evidence) {
        let before = crash.from_ns.saturating_sub(OK_FOR_NS)..crash.from_ns;
        let said = || reports.iter().filter(|it| before.contains(&it.t_ns));
        let warned: BTreeSet<_> = said()
            .filter(|it| !it.promises_takeover)
            .map(|it| it.atm)
            .collect();
        // An OK from before another fault had to be noticed says nothing about that fault.
        let others = spans.iter().filter(|it| is_random_and_in_force(it, crash));
        let noticed = others.map(|it| it.from_ns + NOTICE_NS).max();
        let ok = said().filter(|it| !warned.contains(it.atm) && Some(it.t_ns) >= noticed);
        let ok = Vec::from_iter(ok);
        if ok.is_empty() {
            after_warning += 1;
            continue;
        }
        after_ok += 1;
        let lasting = crash.lasting.as_ref();
        let bound_ns = lasting.map_or(FAILOVER_NS_MAX, |lasting| lasting.bound_ns);
        for (probe, out_ns) in charged(&outages, crash.id, (0, u64::MAX)) {
            if out_ns >= bound_ns && !lasting.is_some_and(|lasting| lasting.excuses(probe)) {
                let (out, target) = (seconds(out_ns), &crash.target);
                let what = format!(
                    "no status warned of it, but {probe} failed for {out} without {target}"
                );
                let said = ok.iter().map(|report| report.moment());
                findings.add(what, said.chain([(crash.from_ns, crash.fault.clone())]));
            }
        }
    }
    if after_ok == 0 || series(history).is_empty() {
        return Verdict::nothing(Checker::SurvivesCrash);
    }
    let summary = format!("{after_ok} crashes after OK, {after_warning} after a warning");
    findings.verdict(Checker::SurvivesCrash, summary)
}

/// Returns whether `other` is a fault of a random schedule that began before `crash`, and lasts.
fn is_random_and_in_force(other: &FaultSpan, crash: &FaultSpan) -> bool {
    other.lasting.is_none() && other.from_ns < crash.from_ns && crash.from_ns < other.to_ns
}

/// Returns whether `kill` can be checked. It must keep a single host down for long enough, and the
/// cluster must have had time to report any other fault around that time. The
/// schedules deliberately contain such kills.
fn is_lone_kill(kill: &FaultSpan, all: &[FaultSpan]) -> bool {
    let (from, to) = (kill.from_ns, kill.from_ns + FAILOVER_NS_MAX);
    let is_harmless = |other: &FaultSpan| {
        let is_apart = other.to_ns + OK_FOR_NS <= from || other.from_ns >= to;
        let is_known = VISIBLE.contains(&other.fault.as_str()) && other.from_ns + NOTICE_NS <= from;
        other.id == kill.id || is_apart || is_known
    };
    kill.fault == "kill"
        && kill.lasting.is_none()
        && !kill.target.contains(' ')
        && kill.to_ns >= to
        && all.iter().all(is_harmless)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::Outcome;
    use super::*;
    use crate::history::Assessment;
    use crate::testing::{History, judged};

    /// Returns a 70-second history without faults. The cluster reports OK except during `warned`,
    /// and answers probes except during `silent`. Both ranges are in seconds.
    fn history(warned: Range<u64>, silent: Range<u64>) -> History {
        let report = |second| {
            let report = Op::Assessment(Assessment {
                atm: "atm2".to_owned(),
                ok: !warned.contains(&second),
                ..Assessment::default()
            });
            (second * SECOND_NS, report)
        };
        History::default()
            .probes("web", 0..70_000, |ms| !silent.contains(&(ms / 1000)))
            .facts((0..70).map(report))
    }

    /// Like [`history`], with a kill from 10 s to 16 s.
    fn killed(warned: Range<u64>, silent: Range<u64>) -> History {
        history(warned, silent).fault(1, "kill", 10_000..16_000)
    }

    /// Like [`history`], with a lasting fault from 10 s to 40 s.
    fn deaf(warned: Range<u64>, silent: Range<u64>) -> History {
        history(warned, silent).lasting(1, "deaf", 10_000..40_000, &[])
    }

    fn crash_outcome(history: &History) -> Outcome {
        judged(Checker::SurvivesCrash, history).0
    }

    #[test]
    fn a_warning_excuses_a_failed_takeover_only_if_it_predicted_it() {
        for (kind, text, expected) in [
            (
                "KIND_NOTICE",
                "its syncs take over 250 ms",
                Outcome::Violated,
            ),
            (
                "KIND_NOTICE",
                "atm2 could not take over",
                Outcome::NothingToCheck,
            ),
            ("KIND_NO_SUCCESSOR", "", Outcome::NothingToCheck),
        ] {
            let warning = Op::Assessment(Assessment {
                problems: vec![(kind.to_owned(), text.to_owned())],
                ..Assessment::default()
            });
            let history = history(10..60, 30..50)
                .lasting(1, "slow-disk", 10_000..60_000, &[])
                .fact(29 * SECOND_NS, warning)
                .lasting(2, "crash", 30_000..50_000, &[]);
            assert_eq!(judged(Checker::SurvivesCrash, &history).0, expected);
        }
    }

    #[test]
    fn a_failover_after_ok_holds() {
        assert_eq!(crash_outcome(&killed(10..17, 11..13)), Outcome::Holds);
    }

    #[test]
    fn an_outage_after_ok_is_found_although_the_dying_atm_still_answered() {
        let (outcome, findings) = judged(Checker::SurvivesCrash, &killed(10..17, 11..16));
        assert_eq!(outcome, Outcome::Violated);
        assert!(findings[0].ends_with("without atm1"), "{findings:?}");
    }

    #[test]
    fn only_a_recent_warning_excuses_an_outage() {
        assert_eq!(
            crash_outcome(&killed(8..9, 11..16)),
            Outcome::NothingToCheck
        );
        assert_eq!(crash_outcome(&killed(0..8, 11..16)), Outcome::Violated);
    }

    #[test]
    fn a_fault_excuses_an_outage_unless_the_cluster_should_have_reported_it() {
        for (name, ms, expected) in [
            ("bridge", 4_000..16_000, Outcome::Violated),
            ("hanging-fsync", 4_000..16_000, Outcome::Violated),
            ("rogue", 1_000..5_000, Outcome::Violated),
            ("bridge", 8_000..16_000, Outcome::NothingToCheck),
            ("stop", 12_000..16_000, Outcome::NothingToCheck),
            ("rogue", 4_000..16_000, Outcome::NothingToCheck),
        ] {
            let history = killed(0..0, 11..16).fault(2, name, ms);
            assert_eq!(crash_outcome(&history), expected, "{name}");
        }
    }

    #[test]
    fn an_ok_counts_only_once_the_other_fault_had_to_be_noticed() {
        // The last report before the kill is at 9 s.
        for (from_ms, expected) in [(4_000, Outcome::Violated), (4_500, Outcome::NothingToCheck)] {
            let history = killed(0..0, 11..16).fault(2, "hanging-fsync", from_ms..16_000);
            assert_eq!(crash_outcome(&history), expected, "{from_ms}");
        }
    }

    #[test]
    fn a_kill_without_assessments_proves_nothing() {
        let history = History::default().fault(1, "kill", 10_000..16_000);
        assert_eq!(crash_outcome(&history), Outcome::NothingToCheck);
    }

    #[test]
    fn a_crash_on_top_of_a_lasting_fault_is_charged_with_its_own_outage() {
        let crashed = |silent| deaf(25..38, silent).lasting(2, "crash", 25_000..37_000, &[]);
        assert_eq!(crash_outcome(&crashed(25..27)), Outcome::Holds);
        assert_eq!(crash_outcome(&crashed(25..37)), Outcome::Violated);
        assert_eq!(judged(Checker::Served, &crashed(25..37)).0, Outcome::Holds);
    }

    #[test]
    fn the_status_has_five_seconds_to_notice_an_outage() {
        let outcome = |warned| judged(Checker::StatusTrue, &deaf(warned, 10..40)).0;
        assert_eq!(outcome(15..40), Outcome::Holds);
        assert_eq!(outcome(16..40), Outcome::Violated);
        assert_eq!(outcome(11..30), Outcome::Violated);
    }

    #[test]
    fn the_status_must_be_ok_twenty_seconds_after_the_fault() {
        let outcome = |warned| judged(Checker::StatusRecovers, &deaf(warned, 0..0)).0;
        assert_eq!(outcome(10..59), Outcome::Holds);
        assert_eq!(outcome(10..62), Outcome::Violated);
        assert_eq!(outcome(5..70), Outcome::NothingToCheck);
        assert_eq!(outcome(45..62), Outcome::Violated);
    }

    #[test]
    fn a_warning_at_the_early_end_of_a_trial_is_no_missed_deadline() {
        let outcome = |warned| {
            let history = history(warned, 0..0).lasting(1, "deaf", 10_000..66_000, &[]);
            judged(Checker::StatusRecovers, &history).0
        };
        assert_eq!(outcome(69..70), Outcome::Holds);
        assert_eq!(outcome(10..70), Outcome::Violated);
    }
}
