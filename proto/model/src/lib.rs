//! The cluster's replicated state, and the rules for leases, failover, membership and health.
//!
//! This crate is pure: it uses no clock, socket, task, file or source of randomness. Callers pass
//! the time as an [`Instant`].

// Printing can block if the reader has stalled. In the daemon, only `node/src/telemetry.rs` writes
// to stderr, and it never blocks.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod address_groups;
mod allow;
pub mod assignment;
pub mod bgp;
pub mod blocks;
pub mod catalog;
mod changes;
pub mod command;
pub mod confirmed_commit;
pub mod connections;
pub mod demotion;
pub mod failover;
pub mod floating;
pub mod fork;
pub mod ha;
pub mod health;
pub mod holdings;
pub mod homes;
pub mod ids;
pub mod invariants;
pub mod joining;
pub mod lease;
pub mod level;
pub mod members;
pub mod merge;
pub mod node_leases;
mod numbering;
mod offers;
pub mod parts;
pub mod planted;
pub mod preemption;
pub mod revoked;
pub mod roster;
pub mod server;
mod sharded;
mod shared_list;
pub mod sharing;
pub mod snapshot;
pub mod source_ports;
pub mod state;
pub mod sticky;
pub mod stored;
pub mod suspicion;
#[cfg(test)]
mod tests;
pub mod tie_breaker;
mod time;
mod version;

pub use conf::{BadPrefix, Prefix};
pub use offers::ServerGroup;
pub use shared_list::{ListInterner, PerList, SharedList};
pub use time::Instant;
