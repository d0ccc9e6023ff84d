//! A stub network stack for witnesses and simulated hosts.

use std::future::{pending, ready};

use dataplane::{FirewallSpec, FloatingReport, FloatingSpec};
use futures_util::future::BoxFuture;

use super::{HostFirewall, HostFloating, Routes, View};

/// A network whose routes and addresses never change, and whose firewall does nothing.
pub struct StaticNetwork(pub View);

impl Routes for StaticNetwork {
    fn read_view(&mut self) -> Option<View> {
        Some(self.0.clone())
    }

    fn next(&mut self) -> BoxFuture<'_, View> {
        Box::pin(pending())
    }
}

impl HostFirewall for StaticNetwork {
    fn put(&self, _: FirewallSpec) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn keep(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}

/// A stub for hosts that never install floating addresses.
pub(crate) struct NoFloating;

impl HostFloating for NoFloating {
    fn put(&self, _: FloatingSpec) -> BoxFuture<'_, FloatingReport> {
        self.withdraw()
    }

    fn withdraw(&self) -> BoxFuture<'_, FloatingReport> {
        Box::pin(ready(FloatingReport::default()))
    }

    fn due(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }
}
