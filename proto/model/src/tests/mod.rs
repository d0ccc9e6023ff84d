//! Tests that span several modules.

mod failover_rules;
mod health;
mod homes;
mod lease_simulation;
mod node_leases;
mod room;
mod state_properties;
mod stored_bytes;
mod writers;
