//! Grants, renews and revokes the node leases of `model::ha::node_leases` (ADR-0036).

pub mod rules;
pub mod supervisor;
