//! Operational tests: restarts, failovers, server agents and monitoring.

mod alone;
mod claims;
mod commands;
mod cost;
mod drains;
mod drill;
mod failover_time;
mod failure_detection;
mod hash_table;
mod hashing;
mod json_api;
mod large_cluster;
mod lost_directory;
mod migration;
mod monitoring;
mod owners;
mod parts;
mod reload;
mod replacement;
mod restart;
mod sandbox;
mod scale;
pub(crate) mod server_agents;
mod tie_breaker;
mod tracking;
mod traffic;
mod unnumbered;
