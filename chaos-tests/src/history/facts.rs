//! The data of larger operations and facts. Absent optional fields are left out of the file.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::observer::Evidence;

/// The endpoints of a connection, as the client sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Link {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The VIP and the service's port.
    pub service: SocketAddr,
}

/// The connection table of one ATM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The ATM that is asked.
    pub atm: String,
    /// Result: the index that the ATM had applied.
    #[serde(default)]
    pub applied: u64,
    /// Result: whether the ATM had applied everything that was committed when it was asked (a
    /// linearizable read).
    #[serde(default)]
    pub barrier: bool,
    /// Result: every connection and its server.
    #[serde(default)]
    pub connections: Vec<(Link, String)>,
}

/// The state of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    pub connection: Link,
    /// The server that answers on it.
    pub server: String,
    /// Whether the connection is open, or was closed by its client.
    pub alive: bool,
    /// How it ended, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// Numbered lines sent to the server.
    #[serde(default)]
    pub sent: u64,
    /// Sent lines that the server acknowledged.
    #[serde(default)]
    pub acknowledged: u64,
    #[serde(default)]
    pub received: u64,
    /// Lines, both ways, that never came although a later one did.
    #[serde(default)]
    pub lost: u64,
    /// Lines, both ways, that came twice.
    #[serde(default)]
    pub repeated: u64,
    /// Lines, both ways, that came after a later one.
    #[serde(default)]
    pub out_of_order: u64,
}

/// Consecutive frames of one ATM for one VIP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivePeriod {
    pub vip: Ipv4Addr,
    /// The ATM's name, or the MAC address of a sender that is not an ATM.
    pub atm: String,
    /// Time of the first frame.
    pub first_ns: u64,
    pub last_ns: u64,
    pub frames: u64,
}

/// Two ATMs acted as owner of one VIP at the time of the event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitBrain {
    pub vip: Ipv4Addr,
    pub holder: String,
    pub other: String,
    pub how: Evidence,
}

/// The completeness of a capture up to the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    pub frames: u64,
    /// Frames discarded because the observer's buffer was full.
    #[serde(default)]
    pub overflow: u64,
    /// Frames that the kernel dropped because the observer was too slow.
    #[serde(default)]
    pub missed: u64,
    /// Whether the end marker arrived.
    pub complete: bool,
}

/// An interval `from_ns..until_ns` in which an ATM held the lease. An extended lease may be several
/// intervals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub atm: String,
    pub epoch: u64,
    pub from_ns: u64,
    /// The deadline, exclusive.
    pub until_ns: u64,
    /// Time at which the ATM gave the lease up early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_ns: Option<u64>,
}

impl Lease {
    /// Returns the effective end, exclusive.
    pub fn end_ns(&self) -> u64 {
        self.revoked_ns
            .map_or(self.until_ns, |at| at.min(self.until_ns))
    }
}

/// The start of an ownership, as timed by the ATM itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    pub atm: String,
    pub epoch: u64,
    /// Log index of the BeginEpoch entry.
    pub index: u64,
    /// Time at which the ATM had applied that index.
    pub applied_ns: u64,
    /// The index that the forwarding table included at `table_ns`.
    pub table_index: u64,
    pub table_ns: u64,
    /// Start of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_ns: Option<u64>,
}

/// One availability sample. The event's time is that of the response or the timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The name of the series, such as `connect`.
    pub probe: String,
    /// From sending to the event's time, in nanoseconds.
    pub latency_ns: u64,
}

/// The injection of a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultStart {
    /// The fault's number, which [`FaultStop`](super::Op::FaultStop) repeats.
    pub id: u64,
    /// The fault's name, such as `kill`. Outages are grouped by it.
    pub fault: String,
    /// The affected hosts, such as `atm1`. Empty means the whole cluster.
    #[serde(default)]
    pub target: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub with: BTreeMap<String, String>,
    /// Present if the fault stays until clients have been served or the bound has passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasting: Option<Lasting>,
}

/// The demands on a cluster while one fault stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lasting {
    /// The longest total outage that the fault may cause in one series of probes.
    pub bound_ns: u64,
    /// The series that no ATM could serve during the fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excused: Vec<String>,
}

impl Lasting {
    /// Returns whether the series `probe` may fail for as long as the fault lasts.
    pub fn excuses(&self, probe: &str) -> bool {
        self.excused.iter().any(|excused| excused == probe)
    }

    /// Returns the time after the fault within which all must be well again. A returning ATM has to
    /// start and to catch up, so this is twice the bound.
    pub const fn recovery_ns(&self) -> u64 {
        2 * self.bound_ns
    }
}
