//! The eventfd that wakes the engine.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::{Result, read, write};

pub(crate) fn waker() -> Result<Arc<OwnedFd>> {
    Ok(Arc::new(eventfd(
        0,
        EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK,
    )?))
}

/// Wakes the engine from its current or next sleep. Write errors are ignored, because they mean
/// that a wake-up is already pending.
pub(crate) fn notify(waker: &impl AsFd) {
    let _full = write(waker, &1_u64.to_ne_bytes());
}

/// Clears pending wake-ups, and returns whether there were any.
pub(crate) fn drain(waker: &impl AsFd) -> bool {
    read(waker, &mut [0_u8; 8]).is_ok()
}
