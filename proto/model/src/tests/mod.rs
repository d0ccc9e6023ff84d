//! Tests that span several modules.

mod health;
mod lease_simulation;
mod state_properties;
mod stored_bytes;
mod tenure_rules;
