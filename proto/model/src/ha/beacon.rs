//! The beacons that the dataplane sends and receives for ATMs with a tie-breaker (ADR-0031).

use std::time::Duration;

use crate::Instant;
use crate::ids::{Epoch, NodeId};

/// The number of probes for the VIPs that must go unanswered (RFC 5227 §1.1, `PROBE_NUM`).
pub const PROBES: u8 = 3;

/// The role that an ATM states in its beacon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Standby,
    /// The ATM has lost contact with its cluster, and is waiting to take over.
    Wants,
    /// The ATM holds a lease without a majority, or will once the tie-breaker replies.
    Serves,
    /// The ATM is the leader of a majority.
    Leads,
}

/// The broadcast in which an ATM advertises its role to the rest of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beacon {
    pub node: NodeId,
    pub role: Role,
    /// The ATM's current epoch if it is serving, otherwise the highest epoch that it has begun
    /// without a quorum.
    pub epoch: Epoch,
    /// The sender's lease duration.
    pub lease: Duration,
    /// True if the sender may become active, has no fault, and gets replies from its tie-breaker.
    pub is_ready: bool,
    /// The send time on the sender's clock. Other ATMs only echo it.
    pub sent: Instant,
    /// The `sent` of the latest renewal that the sender has heard, if it cannot take over itself
    /// (rule 13).
    pub acknowledges: Option<Instant>,
}

/// A beacon to broadcast, followed by a request to the tie-breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub beacon: Beacon,
    /// True to also probe whether another host answers for the VIPs.
    pub probes_vips: bool,
    /// True to announce the VIPs again, because another ATM has served them.
    pub announces_vips: bool,
    /// True if any neighbour may be asked in place of a silent tie-breaker (rule 14).
    pub accepts_substitute: bool,
    /// True to also send the beacon in a frame of its own, because the network may answer the
    /// request for an IPv4 tie-breaker without passing it on (rule 15).
    pub needs_own_frame: bool,
    /// True to also send the beacon through the tie-breaker, as an IP packet for each other ATM
    /// (rule 16).
    pub is_routed: bool,
}
