//! Keeps the way of this host's own packets to the VIPs as it should be while the network changes (ADR-0017).

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use dataplane::network::HairpinRoutes;
use rtnetlink::MulticastGroup;
use tokio::net::UnixDatagram;
use tokio::time::Instant;
use tracing::{info, warn};

use super::changes::subscribe;

/// Wait after a change for more of them.
const SETTLE: Duration = Duration::from_millis(50);
/// The wait is at least this many times what the last repair took.
const REST: u32 = 4;
/// Wait before trying again after a failure.
const RETRY: Duration = Duration::from_secs(10);

/// Reports about these may mean that the way has gone, or has to be another.
const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
];

/// One detour. It stays in the kernel when this value is dropped.
#[derive(Debug)]
pub(crate) struct KeptHairpinRoutes {
    hairpin_routes: HairpinRoutes,
    interfaces: Vec<String>,
    wanted: Arc<Mutex<Wanted>>,
    /// The kernel's reports, from before anything is led anywhere.
    changes: OnceLock<io::Result<UnixDatagram>>,
}

#[derive(Debug, Default)]
struct Wanted {
    vips: Vec<IpAddr>,
    /// The last attempt failed, and the log says so.
    failing: bool,
}

impl KeptHairpinRoutes {
    /// For the VIPs on the networks of these interfaces, none of which is led anywhere yet.
    pub(crate) fn new(hairpin_routes: HairpinRoutes, interfaces: &[String]) -> Self {
        Self {
            hairpin_routes,
            interfaces: interfaces.to_vec(),
            wanted: Arc::default(),
            changes: OnceLock::new(),
        }
    }

    /// Leads packets to these VIPs this way, and to no others. The host works without it, but cannot use the VIPs; the log says so.
    pub(crate) async fn put(&self, vips: Vec<IpAddr>) {
        self.run(move |wanted| wanted.vips = vips).await;
    }

    /// Repairs the way whenever the network changes, for as long as this is awaited. Dropping it and calling it again misses nothing.
    pub(crate) async fn keep(&self) {
        let Ok(changes) = self.changes() else {
            return std::future::pending().await;
        };
        let mut pause = SETTLE;
        loop {
            // Repairing it never does harm, even if this is an error of the socket.
            let _ready = changes.readable().await;
            tokio::time::sleep(pause).await;
            while changes.try_recv(&mut [0]).is_ok() {}
            let begun = Instant::now();
            let done = self.run(|_same| ()).await;
            pause = if done { SETTLE } else { RETRY }.max(begun.elapsed() * REST);
        }
    }

    fn changes(&self) -> &io::Result<UnixDatagram> {
        self.changes.get_or_init(|| {
            let groups = GROUPS.map(|group| 1 << (group as u32 - 1));
            subscribe(None, groups.into_iter().sum())
        })
    }

    /// Changes what is wanted, and brings it about. Once begun it goes on to its end, so nothing older comes after it.
    async fn run(&self, change: impl FnOnce(&mut Wanted) + Send + 'static) -> bool {
        let _from_now_on = self.changes();
        let (hairpin_routes, interfaces) = (self.hairpin_routes, self.interfaces.clone());
        let wanted = Arc::clone(&self.wanted);
        let done = tokio::task::spawn_blocking(move || {
            let mut wanted = wanted.lock().unwrap_or_else(PoisonError::into_inner);
            change(&mut wanted);
            let done = hairpin_routes.keep(&interfaces, &wanted.vips);
            let failed_before = std::mem::replace(&mut wanted.failing, done.is_err());
            match &done {
                Err(error) if !failed_before => {
                    warn!(%error, ?hairpin_routes, "this host itself cannot use the VIPs as others do");
                }
                Ok(()) if failed_before => {
                    info!(?hairpin_routes, "this host can use the VIPs again")
                }
                Ok(()) | Err(_) => {}
            }
            done.is_ok()
        });
        // There is no result only while the runtime ends.
        done.await.unwrap_or(false)
    }
}
