//! Ownership of the VIPs: failover, switchover and address conflicts.

pub(crate) mod bgp;
pub(crate) mod conflicts;
pub(crate) mod failover;
pub(crate) mod floating;
pub(crate) mod placement;
pub(crate) mod rivals;
pub(crate) mod tie_breaker;
