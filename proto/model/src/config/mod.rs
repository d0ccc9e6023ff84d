//! The configuration in effect: its versions and parts, and the IDs and indexes derived from it.

pub(crate) mod allow;
pub mod catalog;
pub mod effects;
pub mod entries;
pub(crate) mod names;
pub mod noted_addresses;
pub(crate) mod numbering;
pub(crate) mod offers;
pub mod parts;
mod sticky;
pub(crate) mod version;
