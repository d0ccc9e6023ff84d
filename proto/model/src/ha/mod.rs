//! The replicated tables that say which ATM serves each address. The crate `failover` decides how
//! they change, and docs/design/addresses.md gives the rules.

pub mod assignment;
pub mod beacon;
pub mod node_leases;
pub mod ownership;
pub mod roster;
