//! Follows what the kernel knows of the network: routes to servers, and the host's own addresses.
//!
//! The packet path finds neighbours itself, but the kernel decides by which interface and which
//! router a server is reached. `dataplane::network` reads this; here is when it is read again.

#[cfg(test)]
pub(crate) mod tests;

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Once};
use std::time::Duration;

use dataplane::network::{LinkState, Network, RouteTable, has_policies, routes};
use futures_util::future::BoxFuture;
use rtnetlink::MulticastGroup;
use tokio::net::UnixDatagram;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Routes;
use super::changes::subscribe;

/// Wait after a change for more of them: they come in bursts, as when a routing daemon starts or a
/// link comes up.
const SETTLE: Duration = Duration::from_millis(50);
/// The wait is at least this many times what the last reading took, however often routes change.
const REST: u32 = 4;
/// Wait before asking the kernel again after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Reports discarded at once: more than a socket's buffer holds. Any that are left cause another
/// reading.
const REPORTS_MAX: usize = 16_384;

/// The kernel reports in these groups whatever may change the view.
const GROUPS: [MulticastGroup; 6] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Nexthop,
];

/// What the kernel knows of the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The interfaces of the packet path.
    pub ifaces: Vec<IfaceView>,
    /// Routes on them.
    pub routes: Arc<RouteTable>,
    /// Addresses of all interfaces, sorted.
    pub own: Vec<IpAddr>,
}

/// What it knows of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceView {
    /// The interface's number. Another one of the same name has another.
    pub index: u32,
    /// Whether the interface can carry packets.
    pub running: bool,
    /// Of a bond: the member that carries its packets. Whoever is beyond it has to learn a new way to us when that changes.
    pub carried_by: Option<u32>,
    /// What the packet path has to know of it.
    pub link: LinkState,
}

impl Default for IfaceView {
    /// One that can carry packets, and has no IPv6 addresses.
    fn default() -> Self {
        Self {
            index: 0,
            running: true,
            carried_by: None,
            link: LinkState::default(),
        }
    }
}

/// Follows the kernel.
///
/// Whatever a report says, everything is read again. The kernel reports some changes in pieces, and
/// others not at all (the IPv4 routes that vanish with a link). So a lost report does no harm.
pub(crate) struct Follower {
    place: Place,
    changes: UnixDatagram,
    pause: Duration,
    /// The last reading failed, and the log says so.
    failing: bool,
}

#[derive(Clone)]
struct Place {
    interfaces: Vec<String>,
    preferred6: Option<Ipv6Addr>,
}

impl Follower {
    /// Follows from now on, in this thread's network namespace. `preferred6`: the IPv6 address to
    /// choose where an interface has it.
    pub(crate) fn open(interfaces: &[String], preferred6: Option<Ipv6Addr>) -> io::Result<Self> {
        let groups = GROUPS.map(|group| 1 << (group as u32 - 1));
        Ok(Self {
            place: Place {
                interfaces: interfaces.to_vec(),
                preferred6,
            },
            changes: subscribe(None, groups.into_iter().sum())?,
            pause: SETTLE,
            failing: false,
        })
    }

    /// Discards the reports so far: the next reading covers them.
    fn discard_reports(&self) {
        for _ in 0..REPORTS_MAX {
            let taken = self.changes.try_recv(&mut [0]);
            if taken.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                break;
            }
        }
    }

    fn seen(&mut self, view: io::Result<View>, begun: Instant) -> Option<View> {
        self.pause = SETTLE.max(begun.elapsed() * REST);
        let interfaces = self.place.interfaces.join(" ");
        let failed_before = std::mem::replace(&mut self.failing, view.is_err());
        match &view {
            Ok(_) if failed_before => info!(interfaces, "the kernel's routes are followed again"),
            Err(error) if !failed_before => warn!(
                interfaces, %error,
                "the kernel's routes are not followed; the last known ones stay in force"
            ),
            Ok(_) | Err(_) => {}
        }
        view.ok()
    }
}

impl Routes for Follower {
    /// If the interfaces have too many routes, only their networks and the default routes count.
    fn look(&mut self) -> Option<View> {
        let begun = Instant::now();
        let view = self.place.look(false);
        self.seen(view, begun)
            .or_else(|| self.place.look(true).ok())
    }

    fn next(&mut self) -> BoxFuture<'_, View> {
        Box::pin(async move {
            loop {
                if self.failing {
                    tokio::time::sleep(RETRY).await;
                } else {
                    // Reading again never does harm, even if this is an error of the socket.
                    let _ready = self.changes.readable().await;
                    tokio::time::sleep(self.pause).await;
                }
                // The burst is over. Later reports are about new changes.
                self.discard_reports();
                let (place, begun) = (self.place.clone(), Instant::now());
                let view = tokio::task::spawn_blocking(move || place.look(false)).await;
                // There is no result only while the runtime ends.
                let view = view.unwrap_or_else(|error| Err(error.into()));
                if let Some(view) = self.seen(view, begun) {
                    return view;
                }
            }
        })
    }
}

impl Place {
    /// `few`: only the interfaces' networks and the default routes.
    fn look(&self, few: bool) -> io::Result<View> {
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
            // The others go on without it.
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
        if has_policies()? {
            static TOLD: Once = Once::new();
            TOLD.call_once(|| {
                warn!("the kernel has policy rules for further tables (see `ip rule`): checks obey them, packets go by the table main alone");
            });
        }
        let links: Vec<u32> = ifaces.iter().map(|iface| iface.index).collect();
        Ok(View {
            ifaces,
            routes: Arc::new(routes(&links, few)?),
            own: network.own(),
        })
    }
}
