//! Histories, as in Jepsen: every operation, fault and observation of a run on one time axis.
//!
//! A history is a file of JSON lines, one [`Event`] each. Times are nanoseconds of
//! CLOCK_MONOTONIC in a lab, and of simulated time in a simulation.
//!
//! This module only reads and writes events. The checkers interpret them.

mod event;
mod facts;
mod file;
mod op;
mod pairs;
mod tally;

pub use event::{Event, HARNESS, Kind};
pub use facts::{
    ActivePeriod, Assessment, Evidence, FaultStart, Flow, FrameKind, Lasting, Lease, Link, Listing,
    Observation, Ownership, Probe, SplitBrain,
};
pub use file::{EVENTS_MAX, History, HistoryError, LINE_BYTES_MAX, encode};
pub use op::Op;
pub use pairs::{Operation, Outcome, PairError, pairs};
pub use tally::{Failure, Tally};
