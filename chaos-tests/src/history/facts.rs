//! The data of larger operations and facts. Absent optional fields are left out of the file.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::observer::Evidence;

/// Which connection: both its ends, as the client sees them.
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
    /// Result: whether the ATM had applied everything that was committed when it was asked (a linearizable read).
    #[serde(default)]
    pub barrier: bool,
    /// Result: every connection and its server.
    #[serde(default)]
    pub connections: Vec<(Link, String)>,
}

/// What has become of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    pub connection: Link,
    /// The server that answers on it.
    pub server: String,
    /// Whether it lives, or ended because its client closed it.
    pub alive: bool,
    /// How it ended, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
    /// Numbered lines sent to the server.
    #[serde(default)]
    pub sent: u64,
    /// Of those, acknowledged by the server.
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
    /// The ATM; the MAC address of something that is none.
    pub atm: String,
    /// Its first frame, in nanoseconds.
    pub first_ns: u64,
    pub last_ns: u64,
    /// Number of its frames.
    pub frames: u64,
}

/// Two ATMs spoke for one VIP, at the time of the event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitBrain {
    pub vip: Ipv4Addr,
    pub holder: String,
    pub other: String,
    pub how: Evidence,
}

/// How well an observer saw the time up to the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    pub frames: u64,
    /// Frames beyond its memory.
    #[serde(default)]
    pub overflow: u64,
    /// Frames the kernel dropped because it was too slow.
    #[serde(default)]
    pub missed: u64,
    /// Whether it heard its end mark.
    pub complete: bool,
}

/// An interval `from_ns..until_ns` in which an ATM was allowed to speak. An extended lease is one interval or several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub atm: String,
    pub epoch: u64,
    pub from_ns: u64,
    /// The deadline, exclusive.
    pub until_ns: u64,
    /// When the ATM gave it up before the deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_ns: Option<u64>,
}

impl Lease {
    /// The end that counts, exclusive.
    pub fn end_ns(&self) -> u64 {
        self.revoked_ns
            .map_or(self.until_ns, |at| at.min(self.until_ns))
    }
}

/// How an ownership began, all instants as the ATM itself noted them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    pub atm: String,
    pub epoch: u64,
    /// Log index of its BeginEpoch.
    pub index: u64,
    /// When the ATM had applied that index.
    pub applied_ns: u64,
    /// The index that its forwarding table held at `table_ns`.
    pub table_index: u64,
    /// When its forwarding table held that.
    pub table_ns: u64,
    /// When its lease began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_ns: Option<u64>,
}

/// One sample of availability. The event's time is when the answer came, or when waiting for it ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Which series it belongs to, such as `ping` or `connect`.
    pub probe: String,
    /// From sending to the event's time, in nanoseconds.
    pub latency_ns: u64,
}

/// A fault that begins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultStart {
    /// Its number in this run; [`FaultStop`](super::Op::FaultStop) has the same.
    pub id: u64,
    /// Its kind in a word or two, such as `kill` or `cut-peers`: outages are summed up by it.
    pub fault: String,
    /// On whom, such as `atm1`; empty: the whole cluster.
    #[serde(default)]
    pub target: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub with: BTreeMap<String, String>,
}
