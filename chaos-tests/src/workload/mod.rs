//! Workloads exercise a running cluster and record their operations and observations in a
//! [history](crate::history).
//!
//! - Versions reads and conditionally changes the configuration on every ATM, to test
//!   linearizability.
//! - Connections opens connections continuously and just before each fault, to test that they
//!   survive.
//! - Everyday plays the clients of an ordinary site, to test that ATM does them no harm.
//! - Wire captures the ATMs' frames, to detect split brain.
//! - Leases reads each ATM's log, to test that leases never overlap and epochs increase.
//! - Members reads the digest of each ATM's state, to test that equal indexes mean equal states.
//! - Assessments records whether each ATM reports OK.
//! - Routes records the next hops of a router with BGP.
//! - Probes connect every few milliseconds, to measure availability.
//!
//! No call is retried silently, every call has a deadline, and an unknown outcome is recorded as
//! such.

mod all;
mod client;
mod connections;
mod everyday;
mod leases;
mod members;
mod pace;
mod probe;
mod routes;
mod versions;
mod wire;

pub use all::{Options, Progress, Workloads};
pub(crate) use connections::{Group, Maker};
pub use everyday::Endpoint;
pub(crate) use everyday::Everyday;
pub(crate) use leases::LOG_FILTER;
pub(crate) use members::Assessments;
pub use probe::{PING_TIMEOUT, PROBE_TIMEOUT, ProbeOptions, ProbeResult, Probes, Transport};
pub(crate) use routes::Routes;
pub(crate) use wire::WireMonitor;
