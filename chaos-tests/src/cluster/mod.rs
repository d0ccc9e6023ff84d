//! A cluster under test: a lab whose servers serve numbered lines, controlled through the real
//! `atmctl`.
//!
//! Every wait has a condition and a deadline, and its error shows the last state seen.

mod configuration;
mod counters;
mod editing;
mod error;
mod fault;
mod running;
mod safety;
mod status;
mod traffic;
mod wait;

pub use configuration::{
    enlarged, fast_configuration, only_lines, patient_configuration, steady_configuration,
    steady_configuration_on, with_heartbeats, with_scheduler,
};
pub use editing::Edits;
pub use error::ClusterError;
pub use fault::{InjectedFault, SETTLE_MAX};
pub use running::{Cluster, CommandOutput, on_every_address};
pub use status::{
    Applied, AtmStatus, FailoverTimeline, Problem, Role, ServerReport, ServerService, Status,
};
pub use traffic::{LINES_INTERVAL, OPEN_MAX};
pub use wait::{eventually, wait_for_text, wait_until};
