//! Egress paths.

pub(crate) mod path_mtus;
