//! The results of the numbered-lines workload.

use std::collections::BTreeMap;

use serde::Serialize;

/// The outcome of all connections of a [`Client`](super::Client), at the end or while it runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    pub connections: usize,
    /// Connections that were opened and welcomed by a server.
    pub opened: usize,
    /// Connections that are open, or closed gracefully after
    /// [`Client::finish`](super::Client::finish).
    pub alive: usize,
    /// Numbered lines sent to the servers.
    pub lines_sent: u64,
    /// Sent lines that a server acknowledged.
    pub lines_acknowledged: u64,
    /// Numbered lines received from the servers.
    pub lines_received: u64,
    /// Lines, of both directions, that never came although a later one or the end did.
    pub lost: u64,
    /// Lines, of both directions, that came more than once.
    pub repeated: u64,
    /// Lines, of both directions, that came after a later one.
    pub out_of_order: u64,
    /// Lines that belong to another connection.
    pub foreign: u64,
    /// Lines that violate the protocol.
    pub malformed: u64,
    /// Sent lines not acknowledged so far; at the end: on connections that broke or did not end in
    /// time.
    pub unacknowledged: u64,
    /// Connections that were reset, or closed by the server before the end.
    pub resets: usize,
    /// Connections that were not answered before the deadline of `finish`.
    pub unfinished: usize,
    /// Connections that were ever silent for longer than `stall_max`.
    pub stalled: usize,
    /// Connections that are currently silent for longer than `stall_max`.
    pub stalled_now: usize,
    /// Longest time without a line on any one connection, in milliseconds.
    pub longest_stall_ms: u64,
    /// The connection with the longest stall.
    pub longest_stall_token: Option<String>,
    /// Longest time in which no connection received a line.
    pub longest_silence: Option<Silence>,
    /// The first ten connection errors.
    pub open_failures: Vec<String>,
    /// How many connections each server has.
    pub servers: BTreeMap<String, usize>,
    /// Each connection, in the order of their numbers.
    pub per_connection: Vec<ConnectionReport>,
}

impl Report {
    /// Returns whether all connections opened and survived, with no line lost, repeated, reordered
    /// or foreign. Ignores stalls.
    pub fn is_unbroken(&self) -> bool {
        let faults = [
            self.lost,
            self.repeated,
            self.out_of_order,
            self.foreign,
            self.malformed,
        ];
        self.alive == self.connections
            && self.resets == 0
            && self.unfinished == 0
            && faults == [0; 5]
    }
}

/// The outcome of one connection.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConnectionReport {
    pub token: String,
    /// The server's name, or `None` before the welcome.
    pub server: Option<String>,
    /// As in [`Report::alive`].
    pub alive: bool,
    pub lines_sent: u64,
    /// Sent lines that the server acknowledged.
    pub lines_acknowledged: u64,
    pub lines_received: u64,
    /// As in [`Report::lost`].
    pub lost: u64,
    /// As in [`Report::repeated`].
    pub repeated: u64,
    /// As in [`Report::out_of_order`].
    pub out_of_order: u64,
    /// Longest time without a line, in milliseconds.
    pub longest_stall_ms: u64,
    /// How it ended, if it has.
    pub ended: Option<String>,
}

/// A period in which no line arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Silence {
    /// The last line before, in nanoseconds since 1970.
    pub from_ns: u64,
    /// The first line after.
    pub to_ns: u64,
}

impl Silence {
    /// Returns the length in milliseconds.
    pub fn ms(&self) -> f64 {
        std::time::Duration::from_nanos(self.to_ns.saturating_sub(self.from_ns)).as_secs_f64() * 1e3
    }
}
