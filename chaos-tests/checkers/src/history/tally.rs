//! The results of everyday traffic, which has too many operations to record each one.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::Checker;

/// The number of observations for each check, and the failures among them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub observed: BTreeMap<Checker, u64>,
    pub failures: Vec<Failure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub checker: Checker,
    /// The time from the client's first packet until it noticed the failure.
    pub time_ns: Range<u64>,
    pub what: String,
}

impl Tally {
    /// Counts an observation. `failure` describes it if it is not what `checker` demands.
    pub fn record(&mut self, checker: Checker, time_ns: Range<u64>, failure: Option<String>) {
        *self.observed.entry(checker).or_default() += 1;
        self.failures.extend(failure.map(|what| Failure {
            checker,
            time_ns,
            what,
        }));
    }
}
