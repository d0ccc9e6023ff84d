//! Configures the kernel's network stack for the VIPs.
//!
//! An nftables table stops the kernel from answering for the VIPs, and multicast memberships let
//! the interfaces receive neighbour solicitations for them. Hairpin routes send this host's own
//! traffic for a VIP to the engine while this ATM is active.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::network::{HairpinRoutes, source_towards};
use dataplane::{FirewallSpec, SolicitedNodes, firewall_table, nat_table};
use futures_util::future::{BoxFuture, join_all};
use model::server::ServicePorts;
use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use super::HostFirewall;
use super::filter::{NftTable, OwnedTables};
use super::hairpin_routes::KeptHairpinRoutes;
use super::workers::may_block;

/// The firewall tables of all interfaces, and the hairpin routes.
pub(super) struct KernelFirewall {
    ifaces: Vec<FirewallIface>,
    hairpin_routes: KeptHairpinRoutes,
    copies: Arc<Mutex<Copies>>,
}

/// Copies of the tables, which hide the VIPs while a reload of the host's firewall has removed the
/// originals. They cannot replace those, which must outlive a crash.
#[derive(Default)]
struct Copies {
    /// The rules and the interface indexes for which `tables` were made.
    made_for: (FirewallSpec, Vec<u32>),
    tables: Option<OwnedTables>,
    /// Tells apart the names of the old and the new copies, which briefly exist together.
    count: u32,
    has_failed: bool,
}

impl Copies {
    fn put(&mut self, spec: FirewallSpec, interfaces: &[String]) {
        let indexes = interfaces
            .iter()
            .map(|it| if_nametoindex(it.as_str()).unwrap_or(0));
        let wanted = (spec, indexes.collect());
        if self.made_for == wanted && !self.tables.as_mut().is_some_and(OwnedTables::are_gone) {
            return;
        }
        self.count = self.count.wrapping_add(1);
        let transaction = wanted
            .0
            .owned_ruleset(interfaces, &format!("_copy{}", self.count));
        let created = transaction.map(|it| OwnedTables::create(&it)).transpose();
        if let Err(error) = &created
            && !std::mem::replace(&mut self.has_failed, true)
        {
            info!(%error, "no owned nftables tables: `nft flush ruleset` may reset connections");
        }
        (self.made_for, self.tables) = (wanted, created.unwrap_or_default());
    }
}

/// The firewall tables and multicast memberships of one interface.
struct FirewallIface {
    interface: String,
    table: NftTable,
    nat_table: NftTable,
    groups: Mutex<Groups>,
}

struct Groups {
    joined: SolicitedNodes,
    /// The last error from joining the groups, kept so that it is logged only once.
    failure: Option<String>,
}

impl KernelFirewall {
    /// Creates the firewall without installing any rules.
    pub(super) fn new(interfaces: &[String]) -> Self {
        let ifaces = interfaces.iter().map(|interface| FirewallIface {
            interface: interface.clone(),
            table: NftTable::new(&firewall_table(interface), None),
            nat_table: NftTable::new(&nat_table(interface), None),
            groups: Mutex::new(Groups {
                joined: SolicitedNodes::new(interface),
                failure: None,
            }),
        });
        Self {
            ifaces: ifaces.collect(),
            hairpin_routes: KeptHairpinRoutes::new(HairpinRoutes::Engine, interfaces),
            copies: Arc::default(),
        }
    }

    async fn put_copies(&self, spec: FirewallSpec) {
        let interfaces = Vec::from_iter(self.ifaces.iter().map(|it| it.interface.clone()));
        let copies = Arc::clone(&self.copies);
        let put = move || copies.lock().put(spec, &interfaces);
        let _shutting_down = tokio::task::spawn_blocking(put).await;
    }

    /// Replaces the copies if their process is killed. Never returns.
    async fn keep_copies(&self) {
        if let Ok(mut exits) = signal(SignalKind::child()) {
            while exits.recv().await.is_some() {
                let lost = self.copies.try_lock().and_then(|mut it| {
                    let are_gone = it.tables.as_mut()?.are_gone();
                    are_gone.then(|| it.made_for.0.clone())
                });
                if let Some(spec) = lost {
                    self.put_copies(spec).await;
                }
            }
        }
        std::future::pending().await
    }
}

impl FirewallIface {
    async fn put(&self, spec: &FirewallSpec) {
        self.join_groups(&spec.vips);
        // The kernel silently drops an interface's rules when the interface is deleted. Including
        // the index in the script forces a rewrite when it is recreated.
        let index = if_nametoindex(self.interface.as_str()).unwrap_or(0);
        let [rules, nat_rules] = [FirewallSpec::ruleset, FirewallSpec::nat_ruleset]
            .map(|rules| format!("# {index}\n{}", rules(spec, &self.interface)));
        let _logged = tokio::join!(self.table.put(rules), self.nat_table.put(nat_rules));
    }

    fn tables(&self) -> [&NftTable; 2] {
        [&self.table, &self.nat_table]
    }

    fn join_groups(&self, vips: &[IpAddr]) {
        let mut groups = self.groups.lock();
        let failure = groups.joined.follow(vips).err();
        let failure = failure.map(|error| match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        });
        if let Some(error) = failure.as_ref().filter(|_| failure != groups.failure) {
            warn!(
                error,
                interface = self.interface,
                "neighbour solicitations for IPv6 VIPs may not arrive"
            );
        }
        groups.failure = failure;
    }
}

impl HostFirewall for KernelFirewall {
    fn put(&self, mut spec: FirewallSpec) -> BoxFuture<'_, ()> {
        Box::pin(may_block(async move {
            // Find the source address of health checks to each NAT server. Replies to this host's
            // other addresses belong to connections that go through the engine.
            for server in &mut spec.nat_servers {
                server.checked_from = source_towards(server.address).ok();
            }
            let originals = join_all(self.ifaces.iter().map(|iface| iface.put(&spec)));
            tokio::join!(originals, self.put_copies(spec.clone()));
        }))
    }

    fn put_routes(
        &self,
        vips: Vec<IpAddr>,
        mixed: BTreeMap<IpAddr, ServicePorts>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(self.hairpin_routes.put_with(vips, mixed))
    }

    fn keep(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let tables: Vec<_> = self.ifaces.iter().flat_map(FirewallIface::tables).collect();
            let tables = join_all(tables.into_iter().map(NftTable::keep));
            tokio::select! {
                _ = tables => {}
                () = self.hairpin_routes.keep() => {}
                () = self.keep_copies() => {}
            }
        })
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.hairpin_routes.put(Vec::new()).await;
            self.put_copies(FirewallSpec::default()).await;
            for iface in &self.ifaces {
                for table in iface.tables() {
                    if let Err(error) = table.remove().await {
                        warn!(%error, "cannot remove the VIP firewall table");
                    }
                }
            }
        })
    }
}
