//! The thread that runs the health checks of the servers.
//!
//! Invariant: the thread has its own timers and sockets, so no check ever occupies or wakes the
//! thread of Raft. It never gets real-time priority.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

use super::{Host, blocking};

/// The time that a stop waits for a check's work on files. On a hung file system, that never ends.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Owns the thread's runtime.
pub struct CheckThread(Option<Runtime>);

impl CheckThread {
    /// Leaves the checks on the caller's runtime, as a simulation must.
    pub const NONE: Self = Self(None);

    pub(super) fn start() -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).enable_all().thread_name("checks");
        Ok(Self(Some(builder.build()?)))
    }

    pub(crate) fn handle(&self) -> Handle {
        let own = self.0.as_ref().map(|it| it.handle().clone());
        own.unwrap_or_else(Handle::current)
    }

    /// Waits until all checks have been dropped, which ends their programs.
    pub(crate) async fn stop(mut self, host: &dyn Host) {
        if let Some(runtime) = self.0.take() {
            let _exiting = blocking(host, move || runtime.shutdown_timeout(STOP_TIMEOUT)).await;
        }
    }
}

impl Drop for CheckThread {
    /// A task must not wait for the end of a runtime.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
