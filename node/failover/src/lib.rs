//! The failover decisions: which ATM holds a lease, and which serves each address.
//!
//! Start at [`controller`]; docs/design/failover.md gives the rules. This crate is pure: it uses no
//! clock, socket, task, file or source of randomness. Callers pass the time as an argument.

// Printing can block if the reader has stalled.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod condition;
pub mod controller;
mod damping;
pub mod demotion;
pub mod fitness;
pub mod lease;
pub mod leases;
pub mod members;
pub mod monitor;
pub mod node_leases;
mod placement;
pub mod preemption;
mod rank;
pub mod serving;
pub mod suspicion;
pub mod takeover;
#[cfg(test)]
mod tests;
pub mod tie_breaker;
