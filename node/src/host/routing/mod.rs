//! Monitors the kernel's routes and this host's addresses.
//!
//! The dataplane resolves neighbours itself, but takes each destination's interface and router from
//! the kernel. `dataplane::network` reads that state, and this module decides when to do so.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dataplane::network::{LinkState, Network, RouteTable, routes};
use futures_util::future::BoxFuture;
use rtnetlink::MulticastGroup;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Routes;
use super::changes::{SETTLE, Schedule};

/// The delay before retrying a failed read.
const RETRY: Duration = Duration::from_secs(1);

/// The netlink groups whose changes can affect the [`View`].
const GROUPS: [MulticastGroup; 8] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Nexthop,
];

/// A snapshot of the kernel's network state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The interfaces that the dataplane uses.
    pub ifaces: Vec<IfaceView>,
    /// The routes through the dataplane's interfaces.
    pub routes: Arc<RouteTable>,
    /// The addresses of all interfaces, sorted.
    pub own: Vec<IpAddr>,
}

/// The kernel's state of one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceView {
    /// The interface index, which changes if the interface is recreated.
    pub index: u32,
    /// Whether the interface can carry packets.
    pub running: bool,
    /// For a bond, the index of the active member. When it changes, switches must relearn our MAC
    /// address.
    pub carried_by: Option<u32>,
    /// The MAC address, MTU and IPv6 addresses that the dataplane needs.
    pub link: LinkState,
}

impl Default for IfaceView {
    /// Returns a running interface without IPv6 addresses.
    fn default() -> Self {
        Self {
            index: 0,
            running: true,
            carried_by: None,
            link: LinkState::default(),
        }
    }
}

/// Monitors the kernel's network state over netlink.
///
/// Any notification triggers a full read, so lost notifications are harmless. Incremental updates
/// would not work: the kernel reports some changes in pieces, and does not report the IPv4 routes
/// that vanish with a link.
pub(crate) struct RouteMonitor {
    scope: Scope,
    schedule: Schedule,
    /// Set after a failed read, so that the failure is logged only once.
    failing: bool,
}

#[derive(Clone)]
struct Scope {
    interfaces: Vec<String>,
    preferred6: Option<Ipv6Addr>,
    /// The servers and the ATMs.
    destinations: watch::Receiver<BTreeSet<IpAddr>>,
    /// Set while the kernel has too many routes, so that only those to `destinations` are kept.
    is_filtered: Arc<AtomicBool>,
}

impl RouteMonitor {
    /// Starts monitoring this thread's network namespace. `preferred6` is the IPv6 address to use
    /// on an interface that has it.
    pub(crate) fn open(interfaces: &[String], preferred6: Option<Ipv6Addr>) -> io::Result<Self> {
        let schedule = Schedule::default();
        schedule.subscribe(&GROUPS)?;
        Ok(Self {
            scope: Scope {
                interfaces: interfaces.to_vec(),
                preferred6,
                destinations: watch::channel(BTreeSet::new()).1,
                is_filtered: Arc::default(),
            },
            schedule,
            failing: false,
        })
    }

    fn record_result(&mut self, view: io::Result<View>, begun: Instant) -> Option<View> {
        let retry = view.is_err().then_some(RETRY);
        self.schedule.finish(begun, retry.unwrap_or(SETTLE), retry);
        let interfaces = self.scope.interfaces.join(" ");
        let failed_before = std::mem::replace(&mut self.failing, view.is_err());
        match &view {
            Ok(_) if failed_before => info!(interfaces, "route monitoring resumed"),
            Err(error) if !failed_before => warn!(
                interfaces, %error,
                "route monitoring failed; using the last known routes"
            ),
            Ok(_) | Err(_) => {}
        }
        view.ok()
    }
}

impl Routes for RouteMonitor {
    fn read_view(&mut self) -> Option<View> {
        let begun = Instant::now();
        let view = self.scope.read_view();
        self.record_result(view, begun)
    }

    fn follow_destinations(&mut self, destinations: watch::Receiver<BTreeSet<IpAddr>>) {
        self.scope.destinations = destinations;
    }

    fn next(&mut self) -> BoxFuture<'_, View> {
        Box::pin(async move {
            loop {
                let is_filtered = self.scope.is_filtered.load(Ordering::Relaxed);
                tokio::select! {
                    () = self.schedule.wait() => {}
                    Ok(()) = self.scope.destinations.changed(), if is_filtered => {
                        self.schedule.note_change();
                        continue;
                    }
                }
                self.schedule.take();
                let (scope, begun) = (self.scope.clone(), Instant::now());
                let view = tokio::task::spawn_blocking(move || scope.read_view()).await;
                // The task is cancelled only during runtime shutdown.
                let view = view.unwrap_or_else(|error| Err(error.into()));
                if let Some(view) = self.record_result(view, begun) {
                    return view;
                }
            }
        })
    }
}

impl Scope {
    fn read_routes(&self, links: &[u32]) -> io::Result<RouteTable> {
        let all = routes(links, None);
        let is_full = all
            .as_ref()
            .is_err_and(|it| it.kind() == io::ErrorKind::QuotaExceeded);
        let was_full = self.is_filtered.swap(is_full, Ordering::Relaxed);
        if !is_full {
            return all;
        } else if !was_full {
            warn!("too many routes to copy: clients are reached by the default route");
        }
        let destinations = self.destinations.borrow().clone();
        routes(links, Some(&destinations))
    }

    fn read_view(&self) -> io::Result<View> {
        let network = Network::read()?;
        let iface = |name: &String| match network.link(name) {
            Some(link) => IfaceView {
                index: link.index,
                running: link.running,
                carried_by: link.carried_by,
                link: LinkState {
                    mac: link.mac,
                    mtu: link.mtu,
                    ours6: network.addresses6(link, self.preferred6),
                },
            },
            // Report a missing interface as down, so that the others keep working.
            None => IfaceView {
                running: false,
                ..IfaceView::default()
            },
        };
        let ifaces: Vec<IfaceView> = self.interfaces.iter().map(iface).collect();
        if ifaces.iter().all(|iface| iface.index == 0) {
            let missing = format!("there is no interface {}", self.interfaces.join(" "));
            return Err(io::Error::new(io::ErrorKind::NotFound, missing));
        }
        let links: Vec<u32> = ifaces.iter().map(|iface| iface.index).collect();
        Ok(View {
            ifaces,
            routes: Arc::new(self.read_routes(&links)?),
            own: network.own(),
        })
    }
}
