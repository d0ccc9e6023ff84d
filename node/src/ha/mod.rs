//! Drives [`model::ha`]: failovers, switchovers and the moves of addresses.

mod actions;
pub(crate) mod driver;
pub(crate) mod last_takeover;
mod link;
pub(crate) mod moves;
mod repair;
mod reports;
