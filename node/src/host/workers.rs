//! Builds the async runtime, and keeps long work from delaying its tasks.
//!
//! The runtime has one worker, because several would wake each other for every message. That worker
//! also drives all timers and sockets, so a task may block only through this module or
//! [`blocking`](super::blocking). It runs Raft and the lease, so its work must be bounded
//! (ADR-0061).

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::thread::available_parallelism;

use dataplane::{LongestPause, boottime};
use model::Instant;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use super::realtime::RUNTIME;
use crate::settings::Settings;

/// The longest time for which a worker has been busy without a break. No timer or message has
/// waited longer for it.
pub(crate) static LONGEST_PAUSE: LongestPause = LongestPause::new();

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
    crate::timing::RUNTIME_START.get_or_init(tokio::time::Instant::now);
    Builder::new_multi_thread()
        .worker_threads(workers)
        .enable_all()
        .thread_name(RUNTIME)
        .on_thread_unpark(move || _ = replace_wakeup(workers, Some(boottime())))
        .on_thread_park(move || {
            if let Some(woken) = replace_wakeup(workers, None) {
                LONGEST_PAUSE.record(woken, boottime());
            }
        })
        .build()
}

/// Replaces the time at which the calling worker woke up. A sole worker changes its thread in
/// [`block_in_place`], and one of several never does.
fn replace_wakeup(workers: usize, time: Option<Instant>) -> Option<Instant> {
    static OF_SOLE_WORKER: Mutex<Option<Instant>> = Mutex::new(None);
    thread_local! {
        static OF_THREAD: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    match workers {
        1 => std::mem::replace(&mut *OF_SOLE_WORKER.lock(), time),
        _ => OF_THREAD.replace(time),
    }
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
pub(crate) fn may_block<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    may_block_if(|| true, work)
}

/// Like [`may_block`], but only for the polls for which `is_long` returns true.
pub(crate) async fn may_block_if<T>(
    is_long: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    poll_fn(move |context| match is_long() {
        true => block_in_place(|| work.as_mut().poll(context)),
        false => work.as_mut().poll(context),
    })
    .await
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
    fn a_task_that_holds_up_a_worker_counts_as_a_pause() {
        let (runtime, pause) = (start("realtime = 10"), Duration::from_millis(200));
        let deadline = boottime() + PATIENCE;
        // A worker that has never slept has no time of its last wakeup.
        while LONGEST_PAUSE.get(boottime()) < pause {
            assert!(boottime() < deadline, "no pause was recorded");
            let task = runtime.spawn(async move { std::thread::sleep(pause) });
            runtime.block_on(task).unwrap();
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn with_realtime_the_workers_are_known_by_name_and_stay() {
        let runtime = start("realtime = 10");
        assert!(runtime.metrics().num_workers() > 1);
        let task = runtime.spawn(async { std::thread::current().name().map(str::to_owned) });
        assert_eq!(runtime.block_on(task).unwrap().as_deref(), Some(RUNTIME));
    }
}
