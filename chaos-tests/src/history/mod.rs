//! Histories, as in Jepsen: every operation, fault and observation of a run on one time axis.
//!
//! A history is a file of JSON lines, one [`Event`] each. A [`Recorder`] writes it during the run,
//! and [`History::read`] loads it for the checkers and the report. Times are nanoseconds of
//! CLOCK_MONOTONIC ([`monotonic_ns`](crate::clock::monotonic_ns)).
//!
//! This module only reads and writes events. The checkers interpret them.

mod event;
mod facts;
mod file;
mod observed;
mod op;
mod pairs;
mod recorder;

pub use event::{Event, HARNESS, Kind};
pub use facts::{
    ActivePeriod, FaultStart, Flow, Lasting, Lease, Link, Listing, Observation, Ownership, Probe,
    SplitBrain,
};
pub use file::{EVENTS_MAX, History, HistoryError, LINE_BYTES_MAX};
pub(crate) use observed::facts;
pub use op::Op;
pub use pairs::{Operation, Outcome, PairError, pairs};
pub use recorder::{RecordError, Recorder};
