//! Collects the demo's checks, shows progress, and runs the observer throughout.

use std::time::Duration;

use checkers;

use super::Outcome;
use super::rows::Row;
use super::screen::Screen;
use crate::cluster::{Cluster, ClusterError};
use crate::lab::with_causes;
use crate::lines::realtime_ns;
use crate::observer::{Event, Observer, Prober, split_brains};

/// Interval between ARP probes. Any split brain longer than this is detected.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Checklist<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) outcome: Outcome,
    screen: &'a mut Screen,
    prober: Prober,
    observer: Observer,
    section: String,
    case: String,
    /// Start of the current case, in nanoseconds since 1970.
    began: u64,
    /// Number of frames captured before the current case.
    observed: usize,
}

impl<'a> Checklist<'a> {
    /// Starts the observer.
    pub(super) fn new(cluster: &'a Cluster, screen: &'a mut Screen) -> Result<Self, ClusterError> {
        Ok(Self {
            cluster,
            outcome: Outcome::default(),
            screen,
            prober: Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL)?,
            observer: Observer::start(cluster.lab())?,
            section: String::new(),
            case: String::new(),
            began: realtime_ns(),
            observed: 0,
        })
    }

    /// Starts a case. `case` is empty if the section has only one.
    pub(super) fn begin(&mut self, section: &str, case: &str) {
        section.clone_into(&mut self.section);
        case.clone_into(&mut self.case);
        self.began = realtime_ns();
        self.observed = self.observer.count();
        let colon = if case.is_empty() { "" } else { ": " };
        self.screen.step(&format!("{section}{colon}{case}"));
    }

    pub(super) fn progress(&mut self, text: &str) {
        self.screen.progress(text);
    }

    /// Records a check.
    pub(super) fn row(
        &mut self,
        what: impl Into<String>,
        measured: impl Into<String>,
        bound: impl Into<String>,
        ok: bool,
    ) {
        self.outcome.rows.push(Row {
            section: self.section.clone(),
            case: self.case.clone(),
            what: what.into(),
            measured: measured.into(),
            bound: bound.into(),
            ok,
        });
    }

    /// Reports a duration without checking it against a limit.
    pub(super) fn time(&mut self, what: &str, took: Duration) {
        self.row(what, format!("{} ms", took.as_millis()), "", true);
    }

    /// Adds a row that passes if `count` equals `all`.
    pub(super) fn all_of(&mut self, what: &str, count: usize, all: usize) {
        self.row(what, format!("{count} of {all}"), "all", count == all);
    }

    /// Ends the case and prints `text` as its summary.
    pub(super) fn done(&mut self, text: &str) {
        let rows = self.outcome.rows.iter().rev();
        let mut of_case =
            rows.take_while(|row| row.section == self.section && row.case == self.case);
        self.screen.done(of_case.all(|row| row.ok), text);
    }

    /// Records an error that ends the demo.
    pub(super) fn failed(&mut self, error: &ClusterError) {
        let text = with_causes(error);
        self.screen.done(false, &text);
        self.row("the demo continues", text, "no error", false);
    }

    /// Returns the frames captured during the current case.
    pub(super) fn observed(&self) -> Vec<Event> {
        self.observer.events_from(self.observed)
    }

    /// Checks the current case for split brain.
    pub(super) fn single_owner(&mut self) {
        let mut found = split_brains(&self.observer.events_from(0));
        found.retain(|split| split.at >= self.began);
        let measured = match found.first() {
            None => "1".to_owned(),
            Some(first) => format!("2, {} times; first {first:?}", found.len()),
        };
        self.row(
            "ATMs that owned the VIP at once",
            measured,
            "1",
            found.is_empty(),
        );
    }

    /// Stops the observer and runs the single-owner checker on the whole capture.
    pub(super) fn end(mut self) -> Outcome {
        drop(self.prober);
        let observation = self.observer.stop();
        let verdict = observation.verdict();
        self.outcome.frames_heard = observation.events.len();
        let ok = verdict.outcome == checkers::Outcome::Holds;
        let measured = match ok {
            true => format!("1, in {} frames", observation.events.len()),
            false => verdict.to_string(),
        };
        self.outcome.rows.push(Row {
            section: self.section,
            case: self.case,
            what: "ATMs that owned the VIP at once".to_owned(),
            measured,
            bound: "1, no frame missed".to_owned(),
            ok,
        });
        self.outcome
    }
}
