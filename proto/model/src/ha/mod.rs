//! High availability: decides which ATM serves each address. docs/OWNERSHIP.md gives the rules.

pub mod address_groups;
pub mod assignment;
pub mod controller;
pub mod demotion;
pub mod failover;
pub mod fitness;
pub mod floating;
pub mod lease;
pub mod leases;
pub mod members;
pub mod node_leases;
pub mod ownership;
mod placement;
pub mod preemption;
mod rank;
pub mod roster;
pub mod serving;
pub mod suspicion;
pub mod tie_breaker;
