//! The kernel of a simulated machine: the carrier of its links, the floating addresses and their
//! fence (ADR-0030).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dataplane::{Clock as _, FloatingReport, FloatingSpec, LeaseCell};
use futures_util::future::BoxFuture;
use model::Instant;
use node::{HostFloating, Routes, View};
use tokio::sync::watch;

use super::clock::Clock;
use super::{Conditions, IFACES, lock};

/// The time after which the kernel removes an address that is not renewed.
const LIFETIME: Duration = Duration::from_secs(6);

/// The time that a request to the kernel takes.
const REQUEST: Duration = Duration::from_millis(2);

/// A handle to a kernel. Clones share the kernel, which outlives the ATM's process.
#[derive(Clone)]
pub(crate) struct Kernel {
    clock: Clock,
    state: Arc<Mutex<KernelState>>,
    conditions: watch::Receiver<Conditions>,
}

#[derive(Default)]
struct KernelState {
    /// The lease of the most recently started ATM process.
    lease: Option<Arc<LeaseCell>>,
    /// The lease that the fence enforces. It belongs to the process that attached the fence.
    fence: Option<Arc<LeaseCell>>,
    addresses: BTreeSet<IpAddr>,
    /// The expiry time of `addresses`, if there are any.
    address_until: Option<Instant>,
    next_pass: Option<Instant>,
}

impl Kernel {
    pub(super) fn new(clock: Clock, conditions: watch::Receiver<Conditions>) -> Self {
        Self {
            clock,
            state: Arc::default(),
            conditions,
        }
    }

    /// Returns true if the kernel has a floating address at the true time `now`.
    pub(crate) fn has_address(&self, address: Ipv4Addr, now: Duration) -> bool {
        let state = lock(&self.state);
        state.address_until > Some(self.clock.at(now)) && state.addresses.contains(&address.into())
    }

    /// Returns true if the kernel would send from a floating address, and reply to ARP for it.
    pub(crate) fn uses_address(&self, address: Ipv4Addr, now: Duration) -> bool {
        let until = |fence: &LeaseCell| fence.read().map(|lease| lease.until);
        let until = lock(&self.state).fence.as_deref().map(until);
        self.has_address(address, now) && until.is_none_or(|until| until > Some(self.clock.at(now)))
    }

    pub(super) fn set_lease(&self, lease: Arc<LeaseCell>) {
        lock(&self.state).lease = Some(lease);
    }

    pub(super) fn crashed(&self) {
        *lock(&self.state) = KernelState::default();
    }

    /// Returns a route monitor that reports `view`, updated with each link's current carrier state.
    pub(super) fn routes(&self, view: View) -> impl Routes + use<> {
        let conditions = self.conditions.clone();
        Links { view, conditions }
    }

    /// Waits until a request of the process has reached the kernel.
    async fn request(&self) {
        tokio::time::sleep(REQUEST).await;
        let mut conditions = self.conditions.clone();
        // The channel never closes, because the machine owns the sender.
        let _never_closed = conditions
            .wait_for(|it| !it.is_paused && !it.netlink_hangs)
            .await;
    }
}

impl HostFloating for Kernel {
    fn put(&self, spec: FloatingSpec) -> BoxFuture<'_, FloatingReport> {
        Box::pin(async move {
            self.request().await;
            let mut state = lock(&self.state);
            let held = spec.addresses.iter().filter(|address| address.is_held);
            state.addresses = held.map(|it| it.address).collect();
            let is_held = !state.addresses.is_empty();
            state.fence = state.lease.clone().filter(|_| !spec.addresses.is_empty());
            state.address_until = is_held.then(|| self.clock.now() + LIFETIME);
            state.next_pass = (!spec.addresses.is_empty()).then(|| self.clock.now() + LIFETIME / 2);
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
            let mut state = lock(&self.state);
            (state.address_until, state.next_pass) = (None, None);
            FloatingReport::default()
        })
    }

    fn due(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(next) = lock(&self.state).next_pass else {
                return std::future::pending().await;
            };
            tokio::time::sleep(next.saturating_since(self.clock.now())).await;
        })
    }
}

/// Reports carrier changes.
struct Links {
    view: View,
    conditions: watch::Receiver<Conditions>,
}

impl Links {
    fn read(&mut self) -> View {
        let lacking: [bool; IFACES] = self.conditions.borrow_and_update().lacks_carrier;
        for (iface, lacks_carrier) in self.view.ifaces.iter_mut().zip(lacking) {
            iface.running = !lacks_carrier;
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
            // The channel never closes, because the machine owns the sender.
            let _never_closed = self.conditions.changed().await;
            self.read()
        })
    }
}
