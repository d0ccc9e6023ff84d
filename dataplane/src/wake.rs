//! Wakes the engine, whether it is a thread or a task.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, eventfd};
use rustix::io::{Result, read, write};
use tokio::sync::Notify;

/// Wakes an engine thread through an eventfd, or notifies the task that steps an engine.
#[derive(Debug)]
pub(crate) struct Waker {
    fd: OwnedFd,
    pub(crate) task: Notify,
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

pub(crate) fn waker() -> Result<Arc<Waker>> {
    Ok(Arc::new(Waker {
        fd: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        task: Notify::new(),
    }))
}

/// Wakes the engine from its current or next sleep. Write errors are ignored, because they mean
/// that a wake-up is already pending.
pub(crate) fn notify(waker: &Waker) {
    let _full = write(waker, &1_u64.to_ne_bytes());
    waker.task.notify_one();
}

/// Clears the eventfd, and returns whether a wake-up was pending.
pub(crate) fn drain(waker: &Waker) -> bool {
    read(waker, &mut [0_u8; 8]).is_ok()
}
