//! The kernel of a simulated machine: the carrier of its links, the floating address and its fence
//! (ADR-0030).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dataplane::{Clock as _, FloatingReport, FloatingSpec, LeaseCell};
use futures_util::future::BoxFuture;
use model::Instant;
use node::{HostFloating, Routes, View};
use tokio::sync::watch;

use super::clock::Clock;
use super::lock;

/// The time after which the kernel removes an address that is not renewed.
const LIFETIME: Duration = Duration::from_secs(6);

/// The time that a request to the kernel takes.
const REQUEST: Duration = Duration::from_millis(2);

/// A handle to a kernel. Clones share the kernel, which outlives the ATM's process.
#[derive(Clone)]
pub(crate) struct Kernel {
    clock: Clock,
    state: Arc<Mutex<KernelState>>,
    has_carrier: watch::Sender<bool>,
    is_paused: watch::Sender<bool>,
}

#[derive(Default)]
struct KernelState {
    /// The lease of the latest process.
    lease: Option<Arc<LeaseCell>>,
    /// The lease that the fence enforces, which is that of the process that attached it.
    fence: Option<Arc<LeaseCell>>,
    /// The end of the floating address's lifetime, if the kernel has the address.
    address_until: Option<Instant>,
}

impl Kernel {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            state: Arc::default(),
            has_carrier: watch::Sender::new(true),
            is_paused: watch::Sender::new(false),
        }
    }

    /// Returns true if the kernel has the floating address at the true time `now`.
    pub(crate) fn has_address(&self, now: Duration) -> bool {
        lock(&self.state).address_until > Some(self.clock.at(now))
    }

    /// Returns true if the kernel would send from the floating address, and reply to ARP for it.
    pub(crate) fn uses_address(&self, now: Duration) -> bool {
        let until = |fence: &LeaseCell| fence.read().map(|lease| lease.until);
        let until = lock(&self.state).fence.as_deref().map(until);
        self.has_address(now) && until.is_none_or(|until| until > Some(self.clock.at(now)))
    }

    pub(crate) fn set_carrier(&self, has_carrier: bool) {
        set(&self.has_carrier, has_carrier);
    }

    /// Holds back the requests of the ATM's process, or lets them pass again.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        set(&self.is_paused, is_paused);
    }

    pub(super) fn set_lease(&self, lease: Arc<LeaseCell>) {
        lock(&self.state).lease = Some(lease);
    }

    pub(super) fn crashed(&self) {
        *lock(&self.state) = KernelState::default();
    }

    /// Returns a monitor that reports `view` with the current carrier.
    pub(super) fn routes(&self, view: View) -> impl Routes + use<> {
        let has_carrier = self.has_carrier.subscribe();
        Links { view, has_carrier }
    }

    /// Waits until a request of the process has reached the kernel.
    async fn request(&self) {
        tokio::time::sleep(REQUEST).await;
        let mut is_paused = self.is_paused.subscribe();
        // The sender lives as long as `self`.
        let _never_closed = is_paused.wait_for(|is_paused| !is_paused).await;
    }
}

impl HostFloating for Kernel {
    fn put(&self, spec: FloatingSpec) -> BoxFuture<'_, FloatingReport> {
        Box::pin(async move {
            self.request().await;
            let mut state = lock(&self.state);
            let is_held = spec.addresses.iter().any(|address| address.is_held);
            state.fence = state.lease.clone().filter(|_| !spec.addresses.is_empty());
            state.address_until = is_held.then(|| self.clock.now() + LIFETIME);
            let absent = spec.addresses.iter().filter(|address| !address.is_held);
            FloatingReport {
                absent: absent.map(|it| it.address).collect(),
                ..FloatingReport::default()
            }
        })
    }

    fn withdraw(&self) -> BoxFuture<'_, FloatingReport> {
        Box::pin(async move {
            self.request().await;
            lock(&self.state).address_until = None;
            FloatingReport::default()
        })
    }

    fn due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(until) = lock(&self.state).address_until else {
                return std::future::pending().await;
            };
            let left = until.saturating_since(self.clock.now());
            tokio::time::sleep(left.saturating_sub(LIFETIME / 2)).await;
        })
    }
}

/// Reports the changes of the carrier.
struct Links {
    view: View,
    has_carrier: watch::Receiver<bool>,
}

impl Links {
    fn read(&mut self) -> View {
        let running = *self.has_carrier.borrow_and_update();
        for iface in &mut self.view.ifaces {
            iface.running = running;
        }
        self.view.clone()
    }
}

impl Routes for Links {
    fn read_view(&mut self) -> Option<View> {
        Some(self.read())
    }

    fn next(&mut self) -> BoxFuture<'_, View> {
        Box::pin(async move {
            // The machine keeps the sender.
            let _never_closed = self.has_carrier.changed().await;
            self.read()
        })
    }
}

fn set(flag: &watch::Sender<bool>, value: bool) {
    flag.send_if_modified(|known| std::mem::replace(known, value) != value);
}
