//! A userspace switch that replaces the lab's bridge. It can delay and reorder frames on kernels
//! without netem.
//!
//! One thread reads all ports through AF_PACKET, with virtio-net headers so that GSO frames stay
//! whole. It passes each frame to `Core` and sends those that are due.
//!
//! Invariant: the random choices on a path depend only on the seed and on the order of that path's
//! frames.

mod core;
mod frame;
mod mac_table;
mod run;
mod socket;

pub use run::Switch;
