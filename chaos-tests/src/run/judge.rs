//! Checks the history in a report directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use checkers::{Distribution, Verdicts, answered_shares, check_all, outages_by_fault};
use serde::{Deserialize, Serialize};

use super::error::RunError;
use super::picture;
use crate::history::History;

/// The name of the history file in a report directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The name of the schedule file in a report directory.
pub const SCHEDULE_FILE: &str = "schedule.json";

/// The name of the results file in a report directory.
const JUDGEMENT_FILE: &str = "judgement.json";

/// The name of the timeline image in a report directory.
pub const PICTURE_FILE: &str = "run.svg";

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Judgement {
    pub verdicts: Verdicts,
    /// Failed expectations after healing, and other errors.
    pub missing: Vec<String>,
    /// Outages by kind of fault.
    pub outages: BTreeMap<String, Distribution>,
    /// The fraction of probes that were answered, for each series.
    pub available: BTreeMap<String, f64>,
    /// Number of events in the history.
    pub events: usize,
}

/// Checks the history in `folder`, and writes the result and a timeline image there. `missing`
/// lists failed expectations to include in the result.
pub fn judge(folder: &Path, missing: Vec<String>) -> Result<Judgement, RunError> {
    judge_and_draw(folder, missing, (None, None))
}

/// Checks a stored run again, keeping the failed expectations (`missing`) from its earlier result.
/// `shown` limits the image to a time range, using the same clock as the findings.
pub fn check(
    folder: &Path,
    shown: (Option<Duration>, Option<Duration>),
) -> Result<Judgement, RunError> {
    let before = fs::read(folder.join(JUDGEMENT_FILE)).ok();
    let before: Option<Judgement> = before.and_then(|text| serde_json::from_slice(&text).ok());
    let missing = match before {
        Some(before) => before.missing,
        None => vec!["no judgement was made when the run ended".to_owned()],
    };
    judge_and_draw(folder, missing, shown)
}

fn judge_and_draw(
    folder: &Path,
    missing: Vec<String>,
    shown: (Option<Duration>, Option<Duration>),
) -> Result<Judgement, RunError> {
    let history = History::read(&folder.join(HISTORY_FILE))?;
    let judgement = Judgement {
        verdicts: check_all(&history),
        missing,
        outages: outages_by_fault(&history),
        available: answered_shares(&history),
        events: history.events.len(),
    };
    let (begin, end) = history.span().unwrap_or_default();
    let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let shown = (shown.0.map_or(begin, ns), shown.1.map_or(end, ns));
    for (name, text) in [
        (JUDGEMENT_FILE, judgement.json()),
        (PICTURE_FILE, picture::draw(&history, shown)),
    ] {
        let file = folder.join(name);
        fs::write(&file, text).map_err(RunError::file("write", &file))?;
    }
    Ok(judgement)
}

impl Judgement {
    /// Returns whether all checkers passed and no expectation failed.
    pub fn passed(&self) -> bool {
        self.verdicts.passed() && self.missing.is_empty()
    }

    pub fn json(&self) -> String {
        // Serializing numbers, strings and maps with string keys cannot fail.
        serde_json::to_string_pretty(self).unwrap_or_default()
    }
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.verdicts)?;
        if !self.outages.is_empty() {
            let (fault, count) = ("outage after", "n");
            writeln!(
                f,
                "{fault:<24} {count:>4} {:>9} {:>9} {:>9}",
                "min", "median", "max"
            )?;
        }
        for (fault, lengths) in &self.outages {
            let ms = |ns: u64| format!("{} ms", ns / 1_000_000);
            writeln!(
                f,
                "{fault:<24} {:>4} {:>9} {:>9} {:>9}",
                lengths.count,
                ms(lengths.min_ns),
                ms(lengths.median_ns),
                ms(lengths.max_ns)
            )?;
        }
        for (probe, share) in &self.available {
            writeln!(
                f,
                "{probe}: {:.2} % of the probes were answered",
                share * 100.0
            )?;
        }
        for missing in &self.missing {
            writeln!(f, "MISSING: {missing}")?;
        }
        let word = if self.passed() { "passed" } else { "FAILED" };
        writeln!(f, "{word}: {} events", self.events)
    }
}
