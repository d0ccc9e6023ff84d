//! Ownership of the VIPs: failover, switchover and address conflicts.

mod actions;
pub(crate) mod bgp;
pub(crate) mod conflicts;
pub(crate) mod failover;
pub(crate) mod floating;
pub(crate) mod placement;
mod reports;
pub(crate) mod rivals;
mod tie_breaker;
