//! High availability: decides which ATM serves each address. docs/OWNERSHIP.md gives the rules.

pub mod fitness;
