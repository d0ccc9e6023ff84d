//! The ATM daemon: Raft, the lease, the API and the server role.
//!
//! This crate does the IO. `dataplane-core` makes all decisions about packets, and `model` makes
//! all decisions about replicated state.

// A write to stderr can block. Only `node/src/telemetry.rs` writes there, and it never makes the
// caller wait.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod api;
mod app;
mod cluster;
mod cluster_file;
mod forwarding;
mod ha;
mod health;
mod host;
pub mod real_server;
mod reconcile;
mod rules;
mod server_state;
mod settings;
mod telemetry;
mod timing;

pub use app::{
    App, AtmView, Failure, GroupMember, RaftRole, drop_root, hangup, helper_failure,
    run_as_first_process, run_helper, run_process, stop_signals,
};
pub use host::allocator::limit_allocator;
pub use host::startup_pages::release_startup_pages;
pub use host::workers::runtime;
pub use host::{
    BgpStream, Caller, Change, CheckThread, ConnectOptions, ConnectionInfo, EthernetLink,
    FirewallReport, Host, HostFirewall, HostFloating, IfaceView, Keyring, Linux, Listener,
    LogContents, LogDisk, Pings, Routes, RpcConnection, Run, StaticNetwork, TcpSocket, View,
};
pub use rules::{BadRule, Rule, Rules};
pub use settings::{DEFAULT_PATH, FirewallMode, Settings, SettingsError};
pub use telemetry::init as init_telemetry;
pub use timing::{LogLimits, next_second};
