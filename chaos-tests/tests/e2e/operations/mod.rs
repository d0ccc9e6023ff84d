//! Restarts, failovers, server agents and monitoring, as an operator meets them.

mod failover_time;
mod failure_detection;
mod lost_directory;
mod monitoring;
mod restart;
mod sandbox;
mod server_agents;
