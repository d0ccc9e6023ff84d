//! Keeps the kernel and the routing daemon in sync with [`Serving`](failover::serving::Serving),
//! and watches for other hosts that claim the same addresses.

pub(crate) mod bgp;
pub(crate) mod claim;
pub(crate) mod conflicts;
pub(crate) mod floating;
pub(crate) mod foreign_clusters;
pub(crate) mod migration;
pub(crate) mod notify;
