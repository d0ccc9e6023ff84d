//! Checks P13: if the cluster has reported OK for some seconds, it survives the loss of any ATM.
//!
//! A kill counts as evidence only if nothing else can explain an outage. The
//! [schedules](crate::nemesis::generate) contain such kills on purpose.

use super::availability::{FaultSpan, fault_spans};
use super::verdict::{Checker, Findings, Verdict, seconds};
use crate::history::{History, Kind, Op};

const SECOND_NS: u64 = 1_000_000_000;

/// How long the cluster must have reported OK before the kill.
const OK_FOR_NS: u64 = 2 * SECOND_NS;

/// The time that the cluster has to notice a fault.
const NOTICE_NS: u64 = 5 * SECOND_NS;

/// The service must be back this long after the kill. That is over 30 leases, because this checker
/// does not judge speed.
const FAILOVER_NS_MAX: u64 = 5 * SECOND_NS;

/// The killed ATM may still answer probes for this long after the fault is recorded.
const DYING_NS: u64 = SECOND_NS / 2;

/// The faults that the cluster must report if they matter. It cannot see most others, such as a
/// client's stale neighbour entry.
const VISIBLE: [&str; 5] = ["bridge", "shatter", "hanging-fsync", "kill", "stop"];

pub(super) fn check(history: &History) -> Verdict {
    let (mut reports, mut probes) = (Vec::new(), Vec::new());
    for event in &history.events {
        if let Op::Assessment { ok, summary, .. } = &event.op {
            reports.push((event.t_ns, *ok, summary));
        } else if let Op::Probe(probe) = &event.op {
            let sent = event.t_ns.saturating_sub(probe.latency_ns);
            probes.push((sent, event.kind == Kind::Ok));
        }
    }
    let spans = fault_spans(history);
    let mut findings = Findings::default();
    let (mut after_ok, mut after_warning) = (0_u64, 0_u64);
    for kill in spans.iter().filter(|span| is_lone_kill(span, &spans)) {
        let before = kill.from_ns.saturating_sub(OK_FOR_NS)..kill.from_ns;
        let said: Vec<_> = reports.iter().filter(|it| before.contains(&it.0)).collect();
        let after = kill.from_ns + DYING_NS..kill.from_ns + FAILOVER_NS_MAX;
        let mut sent = probes.iter().filter(|it| after.contains(&it.0)).peekable();
        if said.is_empty() || sent.peek().is_none() {
            continue;
        }
        if said.iter().any(|(_, ok, _)| !ok) {
            after_warning += 1;
            continue;
        }
        after_ok += 1;
        if !sent.any(|(_, answered)| *answered) {
            let what = format!(
                "the cluster reported OK, but served nobody for {} after {} was killed",
                seconds(FAILOVER_NS_MAX),
                kill.target
            );
            let said = said
                .iter()
                .map(|(t_ns, _, why)| (*t_ns, format!("OK: {why}")));
            findings.add(what, said.chain([(kill.from_ns, "the kill".to_owned())]));
        }
    }
    if after_ok == 0 {
        return Verdict::nothing(Checker::OkMeansOk);
    }
    let summary = format!(
        "{} assessments; {after_ok} kills after OK, {after_warning} after a warning",
        reports.len()
    );
    findings.verdict(Checker::OkMeansOk, summary)
}

/// Returns whether `kill` takes one host away for long enough to judge, and every other fault
/// around it is one that the cluster has had time to report.
fn is_lone_kill(kill: &FaultSpan, all: &[FaultSpan]) -> bool {
    let (from, to) = (kill.from_ns, kill.from_ns + FAILOVER_NS_MAX);
    let is_harmless = |other: &FaultSpan| {
        let is_apart = other.to_ns + OK_FOR_NS <= from || other.from_ns >= to;
        let is_known = VISIBLE.contains(&other.fault.as_str()) && other.from_ns + NOTICE_NS <= from;
        other.id == kill.id || is_apart || is_known
    };
    kill.fault == "kill"
        && !kill.target.contains(' ')
        && kill.to_ns >= to
        && all.iter().all(is_harmless)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::Outcome;
    use super::*;
    use crate::checkers::testing::{History, judged};
    use crate::history::{FaultStart, Probe};

    /// Thirty seconds in which atm1 is killed from 10 s to 16 s. The cluster reports OK except in
    /// the seconds `warned`, and answers probes except in the seconds `silent`.
    fn history(warned: Range<u64>, silent: Range<u64>) -> History {
        let history = (0..30).fold(History::default(), |history, second| {
            let report = Op::Assessment {
                atm: "atm2".to_owned(),
                ok: !warned.contains(&second),
                summary: String::new(),
            };
            let probe = Op::Probe(Probe {
                probe: "connect".to_owned(),
                latency_ns: 0,
            });
            let kind = if silent.contains(&second) {
                Kind::Fail
            } else {
                Kind::Ok
            };
            let at = second * SECOND_NS;
            history.fact(at, report).event(at, 0, kind, probe)
        });
        fault(history, 1, "kill", 10..16)
    }

    fn fault(history: History, id: u64, fault: &str, seconds: Range<u64>) -> History {
        let start = FaultStart {
            id,
            fault: fault.to_owned(),
            target: "atm1".to_owned(),
            ..FaultStart::default()
        };
        history
            .fact(seconds.start * SECOND_NS, Op::FaultStart(Box::new(start)))
            .fact(seconds.end * SECOND_NS, Op::FaultStop { id })
    }

    fn outcome(history: &History) -> Outcome {
        judged(Checker::OkMeansOk, history).0
    }

    #[test]
    fn a_failover_after_ok_holds() {
        assert_eq!(outcome(&history(10..17, 11..13)), Outcome::Holds);
    }

    #[test]
    fn an_outage_after_ok_is_found_although_the_dying_atm_still_answered() {
        let (outcome, findings) = judged(Checker::OkMeansOk, &history(10..17, 11..16));
        assert_eq!(outcome, Outcome::Violated);
        assert!(
            findings[0].ends_with("after atm1 was killed"),
            "{findings:?}"
        );
    }

    #[test]
    fn only_a_recent_warning_excuses_an_outage() {
        assert_eq!(outcome(&history(8..9, 11..16)), Outcome::NothingToCheck);
        assert_eq!(outcome(&history(0..8, 11..16)), Outcome::Violated);
    }

    #[test]
    fn a_fault_excuses_an_outage_unless_the_cluster_should_have_reported_it() {
        for (name, seconds, expected) in [
            ("bridge", 4..16, Outcome::Violated),
            ("hanging-fsync", 4..16, Outcome::Violated),
            ("rogue", 1..5, Outcome::Violated),
            ("bridge", 8..16, Outcome::NothingToCheck),
            ("stop", 12..16, Outcome::NothingToCheck),
            ("rogue", 4..16, Outcome::NothingToCheck),
        ] {
            let history = fault(history(0..0, 11..16), 2, name, seconds);
            assert_eq!(outcome(&history), expected, "{name}");
        }
    }

    #[test]
    fn a_kill_without_assessments_proves_nothing() {
        let history = fault(History::default(), 1, "kill", 10..16);
        assert_eq!(outcome(&history), Outcome::NothingToCheck);
    }
}
