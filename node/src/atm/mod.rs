//! What makes an ATM of consensus and a packet engine: the tenure, the members, the records of
//! connections, the forwarding table, and conflicts.

pub(crate) mod conflicts;
mod gather;
pub(crate) mod members;
pub(crate) mod notes;
pub(crate) mod packets;
pub(crate) mod replicator;
pub(crate) mod tenure;
