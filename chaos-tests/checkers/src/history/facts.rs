//! The data of larger operations and facts. Absent optional fields are left out of the file.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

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
    /// The ATM that was queried.
    pub atm: String,
    /// Result: the index that the ATM had applied.
    #[serde(default)]
    pub applied: u64,
    /// Result: whether the read was linearizable, that is, the ATM had applied every entry
    /// committed before the request.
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
    /// The server that handles the connection.
    pub server: String,
    /// Whether the connection is open, or was closed by its client.
    pub alive: bool,
    /// The reason why the connection ended, if it did.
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
    /// Lines in either direction that never arrived, although a later one did.
    #[serde(default)]
    pub lost: u64,
    /// Lines in either direction that arrived twice.
    #[serde(default)]
    pub repeated: u64,
    /// Lines in either direction that arrived after a later one.
    #[serde(default)]
    pub out_of_order: u64,
}

/// A run of consecutive frames that one ATM sent for one VIP.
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
    #[serde(rename = "holder")]
    pub owner: String,
    pub other: String,
    pub how: Evidence,
}

/// Statistics that show whether the capture was complete at the time of the event.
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
    /// The log index that the forwarding table reflected at `table_ns`.
    pub table_index: u64,
    pub table_ns: u64,
    /// Start of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimed_ns: Option<u64>,
}

/// One ATM's assessment of the cluster. An ATM that does not respond is not OK, and has no
/// problems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assessment {
    pub atm: String,
    pub ok: bool,
    pub summary: String,
    /// Each problem's kind, as the API names it, and its text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<(String, String)>,
}

impl Assessment {
    /// Returns whether an operator who reads this would expect a takeover to work. A warning about
    /// something else, such as a slow disk or a server, does not excuse a failed one.
    pub fn promises_takeover(&self) -> bool {
        const OTHER_SUBJECTS: [&str; 7] = [
            "KIND_NOTICE",
            "KIND_UNVERIFIED",
            "KIND_SERVER_DOWN",
            "KIND_LAST_SERVER",
            "KIND_SERVER_UNCHECKED",
            "KIND_SERVER_SILENT",
            "KIND_SECOND_PRIMARY",
        ];
        // A notice can be about anything, so its words decide.
        let is_other = |(kind, text): &(String, String)| {
            OTHER_SUBJECTS.contains(&kind.as_str()) && !text.contains("not take over")
        };
        self.ok || !self.problems.is_empty() && self.problems.iter().all(is_other)
    }
}

/// One availability sample. The event's time is that of the response or the timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The name of the series, such as `connect`.
    pub probe: String,
    /// The time from sending the probe to this event, in nanoseconds.
    pub latency_ns: u64,
}

/// The injection of a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultStart {
    /// The fault's number. The matching [`FaultStop`](super::Op::FaultStop) has the same number.
    pub id: u64,
    /// The fault's name, such as `kill`. Outages are grouped by it.
    pub fault: String,
    /// The affected hosts, such as `atm1`. Empty means the whole cluster.
    #[serde(default)]
    pub target: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub with: BTreeMap<String, String>,
    /// Set for a lasting fault, which stays in place until clients are served or its time limit
    /// expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasting: Option<Lasting>,
}

/// The requirements that a cluster must meet during a lasting fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lasting {
    /// The longest total outage that the fault may cause in one series of probes.
    pub bound_ns: u64,
    /// The probe series that may fail, because no ATM could serve them during the fault.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excused: Vec<String>,
    /// Replaces the usual [time to notice](Self::notice_ns).
    pub notice_ns: Option<u64>,
    /// Replaces the usual [time to recover](Self::recovery_ns).
    pub recovery_ns: Option<u64>,
    /// The checks of everyday traffic that must pass all the same, because this is planned work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub enforced: Vec<crate::Checker>,
}

impl Lasting {
    /// Returns whether the series `probe` is allowed to fail throughout the fault.
    pub fn excuses(&self, probe: &str) -> bool {
        self.excused.iter().any(|excused| excused == probe)
    }

    /// Returns how long the status may stay OK while clients fail: by default, half the bound.
    pub fn notice_ns(&self) -> u64 {
        self.notice_ns.unwrap_or(self.bound_ns / 2)
    }

    /// Returns the time limit for full recovery after the fault. By default it is twice the bound,
    /// because a returning ATM has to start and catch up.
    pub fn recovery_ns(&self) -> u64 {
        self.recovery_ns.unwrap_or(2 * self.bound_ns)
    }
}

/// The reason why a frame shows a split brain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Evidence {
    /// A frame of this kind from an ATM that does not own the VIP.
    Sent(FrameKind),
    /// An announcement by an ATM that lost the VIP only this many nanoseconds earlier.
    Alternated(u64),
}

/// The kind of a captured frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FrameKind {
    /// Gratuitous ARP: the sender and target addresses are both the VIP (RFC 5227 §1.1, RFC 2002
    /// §4.6).
    GratuitousArp,
    /// An ARP reply for the VIP.
    ArpReply,
    /// An ARP request sent from the VIP. Hosts learn from it as from a reply (RFC 826).
    ArpRequest,
    /// A packet for the VIP inside IPIP (RFC 2003), on its way to a server.
    Tunnelled,
    /// A packet for the VIP, not encapsulated, on its way to a server.
    Direct,
    /// A packet whose source is a floating address.
    Sourced,
    /// A packet for the VIP that implies no ownership. It is relayed to another ATM, or the ATM
    /// itself is the client, as in a health check.
    Relayed,
}
