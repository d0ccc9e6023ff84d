//! Vocabulary and replicated state of the cluster: what every ATM must agree on, and the rules by which they do.
//!
//! Pure: no clock, socket, task, file or source of randomness. Time is an argument ([`Instant`]).

// Whoever reads it may have stopped: in the daemon only `node/src/telemetry.rs` writes to stderr, and it never waits.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod blocks;
mod changes;
pub mod command;
pub mod confirmed_commit;
pub mod connections;
pub mod failover;
pub mod health;
pub mod ids;
pub mod invariants;
pub mod lease;
pub mod level;
pub mod members;
mod numbering;
pub mod planted;
mod prefix;
pub mod revoked;
pub mod server;
mod sharded;
pub mod snapshot;
pub mod source_ports;
pub mod state;
pub mod sticky;
pub mod stored;
pub mod suspicion;
#[cfg(test)]
mod tests;
mod time;
mod version;

pub use prefix::{BadPrefix, Prefix};
pub use time::Instant;
