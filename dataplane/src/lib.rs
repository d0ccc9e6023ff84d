//! The I/O side of the packet path: packet ports, the engine thread that drives the core, and the
//! node's handle on that engine.
//!
//! This crate moves bytes, reads clocks and checks the lease. `dataplane-core` makes every
//! forwarding decision. This crate must not depend on openraft or tonic.

// Printing can block the engine. In the daemon, only `node/src/telemetry.rs` writes to stderr, and
// it never makes the caller wait.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod clock;
#[cfg(test)]
mod counters_docs;
mod engine;
mod events;
mod firewall;
mod floating;
mod guard;
mod handle;
mod lasting;
mod lease_cell;
mod local;
mod multicast;
pub mod network;
mod offload;
mod pause;
mod port;
mod stats;
mod tc_filters;
mod trace;
mod tunnel_programs;
mod tx_queue;
mod wake;
mod who_has;

pub use clock::{Clock, SystemClock, boottime};
pub use dataplane_bpf::{Handshake, TunnelDrops, TunnelRules};
pub use dataplane_core::{IfaceId, MacAddr};
pub use engine::{EngineExit, EngineSnapshot, IfaceCounters};
pub use events::{SyncEvent, SyncEvents};
pub use firewall::{FirewallSpec, GUARD_TABLE, NatServer};
pub use floating::{FloatingAddress, FloatingKeeper, FloatingReport, FloatingSpec};
pub use guard::{Guard, GuardError, Rehearsal, SCREEN_TABLE, ScreenRules, ServicePort};
pub use handle::{
    EngineConfig, Gone, Handle, IfaceConfig, StartError, Stepper, start, start_stepped,
};
pub use lasting::detach_programs;
pub use lease_cell::LeaseCell;
pub use local::probe_path::ProbePath;
pub use local::tun::Tun;
pub use multicast::{GroupError, SolicitedNodes};
pub use offload::OffloadMode;
pub use pause::LongestPause;
pub use port::{InterfaceError, Port, PortKind, ReceiveCounters, UnknownPort, check_interface};
pub use stats::{Count, Stats};
pub use trace::{Decision, TRACES_MAX, Trace, TraceError, TraceFilter, Traced};
pub use tunnel_programs::TunnelPrograms;
pub use who_has::who_has;
