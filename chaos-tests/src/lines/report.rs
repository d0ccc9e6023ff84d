//! The results of the numbered-lines workload.

use std::collections::BTreeMap;

use serde::Serialize;

/// The outcome of all connections of a [`Client`](super::Client), at the end or while it runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    pub connections: usize,
    /// Connections that opened and received the server's WELCOME.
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
    /// Lines in either direction that never arrived, although a later line or the closing message
    /// did.
    pub lost: u64,
    /// Lines in either direction that arrived more than once.
    pub repeated: u64,
    /// Lines in either direction that arrived after a later one.
    pub out_of_order: u64,
    /// Lines that belong to another connection.
    pub foreign: u64,
    /// Lines that violate the protocol.
    pub malformed: u64,
    /// Sent lines not yet acknowledged. In the final report, these belong to connections that broke
    /// or did not finish in time.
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
    /// The number of connections per server.
    pub servers: BTreeMap<String, usize>,
    /// The report of each connection, sorted by connection number.
    pub per_connection: Vec<ConnectionReport>,
}

impl Report {
    /// Returns whether all connections opened and survived, and no line was lost, repeated,
    /// reordered or delivered to the wrong connection. Ignores stalls.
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
    /// The reason why the connection ended, if it has.
    pub ended: Option<String>,
}

/// A period in which no line arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Silence {
    /// Arrival of the last line before the silence, in nanoseconds since 1970.
    pub from_ns: u64,
    /// Arrival of the first line after the silence.
    pub to_ns: u64,
}

impl Silence {
    /// Returns the length in milliseconds.
    pub fn ms(&self) -> f64 {
        std::time::Duration::from_nanos(self.to_ns.saturating_sub(self.from_ns)).as_secs_f64() * 1e3
    }
}
