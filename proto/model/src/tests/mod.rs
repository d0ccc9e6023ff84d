//! Tests that span several modules.

mod health;
mod lease_simulation;
mod ownership_rules;
mod state_properties;
mod stored_bytes;
