//! Maintains the VIP routes for this host and its guests as the network changes (ADR-0017).
//! An ATM with such routes also keeps its own connections off the ports of checks and probes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::SystemClock;
use dataplane::network::{HairpinRoutes, WrittenRoutes, reserved_ports};
use model::server::ServicePorts;
use parking_lot::Mutex;
use rtnetlink::MulticastGroup;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing::{info, warn};

use super::changes::{SETTLE, Schedule};
use super::filter::NftTable;
use crate::timing::next_poll;

/// The delay before retrying a failed repair.
const RETRY: Duration = Duration::from_secs(10);

/// The interval at which the reserved ports are checked. The kernel reports no change of them.
const PORTS_POLL: Duration = Duration::from_secs(2);

/// The netlink groups whose changes can remove or invalidate addresses and routes.
pub(super) const GROUPS: [MulticastGroup; 9] = [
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
    /// Subscribed before the first route is installed.
    schedule: Arc<Schedule>,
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
    /// The same for the reserved ports.
    ports_failing: bool,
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
            schedule: Arc::default(),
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
        tokio::join!(self.keep_routes(), self.table.keep(), self.keep_ports());
    }

    async fn keep_ports(&self) {
        if self.hairpin_routes != HairpinRoutes::Engine {
            return;
        }
        loop {
            next_poll(&SystemClock, PORTS_POLL).await;
            // A pass that holds the lock updates the ports itself.
            if let Some(mut wanted) = self.wanted.try_lock().filter(|it| it.has_vips()) {
                wanted.update_ports();
            }
        }
    }

    async fn keep_routes(&self) {
        let _never_repaired = self.schedule.subscribe(&GROUPS);
        loop {
            self.schedule.wait().await;
            let begun = Instant::now();
            let settle = if self.run().await { SETTLE } else { RETRY };
            self.schedule.finish(begun, settle, None);
        }
    }

    /// Updates the desired state and applies it. Returns true on success. The work finishes even if
    /// the caller is cancelled.
    async fn run(&self) -> bool {
        let _never_repaired = self.schedule.subscribe(&GROUPS);
        let (hairpin_routes, interfaces) = (self.hairpin_routes, self.interfaces.clone());
        let (wanted, table) = (Arc::clone(&self.wanted), self.table.clone());
        let (next, schedule) = (Arc::clone(&self.next), Arc::clone(&self.schedule));
        let done = tokio::task::spawn_blocking(move || {
            let wanted = &mut *wanted.lock();
            let count = schedule.take();
            let is_intact = wanted.written.confirm(count.filter(|_| !wanted.failing));
            let next = next.lock().take();
            if let Some(next) = next {
                (wanted.vips, wanted.mixed) = next;
            } else if is_intact {
                return true;
            }
            if hairpin_routes == HairpinRoutes::Engine {
                wanted.update_ports();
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
    fn has_vips(&self) -> bool {
        !self.vips.is_empty() || !self.mixed.is_empty()
    }

    /// Reserves the ports of checks and probes while there are VIPs, and releases them otherwise.
    fn update_ports(&mut self) {
        let done = match self.has_vips() {
            true => reserved_ports::reserve(),
            false => reserved_ports::release().map(drop),
        };
        let failed_before = std::mem::replace(&mut self.ports_failing, done.is_err());
        if let (Err(error), false) = (done, failed_before) {
            warn!(%error, "cannot set net.ipv4.ip_local_reserved_ports");
        }
    }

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
