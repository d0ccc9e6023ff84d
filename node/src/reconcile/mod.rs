//! Keeps the kernel and the routing daemon in sync with [`Serving`](failover::serving::Serving),
//! and watches for other hosts that claim the same addresses.

pub(crate) mod bgp;
pub(crate) mod claim;
mod conflicts;
pub(crate) mod floating;
pub(crate) mod notify;
pub(crate) mod rivals;
pub(crate) mod standby;

use dataplane::EngineSnapshot;
use dataplane_core::Conflict;

use crate::cluster::Node;

/// Publishes the address conflicts and the other clusters in the engine's `current` snapshot.
/// `before` has the conflicts of the previous one.
pub(crate) fn publish_conflicts(node: &Node, before: &[Conflict], current: &EngineSnapshot) {
    conflicts::publish(node, before, &current.conflicts);
    rivals::publish(node, &current.rivals);
}
