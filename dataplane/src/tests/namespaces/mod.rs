//! The engine between real kernels: clients with their default offloads, servers, and nothing simulated but the replicator.

mod decapsulate;
mod failures;
mod firewall;
mod forwarding;
mod lab;
mod multicast;
mod offload;
mod own_packets;
mod silence;
mod stream;
mod trace;
mod vlan;
