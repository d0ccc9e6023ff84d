//! Tests that span several modules.

mod failover_rules;
mod lease_simulation;
mod node_leases;
mod stopped_clock;
