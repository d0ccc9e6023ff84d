//! The output of `atmctl --output json`, which mostly consists of API messages.

pub use proto::admin::v1::atm_status::Role;
pub use proto::admin::v1::{
    AtmStatus, FailoverTimeline, GetStatusResponse as Status, ServerReport,
    ServerServiceStatus as ServerService,
};
use serde::Deserialize;

/// The output of `atmctl config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Applied {
    /// The version in effect, or `None` if the configuration was refused.
    pub version: Option<u64>,
    /// The log index at which the version was committed.
    pub index: Option<u64>,
    /// Whether the configuration was already in effect.
    pub unchanged: bool,
    /// The errors and warnings found in the file.
    pub problems: Vec<Problem>,
}

/// An error or warning in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Problem {
    /// `error` or `warning`.
    pub severity: String,
    pub line: Option<u64>,
    pub message: String,
}
