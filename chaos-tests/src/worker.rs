//! Background threads that stop when their handle is dropped.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};

use crate::lab::{LabError, enter};

/// A thread handle. Dropping it sets the thread's stop flag and joins the thread.
#[derive(Debug)]
pub(crate) struct Worker {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Runs `work`, which must return soon after its flag is set.
    pub(crate) fn start(
        name: &str,
        work: impl FnOnce(&AtomicBool) + Send + 'static,
    ) -> io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&stopped))?;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }

    /// Like [`Self::start`], but runs in the network namespace `namespace`.
    pub(crate) fn start_inside(
        namespace: &str,
        name: &str,
        work: impl FnOnce(&AtomicBool) + Send + 'static,
    ) -> Result<Self, LabError> {
        let (entered_tx, entered) = mpsc::channel();
        let namespace = namespace.to_owned();
        let cannot = || LabError::io(format!("start the thread {name}"));
        let worker = Self::start(name, move |stop| {
            let inside = enter(&namespace);
            let is_inside = inside.is_ok();
            let _ = entered_tx.send(inside);
            if is_inside {
                work(stop);
            }
        });
        let worker = worker.map_err(cannot())?;
        let ended = |_| cannot()(io::ErrorKind::BrokenPipe.into());
        entered.recv().map_err(ended)??;
        Ok(worker)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Locks `mutex` and ignores poisoning, because the guarded values are plain data.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
