//! What becomes of a frame: every decision of the packet path, and none of its input or output.
//!
//! Pure: no socket, thread, clock or task. Time is an argument ([`model::Instant`]); output goes to a [`Sink`].

// Whoever reads it may have stopped: in the daemon only `node/src/telemetry.rs` writes to stderr, and it never waits.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod answers;
mod blocked;
mod compile;
mod conflicts;
mod connections;
mod counters;
mod fast_path;
mod forward;
mod fragments;
mod frame;
mod gate;
mod group;
mod ifaces;
mod limiter;
mod neighbours;
mod packed;
mod path_mtus;
mod resets;
mod rewrite;
mod scheduler;
mod service_table;
mod sink;
mod speaker;
pub mod summary;
mod table;
mod tally;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod verdict;
#[cfg(test)]
mod wire_tests;

pub use conflicts::Conflict;
pub use connections::{Load, Progress};
pub use counters::{Counters, Event};
pub use dataplane_wire::{MacAddr, Malformed};
pub use fast_path::{FastPath, FlowEntry, FlowKey};
pub use forward::{FRAME_AGE_MAX, FlowLabels, Forwarder, Replacement};
pub use frame::{Checksum, Frame, Gso, Offload, Uncut};
pub use group::{Claimant, OtherAtms};
pub use ifaces::{Hop, IfaceId};
pub use model::lease::Lease;
pub use rewrite::ends::{FiveTuple, readdress};
pub use sink::Sink;
pub use table::{ForwardingTable, Interface, Limits, NextHop, RealServer, VirtualService};
pub use tally::ServiceCount;
pub use verdict::{DropReason, Verdict};
