//! Captures through the core, offline: what an active ATM with a configuration would do with each frame of a file.
//!
//! `capture` reads and writes files, `merged` reads those of several interfaces, `setup` makes the state and the interfaces of
//! the ATM, `driver` plays the engine and the cluster around the core, `network` the hosts on the wire, `vlan` the tags there.
//! No decision is made here.

mod capture;
mod driver;
mod merged;
mod network;
mod setup;
#[cfg(test)]
mod tests;
mod vlan;

pub use capture::{Capture, CaptureError, CaptureWriter, Captured, Resolution};
pub use driver::{Emit, Explained, Offline, Outcome};
pub use merged::Captures;
pub use setup::{Own, Setup, SetupError};
