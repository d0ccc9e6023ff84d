//! High availability: decides which ATM serves each address. docs/OWNERSHIP.md gives the rules.

pub mod controller;
pub mod fitness;
pub mod leases;
mod placement;
mod rank;
pub mod serving;
