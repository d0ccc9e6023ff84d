//! Summarizes a trial in a few figures.

use checkers::{
    Checker, Outage, Outcome, charged, client_stall_ns, fault_spans, moves, outages, series,
};
use serde::{Deserialize, Serialize};

use super::Seen;
use crate::history::{History, Lasting, Op};
use crate::lines;
use crate::observer::SPLIT_BRAINS_MAX;
use crate::run::Judgement;

/// An outage or split brain seen this close to a fault's end counts as lasting until the end.
const END_NS: u64 = 250_000_000;

/// The result of one trial. Outages refer to the worst-affected service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// CLOCK_MONOTONIC at the start of the fault.
    pub fault_at_ns: u64,
    /// The total outage while the fault lasted.
    pub outage_ns: u64,
    /// Whether the outage was unavoidable because no ATM could serve any address. If so, it does
    /// not fail any check.
    pub is_excused: bool,
    /// Whether clients still failed when the fault ended.
    pub outage_to_the_end: bool,
    /// The total outage after the fault had ended.
    pub heal_outage_ns: u64,
    /// The longest outage caused by a crash during the fault, or `None` if there was no such crash.
    pub crash_outage_ns: Option<u64>,
    /// The number of times that an address or its route moved while the fault lasted.
    pub moves: usize,
    /// The time from the first sign of a split brain to the last, or `None` if there was none.
    pub split_brain_ns: Option<u64>,
    pub split_brain_to_the_end: bool,
    /// The results for connections on which the client sends, and for those on which the server
    /// sends.
    pub connections: [Survival; 2],
    /// The status before the fault, if it was not OK. In that case the status checks are
    /// inconclusive.
    pub standing_warning: Option<String>,
    /// The status of each ATM during the fault, or `None` if the product reports no status.
    pub status: Option<String>,
    /// Whether the deployment was healthy again after the fault.
    pub has_recovered: bool,
    /// False if the machine was so busy that the observer missed frames, or the client stalled for
    /// more than a fifth of the time to notice an outage.
    pub is_valid: bool,
    /// The names of the checkers that did not pass, and `panic` if a daemon panicked.
    pub failed: Vec<String>,
    /// The first finding for each entry in `failed`.
    pub findings: Vec<String>,
}

/// The outcome for the connections that were open before the fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survival {
    pub open: usize,
    /// Connections that closed normally, with no line lost, repeated or reordered.
    pub alive: usize,
    /// The median, over the surviving connections, of each one's longest stall. A stall includes
    /// the normal interval between lines.
    pub stall_ms: Option<u64>,
}

/// The kind of product under test, which determines how a trial is evaluated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Judged {
    Atm,
    /// A competing product. Its split brain counts only during the fault, and only if clients can
    /// see it. The observer also captures frames from an isolated host, but only ATM promises not
    /// to send those.
    Peer {
        is_isolated: bool,
    },
}

impl Report {
    pub(super) fn new(
        history: &History,
        judgement: &Judgement,
        judged: Judged,
        seen: Seen,
        connections: Vec<[lines::Report; 2]>,
    ) -> Self {
        let mut report = Self {
            connections: [0, 1].map(|side| Survival::new(connections.iter().map(|it| &it[side]))),
            standing_warning: seen.standing_warning,
            status: seen.status,
            has_recovered: seen.has_recovered,
            ..Self::default()
        };
        report.measure(history, judged);
        let is_harmless = report.split_brain_ns.is_none() && judged != Judged::Atm;
        for verdict in &judgement.verdicts.0 {
            let finding = match &verdict.outcome {
                Outcome::Holds | Outcome::NothingToCheck => continue,
                Outcome::Violated if verdict.checker == Checker::SingleOwner && is_harmless => {
                    continue;
                }
                Outcome::Violated => verdict.findings.first().map(|it| it.what.clone()),
                Outcome::Invalid(why) => {
                    report.is_valid = false;
                    Some(format!("cannot be judged: {why}"))
                }
            };
            report.failed.push(verdict.checker.name().to_owned());
            report.findings.push(finding.unwrap_or_default());
        }
        if let Some(panic) = judgement.missing.first() {
            report.failed.push("panic".to_owned());
            report.findings.push(panic.clone());
        }
        report
    }

    /// Returns whether `checker` did not pass.
    pub fn has_failed(&self, checker: Checker) -> bool {
        self.failed.iter().any(|name| name == checker.name())
    }

    /// Returns the number of connections that did not survive.
    pub fn lost_connections(&self) -> usize {
        self.connections.iter().map(|it| it.open - it.alive).sum()
    }

    fn measure(&mut self, history: &History, judged: Judged) {
        let (spans, outages) = (fault_spans(history), outages(history));
        let Some((fault, crashes)) = spans.split_first() else {
            return;
        };
        let is_excused = |probe: &str| fault.lasting.as_ref().is_some_and(|it| it.excuses(probe));
        self.is_excused = series(history).into_keys().all(is_excused);
        let is_shown = |probe: &str| self.is_excused || !is_excused(probe);
        let worst = |id, time| {
            let totals = charged(&outages, id, time).into_iter();
            let shown = totals.filter(|(probe, _)| is_shown(probe));
            shown.map(|(_, ns)| ns).max().unwrap_or(0)
        };
        let end = fault.to_ns.saturating_sub(END_NS);
        let lasts = |it: &Outage| it.fault == Some(fault.id) && it.from_ns < end && end < it.to_ns;
        self.fault_at_ns = fault.from_ns;
        self.moves = moves(history, fault.from_ns, fault.to_ns)
            .values()
            .map(Vec::len)
            .sum();
        self.outage_ns = worst(fault.id, (0, fault.to_ns));
        self.outage_to_the_end = outages.iter().any(|it| is_shown(&it.probe) && lasts(it));
        self.heal_outage_ns = worst(fault.id, (fault.to_ns, u64::MAX));
        self.crash_outage_ns = crashes.iter().map(|it| worst(it.id, (0, u64::MAX))).max();
        let bound_ns = fault.lasting.as_ref().map(|lasting| lasting.bound_ns);
        let notice_ns = fault.lasting.as_ref().map(Lasting::notice_ns);
        self.is_valid = Some(5 * client_stall_ns(history)) <= notice_ns;
        // The crash checker needs status reports, which competing products lack. Check their outage
        // here instead.
        if judged != Judged::Atm && !self.is_excused && self.crash_outage_ns >= bound_ns {
            self.failed.push(Checker::SurvivesCrash.name().to_owned());
            self.findings
                .push("a crash on top was an outage beyond the bound".to_owned());
        }

        let time = match judged {
            Judged::Atm => 0..u64::MAX,
            Judged::Peer { is_isolated: true } => 0..0,
            Judged::Peer { .. } => {
                fault.from_ns..crashes.first().map_or(fault.to_ns, |it| it.from_ns)
            }
        };
        let events = history.events.iter();
        let signs = events.filter(|event| matches!(event.op, Op::SplitBrain(_)));
        let is_cut_off = signs.clone().count() == SPLIT_BRAINS_MAX;
        let signs = signs.map(|event| event.t_ns).filter(|at| time.contains(at));
        if let (Some(first), Some(last)) = (signs.clone().min(), signs.max()) {
            self.split_brain_ns = Some(last - first);
            self.split_brain_to_the_end = last >= end || is_cut_off;
        }
    }
}

impl Survival {
    fn new<'a>(reports: impl Iterator<Item = &'a lines::Report> + Clone) -> Self {
        let connections = reports.clone().flat_map(|report| &report.per_connection);
        let alive =
            connections.filter(|it| it.alive && it.lost + it.repeated + it.out_of_order == 0);
        let mut stalls: Vec<u64> = alive.map(|it| it.longest_stall_ms).collect();
        stalls.sort_unstable();
        Self {
            open: reports.map(|report| report.opened).sum(),
            alive: stalls.len(),
            stall_ms: stalls.get(stalls.len() / 2).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use checkers::testing;
    use checkers::testing::MS;

    use super::*;

    #[test]
    fn an_outage_that_no_atm_could_prevent_shows_with_its_length() {
        let history = testing::History::default()
            .probes("web", 0..30_000, |ms| !(5_000..25_000).contains(&ms))
            .lasting(1, "crash", 5_000..25_000, &["web"]);
        let mut report = Report::default();
        report.measure(&history.build(), Judged::Atm);
        assert_eq!((report.is_excused, report.outage_ns), (true, 20_000 * MS));
    }
}
