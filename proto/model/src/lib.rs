//! The cluster's replicated state, and the rules by which commands change it.
//!
//! This crate is pure: it uses no clock, socket, task, file or source of randomness. Callers pass
//! the time as an [`Instant`].

// Printing can block if the reader has stalled. In the daemon, only `node/src/telemetry.rs` writes
// to stderr, and it never blocks.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod access;
pub mod bgp;
pub mod config;
pub mod connections;
mod events;
pub mod floating;
pub mod ha;
pub mod hashing;
pub mod health;
pub mod ids;
pub mod lease;
pub mod level;
pub mod notes;
pub mod planted;
mod response;
pub mod server;
mod shared_list;
pub mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod time;
pub mod violation;

pub use conf::{BadPrefix, Prefix};
pub use config::offers::ServerGroup;
pub use shared_list::{ListInterner, PerList, SharedList};
pub use state::command;
pub use time::Instant;
