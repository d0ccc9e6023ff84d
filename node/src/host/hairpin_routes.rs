//! Maintains the VIP routes for this host and its guests as the network changes (ADR-0017).

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dataplane::network::{HairpinRoutes, WrittenRoutes};
use model::server::ServicePorts;
use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::{info, warn};

use super::changes::Changes;
use super::filter::NftTable;

/// The delay after a change, which lets a burst of changes be handled together.
const SETTLE: Duration = Duration::from_millis(50);
/// The delay between repairs is at least this multiple of the last repair's duration, which bounds
/// CPU use.
const REST: u32 = 4;

/// The delay before retrying a failed repair.
const RETRY: Duration = Duration::from_secs(10);

/// The netlink groups whose changes can remove or invalidate the hairpin routes.
const GROUPS: [MulticastGroup; 9] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Netconf,
];

/// Subscribes to changes of links, addresses, routes and rules.
pub(super) fn subscribe_to_network() -> io::Result<Changes> {
    let groups = GROUPS.map(|group| 1 << (group as u32 - 1));
    Changes::new(None, groups.into_iter().sum())
}

/// A managed set of hairpin routes. They stay in the kernel after this value is dropped.
#[derive(Debug)]
pub(crate) struct KeptHairpinRoutes {
    hairpin_routes: HairpinRoutes,
    interfaces: Vec<String>,
    wanted: Arc<Mutex<Wanted>>,
    /// The addresses for the next pass. Unlike `wanted`, this is locked only briefly.
    next: Arc<Mutex<Option<Addresses>>>,
    /// The nftables rules for guests.
    table: NftTable,
    /// Receives netlink notifications. Subscribed before the first route is installed.
    changes: OnceLock<Option<Arc<Changes>>>,
}

/// The `vips` and `mixed` fields of [`Wanted`].
type Addresses = (Vec<IpAddr>, BTreeMap<IpAddr, ServicePorts>);

#[derive(Debug, Default)]
struct Wanted {
    vips: Vec<IpAddr>,
    /// The floating addresses on which some ports are load-balanced, each mapped to those ports.
    mixed: BTreeMap<IpAddr, ServicePorts>,
    written: WrittenRoutes,
    /// Set after a failed attempt, so that the failure is logged only once.
    failing: bool,
    /// True if the nftables table is known to be absent. Initially false, because a killed process
    /// may have left the table behind.
    is_table_absent: bool,
}

impl KeptHairpinRoutes {
    /// Creates a manager for VIPs on the networks of `interfaces`. Installs no routes yet.
    pub(crate) fn new(hairpin_routes: HairpinRoutes, interfaces: &[String]) -> Self {
        Self {
            hairpin_routes,
            interfaces: interfaces.to_vec(),
            wanted: Arc::default(),
            next: Arc::default(),
            table: NftTable::new(hairpin_routes.nft_table(), None),
            changes: OnceLock::new(),
        }
    }

    /// Installs hairpin routes for exactly these VIPs. A failure is only logged, since it affects
    /// just this host's own access to the VIPs.
    pub(crate) async fn put(&self, vips: Vec<IpAddr>) {
        self.put_with(vips, BTreeMap::new()).await;
    }

    /// Like [`put`](Self::put), but also routes the balanced ports of these floating addresses.
    pub(crate) async fn put_with(&self, vips: Vec<IpAddr>, mixed: BTreeMap<IpAddr, ServicePorts>) {
        *self.next.lock() = Some((vips, mixed));
        self.run().await;
    }

    /// Repairs the routes whenever the network changes. Never returns. Cancel-safe: a later call
    /// sees any changes made in between.
    pub(crate) async fn keep(&self) {
        tokio::join!(self.keep_routes(), self.table.keep());
    }

    async fn keep_routes(&self) {
        let Some(changes) = self.changes() else {
            return std::future::pending().await;
        };
        let mut pause = SETTLE;
        loop {
            changes.wait().await;
            tokio::time::sleep(pause).await;
            let begun = Instant::now();
            let done = self.run().await;
            pause = if done { SETTLE } else { RETRY }.max(begun.elapsed() * REST);
        }
    }

    fn changes(&self) -> &Option<Arc<Changes>> {
        self.changes
            .get_or_init(|| subscribe_to_network().ok().map(Arc::new))
    }

    /// Updates the desired state and applies it. Returns true on success. The work finishes even if
    /// the caller is cancelled.
    async fn run(&self) -> bool {
        let changes = self.changes().clone();
        let (hairpin_routes, interfaces) = (self.hairpin_routes, self.interfaces.clone());
        let (wanted, table) = (Arc::clone(&self.wanted), self.table.clone());
        let next = Arc::clone(&self.next);
        let done = tokio::task::spawn_blocking(move || {
            let wanted = &mut *wanted.lock();
            let count = changes.as_deref().and_then(Changes::take);
            let is_intact = wanted.written.confirm(count.filter(|_| !wanted.failing));
            let next = next.lock().take();
            if let Some(next) = next {
                (wanted.vips, wanted.mixed) = next;
            } else if is_intact {
                return true;
            }
            let done = hairpin_routes.keep(
                &interfaces,
                &wanted.vips,
                &wanted.mixed,
                &mut wanted.written,
            );
            let done = done.map(|rules| Handle::current().block_on(wanted.install(&table, rules)));
            let failed_before = std::mem::replace(&mut wanted.failing, done.is_err());
            match &done {
                Err(error) if !failed_before => {
                    warn!(%error, ?hairpin_routes, "cannot install hairpin routes: this host cannot reach the VIPs");
                }
                Ok(()) if failed_before => {
                    info!(?hairpin_routes, "hairpin routes restored")
                }
                Ok(()) | Err(_) => {}
            }
            done.is_ok()
        });
        // The task is cancelled only during runtime shutdown.
        done.await.unwrap_or(false)
    }
}

impl Wanted {
    /// Installs the rules for guests, or removes them if there are none.
    async fn install(&mut self, table: &NftTable, rules: Option<String>) {
        let was_absent = std::mem::replace(&mut self.is_table_absent, rules.is_none());
        match rules {
            // Ignore the result, because `NftTable` logs a failed write and retries it.
            Some(rules) => drop(table.put(rules).await),
            None if was_absent => {}
            // Ignore errors: removal fails on a host without nftables, where there is no table to
            // remove.
            None => drop(table.remove().await),
        }
    }
}
