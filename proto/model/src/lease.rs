//! The lease as the dataplane sees it, and the replicated record of its epoch (ADR-0001).

use std::time::Duration;

use crate::Instant;
use crate::ids::{Epoch, NodeId};

/// Permission to answer ARP and forward packets until a deadline. The dataplane checks it before
/// sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub epoch: Epoch,
    /// The deadline. The lease is valid only strictly before this instant.
    pub until: Instant,
}

/// The record of one epoch, during which one ATM owns the VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderEpoch {
    pub epoch: Epoch,
    pub node: NodeId,
    /// The owner's name in `AtmPool`.
    pub name: String,
    /// The Raft term in which the owner was leader.
    pub term: u64,
    /// Duration of the owner's lease.
    pub lease: Duration,
    /// Whether the owner stopped forwarding and committed `EndEpoch`.
    pub ended: bool,
    /// Duration of the longest lease that an earlier owner may still have held when this epoch
    /// began. The value carries over to later epochs until one ends cleanly, which proves that its
    /// owner completed the lease wait.
    pub longest_older_lease: Duration,
}
