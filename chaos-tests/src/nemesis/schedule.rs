//! Schedules: the start and end times of faults, as plain data.
//!
//! Invariant of a checked schedule: steps are sorted by time, and each fault begins once and then
//! ends once.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::fault::{Fault, TargetedFault};
use super::process::ProcessFault;

/// Maximum number of steps in a schedule: enough for one fault per second for 8 hours.
pub const STEPS_MAX: usize = 57_600;

/// Identifies one fault in a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FaultId(pub u32);

impl std::fmt::Display for FaultId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "f{}", self.0)
    }
}

/// A sequence of faults over time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The seed that generated the schedule. It also seeds random choices within faults, such as
    /// which packet is lost.
    pub seed: u64,
    /// The schedule's total length. No step is scheduled after it.
    pub length_ms: u64,
    /// Sorted by time.
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// Time from the start of the schedule.
    pub at_ms: u64,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Begin(FaultId, TargetedFault),
    End(FaultId),
}

/// An error in a schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("not a schedule: {0}")]
    Syntax(String),
    #[error("{0} steps are more than {STEPS_MAX}")]
    TooManySteps(usize),
    #[error("step {step} at {at_ms} ms is earlier than the one before it")]
    OutOfOrder { step: usize, at_ms: u64 },
    #[error("step {step} is later than the schedule's length of {length_ms} ms")]
    PastTheEnd { step: usize, length_ms: u64 },
    #[error("{0} begins twice")]
    BeginsTwice(FaultId),
    #[error("{0} ends and is not under way")]
    EndsWithoutBegin(FaultId),
    #[error("{0} never ends")]
    NeverEnds(FaultId),
}

impl Schedule {
    pub fn new(seed: u64, length_ms: u64) -> Self {
        Self {
            seed,
            length_ms,
            steps: Vec::new(),
        }
    }

    /// Adds `fault` from `from_ms` until `until_ms`, clamped to the schedule's length, and returns
    /// its id.
    pub fn add(&mut self, from_ms: u64, until_ms: u64, fault: TargetedFault) -> FaultId {
        let numbers = self.steps.iter().map(|step| match &step.action {
            Action::Begin(id, _) | Action::End(id) => id.0 + 1,
        });
        let id = FaultId(numbers.max().unwrap_or(0));
        let from = from_ms.min(self.length_ms);
        self.insert(from, Action::Begin(id, fault));
        self.insert(until_ms.clamp(from, self.length_ms), Action::End(id));
        id
    }

    /// Inserts a step after any others with the same time.
    fn insert(&mut self, at_ms: u64, action: Action) {
        let at = self.steps.partition_point(|step| step.at_ms <= at_ms);
        self.steps.insert(at, Step { at_ms, action });
    }

    /// Returns a copy without the faults in `leave_out`.
    pub fn without(&self, leave_out: &[FaultId]) -> Self {
        let stays = |step: &&Step| match &step.action {
            Action::Begin(id, _) | Action::End(id) => !leave_out.contains(id),
        };
        Self {
            steps: self.steps.iter().filter(stays).cloned().collect(),
            ..*self
        }
    }

    /// Returns whether any fault needs the userspace switch.
    pub fn needs_switch(&self) -> bool {
        self.faults().iter().any(
            |(_, fault, ..)| matches!(&fault.kind, Fault::Network(fault) if fault.needs_switch()),
        )
    }

    /// Returns whether any fault needs a cluster with certificates.
    pub fn needs_keys(&self) -> bool {
        let mut faults = self.faults().into_iter();
        faults.any(|(_, fault, ..)| fault.kind == Fault::Process(ProcessFault::LostKeys))
    }

    /// Returns each fault with its id, start and end in ms, sorted by start. The schedule must have
    /// passed `check`.
    pub fn faults(&self) -> Vec<(FaultId, &TargetedFault, u64, u64)> {
        let ends: BTreeMap<FaultId, u64> = self
            .steps
            .iter()
            .filter_map(|step| match &step.action {
                Action::End(id) => Some((*id, step.at_ms)),
                Action::Begin(..) => None,
            })
            .collect();
        self.steps
            .iter()
            .filter_map(|step| match &step.action {
                Action::Begin(id, fault) => {
                    let end = ends.get(id).copied().unwrap_or(self.length_ms);
                    Some((*id, fault, step.at_ms, end))
                }
                Action::End(_) => None,
            })
            .collect()
    }

    /// Checks the module's invariant and the limit on steps.
    pub fn check(&self) -> Result<(), ScheduleError> {
        if self.steps.len() > STEPS_MAX {
            return Err(ScheduleError::TooManySteps(self.steps.len()));
        }
        let mut before = 0;
        let mut under_way = BTreeMap::new();
        for (step, Step { at_ms, action }) in self.steps.iter().enumerate() {
            if *at_ms < before {
                return Err(ScheduleError::OutOfOrder {
                    step,
                    at_ms: *at_ms,
                });
            }
            if *at_ms > self.length_ms {
                return Err(ScheduleError::PastTheEnd {
                    step,
                    length_ms: self.length_ms,
                });
            }
            before = *at_ms;
            match action {
                Action::Begin(id, _) if under_way.insert(*id, true).is_some() => {
                    return Err(ScheduleError::BeginsTwice(*id));
                }
                Action::Begin(..) => {}
                Action::End(id) if under_way.insert(*id, false) == Some(true) => {}
                Action::End(id) => return Err(ScheduleError::EndsWithoutBegin(*id)),
            }
        }
        match under_way.iter().find(|(_, under_way)| **under_way) {
            Some((id, _)) => Err(ScheduleError::NeverEnds(*id)),
            None => Ok(()),
        }
    }

    /// Parses and validates the output of [`Self::to_json`].
    pub fn from_json(text: &str) -> Result<Self, ScheduleError> {
        let schedule: Self =
            serde_json::from_str(text).map_err(|error| ScheduleError::Syntax(error.to_string()))?;
        schedule.check()?;
        Ok(schedule)
    }

    /// Formats the schedule as JSON with one step per line.
    pub fn to_json(&self) -> String {
        let steps: Vec<String> = self
            .steps
            .iter()
            // Serializing maps with string keys and integers cannot fail.
            .map(|step| format!("  {}", serde_json::to_string(step).unwrap_or_default()))
            .collect();
        format!(
            "{{\"seed\":{},\"length_ms\":{},\"steps\":[\n{}\n]}}\n",
            self.seed,
            self.length_ms,
            steps.join(",\n")
        )
    }
}

impl std::fmt::Display for Schedule {
    /// Prints one fault per line.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "seed {}, {} ms", self.seed, self.length_ms)?;
        for (id, fault, from, until) in self.faults() {
            writeln!(f, "{from:>8} .. {until:<8} {id:<5} {fault}")?;
        }
        Ok(())
    }
}
