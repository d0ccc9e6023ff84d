//! The invariants that a state can break.

use std::net::IpAddr;

use crate::ids::{Epoch, ServerId, VirtualServiceId};

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A connection refers to a server that is not in the server table.
    UnknownServer(ServerId),
    /// A connection refers to a service that is not in the service table.
    UnknownService(VirtualServiceId),
    /// The per-server counts of connections or sticky clients do not add up to the size of their
    /// table.
    Miscounted,
    /// A connection to this server has a missing or unexpected source port. Only full-NAT and
    /// outbound connections have a source port.
    SourcePorts(ServerId),
    /// Two connections share a five-tuple on the server side.
    SourcePortTwice,
    /// Sticky clients of this service are bound to a server that the sticky rules do not allow.
    Sticky(VirtualServiceId, ServerId),
    /// A server set of this service is malformed or has an unknown ID, or its current set is empty.
    Hashing(VirtualServiceId),
    /// This node lease has the same member or slot as another, or an epoch that was never assigned.
    NodeLease(Epoch),
    /// This address's ownership refers to a lease that is not open, or has a malformed move.
    Ownership(IpAddr),
    /// The current configuration version is not the newest one in the history.
    CurrentNotNewest,
    /// A part has no `Part` block in the current configuration.
    PartWithoutBlock(String),
}
