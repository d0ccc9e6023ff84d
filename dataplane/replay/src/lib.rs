//! Replays packet captures through the forwarding core, to show what an active ATM would do with
//! each frame. This is the engine behind `atmctl explain`.
//!
//! `capture` reads and writes files, and `merged` interleaves the captures of several interfaces.
//! `setup` builds the ATM's state. `driver` simulates the engine and the cluster, `network` the
//! neighbours, and `vlan` the kernel's handling of tags.

mod capture;
mod driver;
mod merged;
mod network;
mod setup;
#[cfg(test)]
mod tests;
mod vlan;

pub use capture::{Capture, CaptureError, CaptureWriter, Captured, Resolution};
pub use driver::{Emit, Explained, Outcome, Replay};
pub use merged::Captures;
pub use setup::{OwnAddress, Setup, SetupError};
