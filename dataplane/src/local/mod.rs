//! Traffic between the engine and the host that it runs on.

pub(crate) mod cable;
pub(crate) mod own_stack;
pub(crate) mod probe_path;
pub(crate) mod tun;
