//! The forwarding logic of an ATM: decides what happens to each frame, and does no I/O.
//!
//! The crate uses no socket, thread, clock or task. Time is an argument ([`model::Instant`]), and
//! output goes to a [`Sink`]. Start reading at [`Forwarder`].

// Forbid printing, which blocks if nothing reads the pipe. In the daemon, only the non-blocking
// logger writes to stderr.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod activity;
mod affinity;
mod announce;
mod conntrack;
mod counters;
mod flow;
mod forwarder;
mod fragments;
mod frame;
mod gate;
mod hashing;
mod icmp;
mod limiter;
mod link;
mod nat;
mod neighbour;
mod offload;
mod outliers;
mod pipeline;
mod rewrite;
mod routing;
mod scheduler;
mod sink;
mod table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod tracker;
mod transport;
mod verdict;
#[cfg(test)]
mod wire_tests;

pub use activity::{Activity, PROBE_PORT, ProbeArrival};
pub use announce::conflicts::Conflict;
pub use announce::foreign_clusters::ForeignCluster;
pub use announce::tie_breaker::LinkReplies;
pub use conntrack::{Ending, Listed, Listing, Load, LogLine, LogLines, Progress};
pub use counters::services::{ConnectionCounts, ServiceCount};
pub use counters::traffic::{Traffic, Volume};
pub use counters::{Counters, Event};
pub use dataplane_wire::beacon::Rank;
pub use dataplane_wire::{MacAddr, Malformed};
pub use flow::{FiveTuple, FlowLabels};
pub use forwarder::Forwarder;
pub use forwarder::replacement::Replacement;
pub use fragments::DatagramKey;
pub use frame::{Checksum, FRAME_AGE_MAX, Frame, Gso, Offload, TsoParams};
pub use hashing::HashSeed;
pub use link::{Hop, IfaceId, Interface};
pub use model::lease::Lease;
pub use nat::five_tuple::readdress;
pub use neighbour::atms::{Claimant, OtherAtms, Owners};
pub use neighbour::loss::Loss;
pub use neighbour::probe::Silence;
pub use offload::{ClusterAddresses, EchoVoter, kept_notes};
pub use outliers::Outlier;
pub use scheduler::hashing_table::HashingTable;
pub use sink::Sink;
pub use table::hash_tables::HashTables;
pub use table::{
    AwaitingFirewall, ForwardingTable, HostView, Limits, NetworkSet, NextHop, RealServer, Roles,
    VirtualService,
};
pub use tracker::refusals::Refused;
pub use tracker::server_sockets::ServerSockets;
pub use verdict::{DropReason, Verdict};
