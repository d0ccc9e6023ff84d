//! Announces the VIPs by ARP and neighbour discovery.

pub(crate) mod conflicts;
pub(crate) mod speaker;
