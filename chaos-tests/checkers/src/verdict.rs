//! The results of checkers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum findings kept per checker. One violation often makes every later operation fail too.
pub const FINDINGS_MAX: usize = 100;

/// Maximum number of moments printed per finding. The JSON file has all of them.
const MOMENTS_SHOWN: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Checker {
    /// No two ATMs ever sent for one VIP at the same time (P1).
    SingleOwner,
    /// Lease intervals never overlap (P1).
    Leases,
    /// Epochs are unique, have one owner, and increase with the log index and over time.
    Epochs,
    /// An ATM sends in an epoch only after its table includes that epoch's BeginEpoch (P3).
    CatchUpBarrier,
    /// ATMs that have applied the same log index have the same state (P4).
    Digests,
    /// Every acknowledged connection keeps its server, on every ATM (P2, P8).
    Connections,
    /// Configuration versions form a linear history, and no acknowledged version is lost (P7).
    Versions,
    /// During a single fault, each address is served within the time limit if any ATM can serve it
    /// (P11).
    Served,
    /// During a single fault, no address moves or fails repeatedly (P11).
    Stable,
    /// Every address is served again after the last fault.
    Recovery,
    /// The status is not OK while clients fail (P13).
    StatusTrue,
    /// The status is OK again soon after a lasting fault.
    StatusRecovers,
    /// A cluster that reports OK survives the loss of any one ATM (P13).
    SurvivesCrash,
    /// Everyday traffic: no open connection is lost, however silent it is (P6, P15).
    OpenKept,
    /// Everyday traffic: outside faults, every new connection and lookup is served (P15).
    NewServed,
    /// Everyday traffic: outside faults, no short connection to a floating address is lost (P15).
    FloatingKept,
    /// Everyday traffic: outside faults, every datagram of a burst arrives (P15).
    Bursts,
    /// Everyday traffic: the ATM counts as many connections as the clients have open.
    Counts,
    /// Everyday traffic: `wlc` chooses a server with the fewest open connections.
    Balanced,
    /// Everyday traffic: no new connection goes to a drained or removed server.
    Drained,
    /// Everyday traffic: without a fault, the status stays OK.
    StaysOk,
}

impl Checker {
    /// Returns the name that is used in files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::SingleOwner => "single-owner",
            Self::Leases => "leases",
            Self::Epochs => "epochs",
            Self::CatchUpBarrier => "catch-up-barrier",
            Self::Digests => "digests",
            Self::Connections => "connections",
            Self::Versions => "versions",
            Self::Served => "served",
            Self::Stable => "stable",
            Self::Recovery => "recovery",
            Self::StatusTrue => "status-true",
            Self::StatusRecovers => "status-recovers",
            Self::SurvivesCrash => "survives-crash",
            Self::OpenKept => "open-kept",
            Self::NewServed => "new-served",
            Self::FloatingKept => "floating-kept",
            Self::Bursts => "bursts",
            Self::Counts => "counts",
            Self::Balanced => "balanced",
            Self::Drained => "drained",
            Self::StaysOk => "stays-ok",
        }
    }
}

impl fmt::Display for Checker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The conclusion of a checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "outcome", content = "why")]
pub enum Outcome {
    /// The history satisfies the promise.
    Holds,
    /// The promise was broken; the findings say when.
    Violated,
    /// The history is incomplete or inconsistent, so it proves nothing.
    Invalid(String),
    /// The history has no relevant events.
    NothingToCheck,
}

/// An event or operation that a finding cites as evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    pub t_ns: u64,
    pub what: String,
}

/// One violation and its evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// A sentence that describes the violation.
    pub what: String,
    /// The evidence, sorted by time.
    pub moments: Vec<Moment>,
}

/// The result of one checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub checker: Checker,
    #[serde(flatten)]
    pub outcome: Outcome,
    /// A description of how much was checked.
    pub summary: String,
    /// The first [`FINDINGS_MAX`] violations.
    pub findings: Vec<Finding>,
    /// The number of violations omitted from `findings`.
    pub more: u64,
}

impl Verdict {
    /// Returns the verdict for a history that cannot be judged.
    pub(super) fn invalid(checker: Checker, why: String) -> Self {
        Self {
            checker,
            outcome: Outcome::Invalid(why),
            summary: String::new(),
            findings: Vec::new(),
            more: 0,
        }
    }

    /// Returns the verdict for a history without relevant events.
    pub(super) fn nothing(checker: Checker) -> Self {
        Self {
            outcome: Outcome::NothingToCheck,
            ..Self::invalid(checker, String::new())
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, why) = match &self.outcome {
            Outcome::Holds => ("holds", ""),
            Outcome::Violated => ("VIOLATED", ""),
            Outcome::Invalid(why) => ("invalid", why.as_str()),
            Outcome::NothingToCheck => ("nothing to check", ""),
        };
        write!(f, "{:<16} {word}", self.checker)?;
        for part in [why, self.summary.as_str()] {
            if !part.is_empty() {
                write!(f, ": {part}")?;
            }
        }
        let shown = 3;
        for finding in self.findings.iter().take(shown) {
            write!(f, "\n    {}", finding.what)?;
            for Moment { t_ns, what } in finding.moments.iter().take(MOMENTS_SHOWN) {
                write!(f, "\n        {}: {what}", seconds(*t_ns))?;
            }
        }
        let more = self.findings.len().saturating_sub(shown);
        match self.more + u64::try_from(more).unwrap_or(u64::MAX) {
            0 => Ok(()),
            more => write!(f, "\n    and {more} more"),
        }
    }
}

/// The results of all checkers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdicts(pub Vec<Verdict>);

impl Verdicts {
    /// Returns whether no verdict is violated or invalid.
    pub fn passed(&self) -> bool {
        self.0
            .iter()
            .all(|verdict| matches!(verdict.outcome, Outcome::Holds | Outcome::NothingToCheck))
    }

    /// Returns the checkers that found a violation.
    pub fn violated(&self) -> impl Iterator<Item = Checker> + '_ {
        let broken = self
            .0
            .iter()
            .filter(|verdict| verdict.outcome == Outcome::Violated);
        broken.map(|verdict| verdict.checker)
    }

    /// Returns the verdict of `checker`.
    pub fn by_checker(&self, checker: Checker) -> Option<&Verdict> {
        self.0.iter().find(|verdict| verdict.checker == checker)
    }
}

impl fmt::Display for Verdicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|verdict| writeln!(f, "{verdict}"))
    }
}

/// Collects violations for a verdict.
#[derive(Debug, Default)]
pub(super) struct Findings {
    kept: Vec<Finding>,
    more: u64,
}

impl Findings {
    /// Adds a violation with `moments` as its evidence.
    pub(super) fn add(&mut self, what: String, moments: impl IntoIterator<Item = (u64, String)>) {
        if self.kept.len() == FINDINGS_MAX {
            self.more += 1;
            return;
        }
        let mut moments: Vec<_> = moments
            .into_iter()
            .map(|(t_ns, what)| Moment { t_ns, what })
            .collect();
        moments.sort_by_key(|moment| moment.t_ns);
        self.kept.push(Finding { what, moments });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Returns the verdict: `Holds` if no violation was added.
    pub(super) fn verdict(self, checker: Checker, summary: String) -> Verdict {
        let outcome = if self.is_empty() {
            Outcome::Holds
        } else {
            Outcome::Violated
        };
        Verdict {
            checker,
            outcome,
            summary,
            findings: self.kept,
            more: self.more,
        }
    }
}

/// Formats a time as seconds with six decimals.
pub(super) fn seconds(t_ns: u64) -> String {
    format!(
        "{}.{:06} s",
        t_ns / 1_000_000_000,
        t_ns % 1_000_000_000 / 1000
    )
}

/// Formats a duration as milliseconds with three decimals.
pub(super) fn millis(ns: u64) -> String {
    format!("{}.{:03} ms", ns / 1_000_000, ns % 1_000_000 / 1000)
}
