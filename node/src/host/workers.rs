//! Builds the async runtime, and keeps long work from delaying its tasks.
//!
//! The runtime has one worker, because several would wake each other for every message. That worker
//! also drives all timers and sockets, so a task may block only through this module or
//! [`blocking`](super::blocking).

use std::future::poll_fn;
use std::io;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::thread::available_parallelism;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use super::realtime::RUNTIME;
use crate::settings::Settings;

/// Builds the tokio runtime, with named threads so that `realtime` can find them.
///
/// With `realtime`, it has a worker for each CPU and at least two. A thread that took over from a
/// blocked worker would lack that priority.
///
/// # Errors
///
/// Fails if the system lacks the resources for the runtime.
pub fn runtime(settings: &Settings) -> io::Result<Runtime> {
    let workers = match settings.realtime {
        Some(_) => available_parallelism().map_or(2, NonZeroUsize::get).max(2),
        None => 1,
    };
    Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .thread_name(RUNTIME)
        .build()
}

/// Runs `work`, which may block or compute for long. If this thread is the only worker, another one
/// takes over the other tasks. That costs a wakeup, so do not use it for each message.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    let has_one_worker = Handle::try_current().is_ok_and(|runtime| {
        runtime.runtime_flavor() == RuntimeFlavor::MultiThread
            && runtime.metrics().num_workers() == 1
    });
    match has_one_worker {
        true => tokio::task::block_in_place(work),
        false => work(),
    }
}

/// Runs each poll of `work` through [`block_in_place`].
pub(crate) async fn may_block<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|context| block_in_place(|| work.as_mut().poll(context))).await
}

/// Locks a mutex that another thread may hold during long work.
pub(crate) fn lock_in_place<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .try_lock()
        .unwrap_or_else(|| block_in_place(|| mutex.lock()))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    fn start(settings: &str) -> Runtime {
        runtime(&toml::from_str(settings).unwrap()).unwrap()
    }

    #[test]
    fn neither_a_blocked_task_nor_one_that_waits_for_its_lock_stops_the_timers() {
        let (runtime, mutex) = (start(""), Arc::new(Mutex::new(())));
        assert_eq!(runtime.metrics().num_workers(), 1);
        let ((locked, has_lock), (release, released)) = (mpsc::channel(), mpsc::channel());
        let held = Arc::clone(&mutex);
        let holder = runtime.spawn(may_block(async move {
            let _guard = held.lock();
            locked.send(()).unwrap();
            released.recv_timeout(PATIENCE)
        }));
        has_lock.recv_timeout(PATIENCE).unwrap();
        runtime.spawn(async move { drop(lock_in_place(&mutex)) });
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            release.send(())
        });
        assert_eq!(runtime.block_on(holder).unwrap(), Ok(()));
    }

    #[test]
    fn with_realtime_the_workers_are_known_by_name_and_stay() {
        let runtime = start("realtime = 10");
        assert!(runtime.metrics().num_workers() > 1);
        let task = runtime.spawn(async { std::thread::current().name().map(str::to_owned) });
        assert_eq!(runtime.block_on(task).unwrap().as_deref(), Some(RUNTIME));
    }
}
