//! Real servers: the ATMs publish a plan for each, and its agent applies the plan to its host.

pub(crate) mod agent;
pub(crate) mod plans;
pub mod role;
mod wire;
