//! The output of `atmctl --output json`. Most of it is the messages of the API.

pub use proto::admin::v1::atm_status::Role;
pub use proto::admin::v1::{
    AtmStatus, FailoverTimeline, GetStatusResponse as Status, ServerReport,
    ServerServiceStatus as ServerService,
};
use serde::Deserialize;

/// `atmctl config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Applied {
    /// The version in force; `None`: refused.
    pub version: Option<u64>,
    /// Where it was committed.
    pub index: Option<u64>,
    /// Whether it changed nothing.
    pub unchanged: bool,
    /// What is wrong with the file.
    pub problems: Vec<Problem>,
}

/// A problem of a file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Problem {
    /// `error` or `warning`.
    pub severity: String,
    pub line: Option<u64>,
    pub message: String,
}
