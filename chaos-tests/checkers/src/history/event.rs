//! One line of a history.

use serde::{Deserialize, Serialize};

use super::op::Op;

/// The process number of events that no client invoked: faults, observations and marks.
pub const HARNESS: u64 = 0;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Time of the event. An invocation is stamped before sending, and a completion after
    /// receiving.
    pub t_ns: u64,
    /// The logical process, which runs one operation at a time. [`HARNESS`] invokes nothing.
    pub process: u64,
    pub kind: Kind,
    /// The operation, including its result on completion.
    pub op: Op,
}

/// The type of an event, as in Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Invoke,
    /// The operation took effect between its invocation and this event.
    Ok,
    /// The operation did not take effect and never will.
    Fail,
    /// A client's operation has an unknown outcome, or the harness records a fact.
    Info,
}
