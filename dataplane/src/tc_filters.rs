//! Restores the egress gate and the fast path when another program removes their tc filters.
//!
//! Before Linux 6.6, they are filters of a `clsact` qdisc, which traffic shaping scripts and
//! monitoring agents delete as a whole.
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

use crate::network::has_tc_filter;

/// The pause between two checks. A filter is restored at the second check that misses it, because
/// a script that deletes the qdisc in order to add its own would fail if ours were back at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a failure, the filters are attached again at every tenth check.
const CHECKS_PER_RETRY: u32 = 10;
/// The index of the loopback interface in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The interfaces that should have our filters.
#[derive(Debug, Default)]
pub(crate) struct TcFilters {
    /// Keyed by interface ID, with `None` for the loopback interface. Locked during a check.
    ifaces: Mutex<BTreeMap<Option<u8>, Watched>>,
    /// The failures of the last check. Reading them never waits for the kernel.
    failures: Mutex<Vec<String>>,
}

#[derive(Debug)]
struct Watched {
    name: String,
    index: u32,
    has_fast_path: bool,
    /// The number of consecutive checks that have missed a filter.
    misses: u32,
    failure: Option<String>,
}

/// The thread that checks the filters. Dropping this value ends it.
#[derive(Debug)]
pub(crate) struct FilterKeeper {
    stop: mpsc::SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl TcFilters {
    /// Watches the gate of the interface with this kernel index, and its fast path if it has one.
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

    /// Starts checking in the calling thread's network namespace. This needs a thread of its own,
    /// because netlink requests wait for any other change of the host's network.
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
        // A request that fails, for example for lack of descriptors, says nothing about the filter.
        let (Ok(has_gate), Ok(has_forward)) = (
            has_tc_filter(self.index, true, GATE_HANDLE),
            has_tc_filter(self.index, false, FORWARD_HANDLE),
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
