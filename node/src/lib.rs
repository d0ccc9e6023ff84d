//! The ATM daemon: consensus, the lease, the API and the server role, around the pure model and the
//! packet path.
//!
//! Every decision about frames is made by `dataplane-core`, every decision about shared state by
//! `model`.

// Whoever reads it may have stopped: in the daemon only `node/src/telemetry.rs` writes to stderr,
// and it never waits.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod api;
mod app;
mod cluster;
mod cluster_file;
mod forwarding;
mod health;
mod host;
pub mod real_server;
mod rules;
mod settings;
mod telemetry;
mod timing;
mod vip;

pub use app::{
    App, AtmView, Failure, GroupMember, Hangup, Role, hangup, run_as_first_process, run_process,
    stop_signals,
};
pub use host::realtime::runtime;
pub use host::{
    Caller, Change, Connection, Host, HostFirewall, IfaceView, Keyring, Linux, Listener, LogDisk,
    LogRoom, Records, Routes, Space, Still, View, Visit,
};
pub use rules::{BadRule, Rule, Rules};
pub use settings::{DEFAULT_PATH, Settings, SettingsError};
pub use telemetry::init as init_telemetry;
