//! The interface of the forwarder.

pub(crate) mod control;
pub(crate) mod floating;
pub(crate) mod replacement;
