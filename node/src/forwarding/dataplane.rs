//! Feeds the replicated state to the packet engine in log order, and waits for nothing else.
//!
//! The forwarding table depends on the replicated state and on the kernel's routes and addresses.
//! When either changes, the table is recompiled from the latest of both. One lock serializes this,
//! so an older table never replaces a newer one. Another task reports an engine that has stopped.

mod hash_tables;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, OnceLock};

use dataplane::{FirewallSpec, Gone, Handle, NatServer, ProbePath};
use dataplane_core::{
    AwaitingFirewall, ForwardingTable, Hop, HostView, IfaceId, Interface, NextHop, OtherAtms,
    Replacement,
};
use futures_util::future::BoxFuture;
use model::connections::ConnectionChange;
use model::ha::ownership::AddressRole;
use model::health::CheckTarget;
use model::ids::Epoch;
use model::state::State;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::hash_tables::Filler;
pub(crate) use self::network::ServerRoute;
use super::firewall::{Firewall, nat_servers, service_ports, snat_sources};
use crate::cluster::lease::LeaseKeeper;
use crate::cluster::replica::Applied;
use crate::host::workers::may_block;
use crate::host::{Host, HostFirewall, HostFloating, NoFloating, Routes, View, witness};
use crate::settings::FirewallMode;

/// The packet engine, together with the firewall that keeps the kernel from answering for VIPs.
pub(crate) struct Dataplane {
    host: Arc<dyn Host>,
    /// A witness has no firewall, routes or floating addresses.
    is_witness: bool,
    handle: Handle,
    /// Interface names, indexed by [`IfaceId`].
    interfaces: Vec<String>,
    inputs: Mutex<TableInputs>,
    /// A copy of the view in `inputs`, for the health checks.
    view: parking_lot::Mutex<Option<Arc<View>>>,
    filler: Filler,
    floating: Box<dyn HostFloating>,
    firewall: Firewall,
    routes: parking_lot::Mutex<Option<Box<dyn Routes>>>,
    /// The addresses of the servers and the ATMs in the last table.
    destinations: watch::Sender<BTreeSet<IpAddr>>,
    /// Set before Raft starts.
    node_leases: OnceLock<LeaseKeeper>,
    /// True while another program has the addresses. The engine then has no role for them and
    /// relays nothing, and the firewall has no rules (ADR-0047).
    is_migrating: watch::Sender<bool>,
    view_changes: watch::Sender<()>,
}

#[derive(Default)]
struct TableInputs {
    last: Option<AppliedState>,
    /// See [`Dataplane::set_log_bypass`].
    bypass: Option<BTreeSet<CheckTarget>>,
    /// The kernel's routes and addresses, or `None` if they cannot be read.
    view: Option<View>,
    /// True until `view` has been passed to the firewall.
    is_view_new: bool,
    /// A partial copy of the last table: its servers, and the services that are waiting for
    /// firewall rules. `None` if nothing is waiting.
    awaiting: Option<ForwardingTable>,
    /// The next-hop lookup for `view`. The kernel's routes survive a table change if this is unchanged.
    next_hop: NextHop,
    /// The configuration version and table sizes that were last logged.
    logged: (u64, Option<Sizes>),
    /// The VIPs of the last table, each with the interface that announces it.
    announced: Vec<(IpAddr, IfaceId)>,
    /// The VIPs of the last table that are announced by BGP.
    routed: Vec<IpAddr>,
    /// An IPv6-only interface, and an IPv4 VIP or server that the last table reaches through it.
    without_ipv4: Option<(IfaceId, IpAddr)>,
    /// Configured interfaces that this ATM does not use. Each is logged only once.
    unknown_interfaces: BTreeSet<String>,
    /// The other ATMs on each interface, as last sent to the engine.
    other_atms: BTreeMap<IfaceId, OtherAtms>,
}

/// The parts of the replicated state that the table and the firewall need.
struct AppliedState {
    state: State,
    index: u64,
    nat_servers: Vec<NatServer>,
    /// True if any service's health check is sent to its VIP.
    probes: bool,
}

impl AppliedState {
    fn new(state: &State, index: u64) -> Self {
        Self {
            nat_servers: nat_servers(state),
            probes: state.current().is_some_and(|current| {
                let mut services = current.config.services.iter();
                services.any(|service| current.config.is_checked_at_vips(service))
            }),
            state: state.for_forwarding(),
            index,
        }
    }
}

impl Dataplane {
    pub(crate) fn new(
        handle: Handle,
        interfaces: Vec<String>,
        host: Arc<dyn Host>,
        is_witness: bool,
        mode: FirewallMode,
    ) -> Self {
        let inputs = TableInputs {
            is_view_new: true,
            ..TableInputs::default()
        };
        let floating: Box<dyn HostFloating> = match is_witness {
            false => host.floating(&interfaces, &handle),
            true => Box::new(NoFloating),
        };
        let firewall: Arc<dyn HostFirewall> = match is_witness {
            false => host.firewall(&interfaces, &handle, mode).into(),
            true => Arc::new(witness::empty_network()),
        };
        Self {
            floating,
            firewall: Firewall::spawn(firewall),
            filler: Filler::new(Arc::clone(&host)),
            view: parking_lot::Mutex::default(),
            host,
            is_witness,
            handle,
            interfaces,
            inputs: Mutex::new(inputs),
            routes: parking_lot::Mutex::default(),
            destinations: watch::Sender::default(),
            node_leases: OnceLock::new(),
            is_migrating: watch::Sender::default(),
            view_changes: watch::Sender::default(),
        }
    }

    /// Leaves the addresses to another program. Call this before the first state arrives.
    pub(crate) fn begin_migration(&self) {
        self.is_migrating.send_replace(true);
    }

    pub(crate) fn is_migrating(&self) -> bool {
        *self.is_migrating.borrow()
    }

    /// Installs the roles and the firewall rules for the addresses.
    pub(crate) async fn end_migration(&self) {
        let mut inputs = self.inputs.lock().await;
        self.is_migrating.send_replace(false);
        self.install(&mut inputs).await;
    }

    /// Makes all tables [bypass the log](ForwardingTable::bypass_log) and avoid the `failing`
    /// targets. `None` ends that.
    pub(crate) async fn set_log_bypass(&self, failing: Option<BTreeSet<CheckTarget>>) {
        let mut inputs = self.inputs.lock().await;
        inputs.bypass = failing;
        self.install(&mut inputs).await;
    }

    /// Waits until this ATM is not in migration mode.
    pub(crate) async fn wait_for_end_of_migration(&self) {
        let mut is_migrating = self.is_migrating.subscribe();
        let _never_closed = is_migrating.wait_for(|it| !it).await;
    }

    /// Reports all future tables to `node_leases`. `state` is the source of the current table.
    pub(crate) fn attach_leases(&self, node_leases: &LeaseKeeper, state: &State) {
        node_leases.state_changed(state);
        node_leases.table_sent(state);
        // `set` cannot fail, because this function is called only once per process.
        let _ = self.node_leases.set(node_leases.clone());
    }

    /// Returns the epoch of this process's unrevoked node lease in `state`.
    fn own_lease(&self, state: &State) -> Option<Epoch> {
        self.node_leases.get()?.own_lease(state)
    }

    /// Allows lease renewals to report the latest forwarding table. Call this after sending the
    /// table's connections to the engine.
    async fn report_table(&self) {
        let inputs = self.inputs.lock().await;
        if let (Some(node_leases), Some(last)) = (self.node_leases.get(), &inputs.last) {
            node_leases.table_sent(&last.state);
        }
    }

    pub(crate) fn engine(&self) -> &Handle {
        &self.handle
    }

    pub(crate) fn floating(&self) -> &dyn HostFloating {
        &*self.floating
    }

    /// Opens the TUN device through which health checks reach a server at a VIP.
    pub(crate) fn probe_path(&self) -> io::Result<ProbePath> {
        let path = match self.is_witness {
            false => self.host.probe_path(&self.ifaces()),
            true => Err(io::ErrorKind::Unsupported.into()),
        };
        path.map_err(|error| {
            let what = "checks at virtual addresses need a TUN device";
            io::Error::new(error.kind(), format!("{what}: {error}"))
        })
    }

    /// Reads the kernel's routes and addresses once. [`follow`](Self::follow) tracks later changes.
    /// `preferred6` overrides the interface's default IPv6 source address.
    pub(crate) async fn load_routes(&self, preferred6: Option<Ipv6Addr>) {
        let routes: io::Result<Box<dyn Routes>> = match self.is_witness {
            false => self.host.routes(&self.interfaces, preferred6),
            true => Ok(Box::new(witness::empty_network())),
        };
        let mut routes = match routes {
            Ok(routes) => routes,
            Err(error) => {
                warn!(
                    error = format!("{error:#}"),
                    "cannot read the kernel's routes: assuming that all servers are directly connected"
                );
                return;
            }
        };
        routes.follow_destinations(self.destinations.subscribe());
        if let Some(view) = routes.read_view() {
            self.set_view(view).await;
        }
        *self.routes.lock() = Some(routes);
    }

    /// Tracks the kernel's routes and addresses until `stop`.
    pub(crate) async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let routes = self.routes.lock().take();
        let Some(mut routes) = routes else { return };
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                view = routes.next() => self.set_view(view).await,
            }
        }
    }

    pub(crate) const fn firewall(&self) -> &Firewall {
        &self.firewall
    }

    /// Enables VIPs and NAT servers once their rules are written, and restores the firewall and the
    /// hairpin routes whenever another program changes them. Runs until `stop`.
    pub(crate) async fn watch_firewall(self: Arc<Self>, stop: CancellationToken) {
        let mut coverage = self.firewall.coverage();
        let release = async {
            loop {
                coverage.changed().await;
                self.release_awaiting().await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = release => {}
            () = self.firewall.keep() => {}
        }
    }

    /// Waits until the engine has all applied changes (P3). At startup, also waits for the initial
    /// firewall rules of the VIPs.
    pub(crate) async fn barrier(&self) -> Result<(), Gone> {
        if self.inputs.lock().await.awaiting.is_some() {
            self.firewall.coverage().wait_for_table().await;
            self.release_awaiting().await;
        }
        self.handle.barrier().await
    }

    async fn release_awaiting(&self) {
        let mut inputs = self.inputs.lock().await;
        let Some(table) = &inputs.awaiting else {
            return;
        };
        let left = self.firewall.still_awaiting(table);
        let is_done = left == AwaitingFirewall::default();
        if self.handle.set_awaiting_firewall(left).await.is_ok() && is_done {
            inputs.awaiting = None;
        }
    }

    /// Removes the firewall, and the floating addresses with their fence. Call this only at a
    /// graceful shutdown, because without them the kernel might answer for a VIP.
    pub(crate) async fn remove_firewall(&self) {
        for error in self.floating.remove().await.failures {
            warn!(error, "cannot remove the floating addresses");
        }
        self.firewall.remove().await;
    }

    async fn set_state(&self, last: AppliedState) {
        let mut inputs = self.inputs.lock().await;
        let version = last.state.config_number().0;
        let is_amended = last.state.generation() != version;
        if let Some(node_leases) = self.node_leases.get() {
            node_leases.state_changed(&last.state);
        }
        inputs.last = Some(last);
        let sizes = self.install(&mut inputs).await;
        // Health and admin state changes also recompile the table, but are logged elsewhere.
        let before = std::mem::replace(&mut inputs.logged, (version, sizes));
        // Do not log changes to parts: they are audited, and may occur ten times a second.
        if let (version, Some(table)) = inputs.logged
            && inputs.logged != before
            && (version != before.0 || before.1.is_none() || !is_amended)
        {
            info!(
                version,
                vips = table.vips,
                services = table.services,
                servers = table.servers,
                "forwarding table compiled"
            );
        }
    }

    async fn set_view(&self, view: View) {
        let mut inputs = self.inputs.lock().await;
        if inputs.view.as_ref() == Some(&view) {
            return;
        }
        let before = inputs.view.as_ref().map_or(&[][..], |view| &view.ifaces);
        for (at, seen) in (0..=u8::MAX).zip(&view.ifaces) {
            if before.get(usize::from(at)) != Some(seen) {
                let _gone = self.handle.set_link(IfaceId(at), seen.link).await;
            }
        }
        if inputs.view.as_ref().map(|old| &old.routes) != Some(&view.routes) {
            let routes = Arc::clone(&view.routes);
            let next_hop = NextHop::by_source(move |from, to| routes.next_hop_from(from, to));
            let next_hop = next_hop.with_spares(view.routes.spare_routers());
            inputs.next_hop = next_hop.with_prefixes(view.routes.prefixes());
        }
        *self.view.lock() = Some(Arc::new(view.clone()));
        (inputs.view, inputs.is_view_new) = (Some(view), true);
        if self.install(&mut inputs).await.is_some() {
            info!("the kernel's routes or addresses changed; forwarding table compiled");
        }
        self.view_changes.send_replace(());
    }

    /// Subscribes to changes of the kernel's links, addresses and routes.
    pub(crate) fn view_changes(&self) -> watch::Receiver<()> {
        self.view_changes.subscribe()
    }

    /// Compiles and installs the forwarding table. Returns `None` until the first state has
    /// arrived.
    async fn install(&self, inputs: &mut TableInputs) -> Option<Sizes> {
        may_block(self.compile_and_send(inputs)).await
    }

    async fn compile_and_send(&self, inputs: &mut TableInputs) -> Option<Sizes> {
        let last = inputs.last.as_ref()?;
        let view = inputs.view.as_ref();
        let next_hop = inputs.next_hop.clone();
        let own = view.map_or_else(|| self.host.addresses(), |view| view.own.clone());
        // Skip this host's own addresses: an ARP request for one would act as an announcement.
        let routers = view.into_iter().flat_map(|view| view.routes.routers());
        let next_hop = next_hop.with_routers(routers.filter(|hop| !own.contains(&hop.address)));
        let sources = self.handle.interfaces().iter().filter_map(|it| it.address);
        let host = HostView {
            lease: self.own_lease(&last.state),
            next_hop: next_hop.clone(),
            addresses: own.iter().copied().chain(sources.map(IpAddr::V4)).collect(),
            interfaces: self.interfaces.clone(),
            failing: inputs.bypass.clone(),
            announced: inputs.announced.clone(),
            routed: inputs.routed.clone(),
            longest_silence: self.host.longest_silence(),
            unix_ms: crate::timing::unix_ms(&*self.host.clock()),
        };
        warn_of_unknown_devices(&last.state, &host, &mut inputs.unknown_interfaces);
        let mut table = ForwardingTable::compile(&last.state, last.index, &host);
        // A barrier needs the lock on `inputs`, so it cannot overtake this table (P3).
        if !self.is_witness {
            self.filler.prepare(&mut table).await;
        }
        let servers = table.servers.iter().map(|it| it.address);
        let atms = table.atms.iter().copied();
        let destinations = BTreeSet::from_iter(servers.chain(atms));
        if *self.destinations.borrow() != destinations {
            self.destinations.send_replace(destinations);
        }
        let floating = model::floating::addresses(&last.state);
        inputs.announced.clone_from(&table.vip_ifaces);
        inputs.routed.clone_from(&table.routed);
        inputs.without_ipv4 = find_without_ipv4(&table, self.handle.interfaces());
        let sizes = Sizes {
            vips: table.vips.len(),
            services: table.services.len(),
            servers: table.servers.len(),
        };
        let blocked = table
            .blocked
            .iter()
            .copied()
            .filter(|_| !floating.is_empty())
            .collect();
        let floating = floating.into_iter();
        let mut spec = FirewallSpec {
            services: service_ports(&last.state),
            blocked,
            vips: table.vips.clone(),
            floating: floating.map(|it| (it.address, it.ports)).collect(),
            nat_servers: last.nat_servers.clone(),
            outbound: snat_sources(&table),
            own: table.atms.clone(),
            probes: last.probes,
        };
        if self.is_migrating() {
            spec = FirewallSpec::default();
            table.roles.addresses.clear();
            table.roles.default = AddressRole::None;
        }
        self.send_other_atms(&last.state, &own, &next_hop, &mut inputs.other_atms)
            .await;
        let is_view_new = std::mem::take(&mut inputs.is_view_new);
        table.awaiting_firewall = self.firewall.set_table(&table, spec, is_view_new);
        let (awaiting, services) = (&table.awaiting_firewall, table.services.iter());
        let services = services.filter(|it| awaiting.servers.contains_key(&it.id));
        inputs.awaiting = (*awaiting != AwaitingFirewall::default()).then(|| ForwardingTable {
            services: services.cloned().collect(),
            servers: table.servers.clone(),
            ..ForwardingTable::default()
        });
        let _gone = self.handle.install(table).await;
        Some(sizes)
    }

    async fn send_other_atms(
        &self,
        state: &State,
        own: &[IpAddr],
        next_hop: &NextHop,
        last_sent: &mut BTreeMap<IfaceId, OtherAtms>,
    ) {
        for iface in IfaceId::all().take(self.interfaces.len().max(1)) {
            let ours = |address| self.is_ours(own, address);
            // Use the engine's view of the interface: the kernel may have gained an IPv4 address
            // and route since the engine started.
            let used = self.handle.interfaces().get(usize::from(iface.0));
            let has_ipv4 = used.is_some_and(|used| used.address.is_some());
            let is_here = |address: IpAddr| {
                (has_ipv4 || address.is_ipv6())
                    && next_hop.lookup(address) == Some(Hop { iface, address })
            };
            let mut now = OtherAtms::from_state(state, ours, is_here);
            if self.is_migrating() {
                (now.active, now.owners) = Default::default();
            }
            if last_sent.get(&iface) != Some(&now) {
                let _gone = self.handle.set_other_atms(iface, now.clone()).await;
                last_sent.insert(iface, now);
            }
        }
    }

    /// Returns true if `address` is in `own` or is one of the engine's source addresses.
    fn is_ours(&self, own: &[IpAddr], address: IpAddr) -> bool {
        let mut ifaces = self.handle.interfaces().iter();
        ifaces.any(|iface| iface.address.map(IpAddr::V4) == Some(address)) || own.contains(&address)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sizes {
    vips: usize,
    services: usize,
    servers: usize,
}

/// Logs each interface of an `Address <ip> dev <interface>` that this ATM does not use, once.
fn warn_of_unknown_devices(state: &State, host: &HostView, logged: &mut BTreeSet<String>) {
    let hosts = state.current().into_iter();
    let hosts = hosts.flat_map(|current| &current.config.virtual_hosts);
    for (address, device) in hosts
        .filter(|it| !it.is_floating)
        .flat_map(|it| &it.devices)
    {
        if host.iface(device).is_none() && logged.insert(device.clone()) {
            warn!(%address, device, "the VIP's configured interface is not one of this ATM's interfaces");
        }
    }
}

/// Finds an IPv4 VIP or server on an interface that has no IPv4 address. Returns the interface, and
/// the VIP or server. A floating address may be the only one of its interface.
fn find_without_ipv4(table: &ForwardingTable, ifaces: &[Interface]) -> Option<(IfaceId, IpAddr)> {
    // A VIP that is announced by BGP may arrive on any interface.
    let has_ipv4 = ifaces.iter().any(|iface| iface.address.is_some());
    let vips = table.vip_ifaces.iter().map(|(vip, iface)| (*iface, *vip));
    let routed = BTreeSet::from_iter(&table.routed);
    let vips = vips.filter(|(_, vip)| !(has_ipv4 && routed.contains(vip)));
    let own = |IfaceId(iface)| ifaces.get(usize::from(iface))?.addresses().next();
    // The interfaces of a witness have no address at all.
    own(IfaceId::FIRST)?;
    let is_balanced = |vip| table.services.iter().any(|it| it.vip == vip);
    let vips = vips.filter(|(iface, vip)| own(*iface).is_some() || is_balanced(*vip));
    let servers = table.servers.iter();
    let servers = servers.filter_map(|server| Some((server.next_hop?.iface, server.address)));
    vips.chain(servers)
        .find(|(iface, address)| address.is_ipv4() && own(*iface).is_none_or(|own| own.is_ipv6()))
}

impl Applied for Dataplane {
    fn connections(&self, changes: Vec<ConnectionChange>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.filler.note_records(&changes);
            let _gone = self.handle.commit(changes).await;
        })
    }

    fn table<'a>(&'a self, state: &State, index: u64) -> BoxFuture<'a, ()> {
        let last = AppliedState::new(state, index);
        Box::pin(async move {
            self.set_state(last).await;
            self.report_table().await;
        })
    }

    fn replaced<'a>(&'a self, state: &State, index: u64) -> BoxFuture<'a, ()> {
        let last = AppliedState::new(state, index);
        let with = Replacement::from_state(state);
        Box::pin(async move {
            if last.state.current().is_none() {
                return;
            }
            let _gone = self.handle.expect_snapshot().await;
            self.set_state(last).await;
            let _gone = self.handle.replace(with).await;
            self.report_table().await;
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::num::NonZeroU32;
    use std::os::fd::OwnedFd;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use dataplane::{EngineConfig, LeaseCell, PortKind};
    use dataplane_core::Limits;
    use rustix::net::sockopt::{Timeout, set_socket_timeout};
    use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socket_with};

    use super::*;
    use crate::forwarding::firewall::tests::{apply, config};
    use crate::host::Linux;
    use crate::host::routing::tests::{Host, block_on};

    /// A route change recompiles the table. The test observes this in the ARP requests that the
    /// engine sends for its next hops, even as a backup.
    #[test]
    fn a_server_behind_a_router_follows_the_kernels_route() {
        let Some(host) = Host::new("a_server_behind_a_router_follows_the_kernels_route") else {
            return;
        };
        host.ip("route add 10.50.0.0/24 via 10.9.0.254\n");
        host.on(|| {
            let tap = tap();
            block_on(async {
                let engine = EngineConfig {
                    offload: dataplane::OffloadMode::Auto,
                    ifaces: vec!["e0".into()],
                    port: PortKind::Ring,
                    has_services: true,
                    limits: Limits { pending_max: 10 },
                };
                let (handle, _events) =
                    dataplane::start(engine, Arc::new(LeaseCell::new())).unwrap();
                let dataplane = Arc::new(Dataplane::new(
                    handle,
                    vec!["e0".to_owned()],
                    Arc::new(Linux),
                    false,
                    FirewallMode::Apply,
                ));
                dataplane.load_routes(None).await;
                let mut state = State::default();
                apply(&mut state, &config("tunnel"));
                dataplane.table(&state, 1).await;
                // Next hops are resolved in table order, and the server behind the router comes
                // first.
                let mut asked = asked_for(&tap, [10, 9, 0, 11]);
                assert!(asked.contains(&Ipv4Addr::new(10, 9, 0, 254)), "{asked:?}");

                let stop = CancellationToken::new();
                let following = tokio::spawn(Arc::clone(&dataplane).follow(stop.clone()));
                host.ip("route replace 10.50.0.0/24 via 10.9.0.253\n");
                asked = tokio::task::spawn_blocking(move || asked_for(&tap, [10, 9, 0, 253]))
                    .await
                    .unwrap();
                assert!(!asked.contains(&Ipv4Addr::new(10, 50, 0, 1)), "{asked:?}");
                stop.cancel();
                following.await.unwrap();
                dataplane.remove_firewall().await;
                dataplane.engine().shutdown().await;
            });
        });
    }

    /// Opens a packet socket that captures every frame.
    fn tap() -> OwnedFd {
        let every = NonZeroU32::new(u32::from(3_u16.to_be())).map(rustix::net::Protocol::from_raw);
        let kind = SocketType::RAW;
        let socket = socket_with(AddressFamily::PACKET, kind, SocketFlags::CLOEXEC, every).unwrap();
        let wait = Some(Duration::from_millis(100));
        set_socket_timeout(&socket, Timeout::Recv, wait).unwrap();
        socket
    }

    /// Collects the targets of ARP requests (RFC 826), up to the first request for `router`.
    fn asked_for(tap: &OwnedFd, router: [u8; 4]) -> Vec<Ipv4Addr> {
        let (mut asked, end) = (Vec::new(), Instant::now() + Duration::from_secs(20));
        let mut frame = [0; 2048];
        while Instant::now() < end {
            let Ok((length, _)) = recv(tap, &mut frame[..], RecvFlags::empty()) else {
                continue;
            };
            let frame = &frame[..length];
            if frame.get(12..14) != Some(&[8, 6]) || frame.get(20..22) != Some(&[0, 1]) {
                continue;
            }
            let target: [u8; 4] = frame[38..42].try_into().unwrap();
            asked.push(target.into());
            if target == router {
                return asked;
            }
        }
        panic!("nobody asked for {router:?}, but for {asked:?}");
    }
}
