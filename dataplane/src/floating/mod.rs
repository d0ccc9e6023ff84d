//! Floating addresses (ADR-0030).

mod spec;

pub use spec::{FloatingAddress, FloatingReport, FloatingSpec};
