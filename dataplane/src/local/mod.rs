//! Traffic between the engine and the host that it runs on.

pub(crate) mod hairpin_tun;
pub(crate) mod local_delivery;
pub(crate) mod probe_path;
pub(crate) mod probe_refusals;
pub(crate) mod tun;
