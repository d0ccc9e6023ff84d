//! Network address translation.

pub(crate) mod five_tuple;
pub(crate) mod translate;
