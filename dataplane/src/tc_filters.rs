//! Restores the egress gate and the fast path when another program removes their tc filters.
//!
//! Before Linux 6.6, both programs are attached as filters on a `clsact` qdisc. Traffic shaping
//! scripts and monitoring agents sometimes delete that whole qdisc.
//!
//! Invariant: the fast path is off on an interface while a filter is known to be missing there.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dataplane_bpf::{FORWARD_HANDLE, GATE_HANDLE, Kernel};
use parking_lot::Mutex;
use tracing::warn;

use crate::network::tc::has_filter;

/// The interval between checks. A filter is restored only when two checks find it missing.
/// Restoring it immediately would break scripts that delete the qdisc to add their own.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a failure, attaching the filters is retried on every tenth check.
const CHECKS_PER_RETRY: u32 = 10;
/// The index of the loopback interface in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The interfaces that should have our filters.
#[derive(Debug, Default)]
pub(crate) struct TcFilters {
    /// Keyed by interface ID, with `None` for the loopback interface. Locked during a check.
    ifaces: Mutex<BTreeMap<Option<u8>, Watched>>,
    /// The failures from the last check, which can be read without blocking on the kernel.
    failures: Mutex<Vec<String>>,
}

#[derive(Debug)]
struct Watched {
    name: String,
    index: u32,
    has_fast_path: bool,
    /// The number of consecutive checks that found a filter missing.
    misses: u32,
    failure: Option<String>,
}

/// The thread that checks the filters. Dropping this value stops the thread.
#[derive(Debug)]
pub(crate) struct FilterKeeper {
    stop: mpsc::SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl TcFilters {
    /// Starts monitoring an interface's egress gate filter, and its fast path filter if it has one.
    /// `index` is the kernel's interface index.
    pub(crate) fn watch(&self, iface: u8, name: &str, index: u32, has_fast_path: bool) {
        self.ifaces
            .lock()
            .insert(Some(iface), Watched::new(name, index, has_fast_path));
    }

    /// Stops watching an interface. No check touches it after this returns.
    pub(crate) fn forget(&self, iface: u8) {
        self.ifaces.lock().remove(&Some(iface));
    }

    /// See [`Handle::lost_filters`](crate::Handle::lost_filters).
    pub(crate) fn failures(&self) -> Vec<String> {
        self.failures.lock().clone()
    }

    /// Starts checking in the calling thread's network namespace. Uses a dedicated thread, because
    /// netlink requests block during any other change to the host's network.
    pub(crate) fn keep(self: Arc<Self>, kernel: Arc<Kernel>) -> io::Result<FilterKeeper> {
        let (stop, stopped) = mpsc::sync_channel(1);
        let keep = move || {
            while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                self.check(&kernel);
            }
        };
        let builder = thread::Builder::new().name("tc-filters".to_owned());
        let thread = Some(builder.spawn(keep)?);
        Ok(FilterKeeper { stop, thread })
    }

    fn check(&self, kernel: &Kernel) {
        let mut ifaces = self.ifaces.lock();
        if kernel.has_loopback_gate() {
            let loopback = || Watched::new("lo", LOOPBACK_INDEX, false);
            ifaces.entry(None).or_insert_with(loopback);
        }
        for (iface, watched) in &mut *ifaces {
            watched.check(kernel, *iface);
        }
        let failures = ifaces.values().filter_map(|it| it.failure.clone());
        *self.failures.lock() = failures.collect();
    }
}

impl Watched {
    fn new(name: &str, index: u32, has_fast_path: bool) -> Self {
        Self {
            name: name.to_owned(),
            index,
            has_fast_path,
            misses: 0,
            failure: None,
        }
    }

    fn check(&mut self, kernel: &Kernel, iface: Option<u8>) {
        let fast_path = iface.filter(|_| self.has_fast_path);
        // A failed query does not mean that a filter is missing. For example, the process may be
        // out of file descriptors.
        let (Ok(has_gate), Ok(has_forward)) = (
            has_filter(self.index, true, GATE_HANDLE),
            has_filter(self.index, false, FORWARD_HANDLE),
        ) else {
            return;
        };
        let lacks_forward = fast_path.filter(|_| !has_forward);
        let is_whole = has_gate && lacks_forward.is_none();
        if let Some(iface) = fast_path {
            kernel.set_interface(iface, if is_whole { self.index } else { 0 });
        }
        if is_whole {
            (self.misses, self.failure) = (0, None);
            return;
        }
        self.misses = self.misses.wrapping_add(1);
        if self.misses % CHECKS_PER_RETRY != 2 {
            return;
        }
        let interface = self.name.as_str();
        if self.failure.is_none() {
            warn!(
                interface,
                "tc filters were removed externally: restoring them"
            );
        }
        let restore = || {
            if !has_gate {
                kernel.attach_gate(iface, interface)?;
            }
            lacks_forward.map_or(Ok(()), |iface| kernel.attach_forward(iface, interface))
        };
        self.failure = restore()
            .err()
            .map(|error| format!("cannot restore its tc filters on {interface}: {error}"));
        if self.failure.is_none() {
            self.misses = 0;
        }
    }
}

impl Drop for FilterKeeper {
    fn drop(&mut self) {
        let _ended = self.stop.try_send(());
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}
