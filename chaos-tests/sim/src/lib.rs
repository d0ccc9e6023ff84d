//! The real node library (openraft, gRPC, log store, lease, replicator, API) on a simulated network, disk and clock: one
//! thread, everything from one seed, the same faults and promises as the other rungs.

mod client;
pub mod command;
mod configuration;
mod connections;
mod entropy;
mod fault;
mod frames;
mod judge;
mod machine;
mod operators;
mod run;

pub use fault::{Fault, Schedule, Step};
pub use judge::Violation;
pub use run::{Plan, Summary, run};
