//! Keeps the host firewall and the hairpin routes in sync with the forwarding table (ADR-0044).
//!
//! Invariant: a new VIP or NAT server receives traffic only once its rules are written or overdue.
//! Other traffic is not delayed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Ports, Protocol};
use dataplane::{FirewallSpec, NatServer};
use dataplane_core::{AwaitingFirewall, ForwardingTable, RealServer};
use model::PerList;
use model::ha::ownership::AddressRole;
use model::ids::{ServerId, VirtualServiceId};
use model::server::ServicePorts;
use model::state::{ServerEntry, State};
use tokio::sync::watch;
use tokio::time::timeout;

use super::reconciler::{DEADLINE, Progress, Reconciler};
use crate::host::{FirewallReport, HostFirewall};

/// The maximum time that the reply to a committed change waits for the host to apply it.
const REPLY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The pause after each route check, as a multiple of the check's duration. It limits the checks to
/// a third of a CPU, even with thousands of VIPs (ADR-0041).
const ROUTES_PAUSE_FACTOR: u32 = 2;

/// The reconcilers of the firewall rules and of the hairpin routes.
pub(crate) struct Firewall {
    host: Arc<dyn HostFirewall>,
    rules: Reconciler<Rules>,
    routes: Reconciler<Routes>,
}

#[derive(Clone, Default)]
struct Rules {
    /// The firewall rules for the forwarding table, with sorted VIPs. `None` until the first table
    /// arrives.
    table: Option<Arc<FirewallSpec>>,
    /// The VIPs that the server role has added to this host or is about to add.
    served: Vec<IpAddr>,
}

/// The addresses whose local traffic goes to the engine.
#[derive(Clone, Default, PartialEq, Eq)]
struct Routes {
    vips: Vec<IpAddr>,
    /// The floating addresses on which some ports are load-balanced, each mapped to those ports.
    mixed: BTreeMap<IpAddr, ServicePorts>,
}

impl Firewall {
    /// Starts the reconcilers. Rules left by an earlier process stay in place until the first
    /// change.
    pub(super) fn spawn(host: Arc<dyn HostFirewall>) -> Self {
        let (for_rules, for_routes) = (Arc::clone(&host), Arc::clone(&host));
        let rules = Reconciler::spawn(0, move |rules: Arc<Rules>| {
            let mut spec = rules.table.as_deref().cloned().unwrap_or_default();
            spec.vips.extend(&rules.served);
            let host = Arc::clone(&for_rules);
            async move { host.put(spec).await }
        });
        let routes = Reconciler::spawn(ROUTES_PAUSE_FACTOR, move |routes| {
            let Routes { vips, mixed } = Arc::unwrap_or_clone(routes);
            let host = Arc::clone(&for_routes);
            async move { host.put_routes(vips, mixed).await }
        });
        Self {
            host,
            rules,
            routes,
        }
    }

    /// Requests the rules in `spec` and the routes of `table`. Returns the VIPs and NAT servers
    /// that must wait for their rules. Set `is_view_new` if the kernel's routes or interfaces have
    /// changed, because the rules and hairpin routes depend on them.
    pub(super) fn set_table(
        &self,
        table: &ForwardingTable,
        spec: FirewallSpec,
        is_view_new: bool,
    ) -> AwaitingFirewall {
        let is_here = |vip: &IpAddr| table.role(*vip) != AddressRole::None;
        let (mut vips, mut mixed) = (spec.balanced_vips(), spec.floating.clone());
        vips.retain(is_here);
        mixed.retain(|vip, ports| is_here(vip) && *ports != ServicePorts::default());
        self.routes.update(|wanted| {
            std::mem::replace(wanted, Routes { vips, mixed }) != *wanted || is_view_new
        });
        self.rules
            .update(|wanted| wanted.table.replace(Arc::new(spec)) != wanted.table || is_view_new);
        self.still_awaiting(table)
    }

    /// Returns the VIPs and NAT servers of the last table that still await their rules. `table`
    /// only needs to contain the servers and the pending services.
    pub(super) fn still_awaiting(&self, table: &ForwardingTable) -> AwaitingFirewall {
        let wanted = self.rules.wanted().table.clone().unwrap_or_default();
        find_awaiting(table, &wanted, &self.coverage().rules())
    }

    /// Adds the server role's VIPs to the rules, even if they are not in the forwarding table, and
    /// waits until the rules are written. Call this before adding a VIP to the host and after
    /// removing one.
    pub(crate) async fn set_served_vips(&self, vips: &[IpAddr]) {
        self.rules
            .update(|wanted| std::mem::replace(&mut wanted.served, vips.to_vec()) != vips);
        self.rules.reached().await;
    }

    /// See [`HostFirewall::report`].
    pub(crate) fn report(&self) -> watch::Receiver<FirewallReport> {
        self.host.report()
    }

    pub(crate) fn coverage(&self) -> Coverage {
        Coverage(self.rules.progress())
    }

    /// Waits briefly for all pending changes to be applied, so that an operator can use a new VIP
    /// as soon as the command returns.
    pub(crate) async fn flush(&self) {
        let both = async { tokio::join!(self.rules.reached(), self.routes.reached()) };
        let _status_reports_it = timeout(REPLY_DELAY_MAX, both).await;
    }

    /// Returns a fault message if the firewall rules for a balanced VIP or a NAT server are
    /// overdue.
    pub(crate) fn fault(&self) -> Option<String> {
        let progress = self.rules.progress().borrow().clone();
        let wanted = progress
            .released()
            .table
            .as_ref()
            .filter(|_| progress.is_late)?;
        let written = progress.reached().table.clone().unwrap_or_default();
        let lacks_rules = new_vips(wanted, &written).next().is_some()
            || !new_nat_ports(wanted, &written).is_empty();
        lacks_rules.then(|| format!("nft takes more than {DEADLINE:?} to change its firewall"))
    }

    /// Returns true if any change of the rules or routes is overdue, even if no client needs it.
    pub(crate) fn is_late(&self) -> bool {
        self.rules.progress().borrow().is_late || self.routes.progress().borrow().is_late
    }

    /// Restores the rules and routes whenever another program changes them. Never returns.
    pub(super) async fn keep(&self) {
        self.host.keep().await;
    }

    /// Removes the rules and routes, except what hides the server role's VIPs. Those stay on this
    /// host, whose kernel must not answer for them (P1). Do not request any changes afterwards.
    pub(super) async fn remove(&self) {
        tokio::join!(self.rules.reached(), self.routes.reached());
        let vips = self.rules.wanted().served.clone();
        if vips.is_empty() {
            return self.host.remove().await;
        }
        self.host.put_routes(Vec::new(), BTreeMap::new()).await;
        let hidden = FirewallSpec {
            vips,
            ..FirewallSpec::default()
        };
        self.host.put(hidden).await;
    }
}

/// Tracks which firewall rules are written or overdue.
#[derive(Clone)]
pub(crate) struct Coverage(watch::Receiver<Progress<Rules>>);

impl Coverage {
    /// Returns true if the rules for `vip` are written or overdue, so that it may be announced.
    pub(crate) fn has_vip(&self, vip: IpAddr) -> bool {
        self.rules().vips.binary_search(&vip).is_ok()
    }

    /// Waits until the firewall keeps the kernel from handling replies to health checks at `vip`.
    pub(crate) async fn wait_for_probes(&mut self, vip: IpAddr) {
        let covered = async {
            while !(self.rules().probes && self.has_vip(vip)) {
                self.changed().await;
            }
        };
        let _checked_anyway = timeout(DEADLINE, covered).await;
    }

    /// Waits until the rules of this process's first table are written or overdue.
    pub(crate) async fn wait_for_table(mut self) {
        let _shutting_down = self.0.wait_for(|it| it.released().table.is_some()).await;
    }

    /// Waits for the next change. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }

    fn rules(&self) -> Arc<FirewallSpec> {
        self.0.borrow().released().table.clone().unwrap_or_default()
    }
}

/// Returns the ports of each VIP at which clients can open connections.
pub(super) fn service_ports(state: &State) -> BTreeMap<IpAddr, ServicePorts> {
    let mut all = BTreeMap::<IpAddr, ServicePorts>::new();
    let services = state.services().values();
    for service in services.filter(|it| it.configured && !it.is_outbound()) {
        all.entry(service.vip)
            .or_default()
            .add(service.protocol, &service.ports);
    }
    all
}

/// Returns the source addresses that SNAT servers use for outbound connections through this ATM.
/// These are the servers' own addresses, plus the VIPs if any of the servers uses tunnelling or
/// DSR.
pub(super) fn snat_sources(table: &ForwardingTable) -> Vec<IpAddr> {
    let servers = table.servers.iter();
    let calling = servers.filter(|server| table.snat_servers.contains(&server.id));
    let has_vips = |server: &&RealServer| server.method != ForwardingMethod::Nat;
    let vips = calling.clone().find(has_vips).map(|_| &table.vips);
    let own = calling.map(|server| server.address);
    own.chain(vips.into_iter().flatten().copied()).collect()
}

/// Returns the addresses and ports from which NAT servers reply. A service that was removed from a
/// server is included while the server still has connections for it or is in its hash table.
pub(super) fn nat_servers(state: &State) -> Vec<NatServer> {
    let is_nat = |server: &&ServerEntry| server.method == ForwardingMethod::Nat;
    if !state.servers().values().any(|server| is_nat(&server)) {
        return Vec::new();
    }
    let add_service = |ports: &mut ServicePorts, id: VirtualServiceId| {
        let Some(service) = state.services().get(&id).filter(|it| !it.is_outbound()) else {
            return;
        };
        let own = match service.server_port {
            Some(port) => port.into(),
            None => service.ports.with(&service.former_ports),
        };
        ports.add(service.protocol, &own);
    };
    let mut found = BTreeMap::<_, Ports>::new();
    let mut add_server = |id: ServerId, ports: &ServicePorts| {
        let Some(server) = state.servers().get(&id).filter(is_nat) else {
            return;
        };
        for (protocol, ports) in [(Protocol::Tcp, &ports.tcp), (Protocol::Udp, &ports.udp)] {
            if !ports.is_empty() {
                let known = found.entry((server.address, protocol)).or_default();
                match server.port {
                    Some(port) => known.add(&port.into()),
                    None => known.add(ports),
                }
            }
        }
    };
    for group in state.catalog().server_groups() {
        let mut ports = ServicePorts::default();
        group
            .services
            .iter()
            .for_each(|id| add_service(&mut ports, *id));
        group
            .weights
            .iter()
            .for_each(|(id, _)| add_server(*id, &ports));
    }
    let mut by_set = PerList::default();
    for (id, set) in state.usage().hashed_servers_in_use() {
        add_service(by_set.get(set, ServicePorts::default), id);
    }
    for (set, ports) in by_set.into_entries() {
        set.iter()
            .for_each(|hashed_server| add_server(hashed_server.server, &ports));
    }
    for (service, server) in state.connections().counts().keys() {
        let mut ports = ServicePorts::default();
        add_service(&mut ports, *service);
        add_server(*server, &ports);
    }
    let servers = found
        .into_iter()
        .map(|((address, protocol), ports)| NatServer {
            address,
            protocol,
            ports,
            checked_from: None,
        });
    servers.collect()
}

/// Returns the VIPs and NAT servers of `table` that have rules in `wanted` but none in `written`. A
/// VIP or server that only gains ports is not included, because it already serves clients on other
/// ports.
fn find_awaiting(
    table: &ForwardingTable,
    wanted: &FirewallSpec,
    written: &FirewallSpec,
) -> AwaitingFirewall {
    let mut awaiting = AwaitingFirewall {
        vips: new_vips(wanted, written).collect(),
        servers: BTreeMap::new(),
    };
    let added = new_nat_ports(wanted, written);
    if added.is_empty() {
        return awaiting;
    }
    let servers = table.servers.iter();
    let servers = servers.filter(|it| it.method == ForwardingMethod::Nat);
    let servers = BTreeMap::from_iter(servers.map(|it| (it.id, it)));
    for service in &table.services {
        let in_rotation = service.share.iter().filter_map(|(id, _)| servers.get(id));
        let new = in_rotation.filter(|server| {
            let added = added.get(&(server.address, service.protocol));
            added.is_some_and(|added| match server.port.or(service.server_port) {
                Some(port) => added.contains(port),
                None => service.ports.without(added).is_empty(),
            })
        });
        let new = BTreeSet::from_iter(new.map(|server| server.id));
        if !new.is_empty() {
            awaiting.servers.insert(service.id, Vec::from_iter(new));
        }
    }
    awaiting
}

/// Returns the VIPs that have balanced ports but are missing from `written`. Floating addresses
/// without balanced ports are skipped, because the kernel should receive all their traffic.
fn new_vips(wanted: &FirewallSpec, written: &FirewallSpec) -> impl Iterator<Item = IpAddr> {
    wanted.vips.iter().copied().filter(|vip| {
        written.vips.binary_search(vip).is_err()
            && wanted.floating.get(vip) != Some(&ServicePorts::default())
    })
}

/// Returns the ports of NAT servers that `written` lacks, by address and protocol.
fn new_nat_ports(
    wanted: &FirewallSpec,
    written: &FirewallSpec,
) -> BTreeMap<(IpAddr, Protocol), Ports> {
    let all = wanted.nat_servers.iter();
    let mut new = BTreeMap::from_iter(all.map(|it| ((it.address, it.protocol), it.ports.clone())));
    for known in &written.nat_servers {
        if let Some(ports) = new.get_mut(&(known.address, known.protocol)) {
            *ports = ports.without(&known.ports);
        }
    }
    new.retain(|_, ports| !ports.is_empty());
    new
}

#[cfg(test)]
pub(super) mod tests {
    use std::future::pending;

    use futures_util::future::BoxFuture;
    use model::command::{Command, Control, Response};
    use model::ids::{Epoch, NodeId};

    use super::*;
    use crate::host::{StaticNetwork, View};

    pub(in crate::forwarding) fn config(method: &str) -> String {
        format!(
            "NetworkMask 255.255.255.0\n\
             NAT\n  Gateway 10.9.0.1\nEndNAT\n\
             Services\n  Service web tcp:80 connect\n  Service dns udp:53 none\nEndServices\n\
             Servers\n  Server far 10.50.0.1 {method}\n  Server near 10.9.0.11 tunnel\nEndServers\n\
             ServerPool Pool\n  AddServer far web/1 dns/1\n  AddServer near web/1\nEndServerPool\n\
             AtmPool ATMs\n  AddAtm 10.9.0.2\nEndAtmPool\n\
             VirtualHost www.my.org\n  Address 10.9.0.100\n  AddAtmPool ATMs\n  AddServerPool Pool\nEndVirtualHost\n"
        )
    }

    pub(in crate::forwarding) fn apply(state: &mut State, config: &str) {
        let applied = state.apply(Command::Control(
            Control::apply_text(config, BTreeMap::new(), None, "10.9.0.2").unwrap(),
        ));
        assert!(matches!(applied, Response::Applied(_)), "{applied:?}");
    }

    #[test]
    fn nat_servers_are_identified_by_their_reply_address() {
        let mut state = State::default();
        apply(&mut state, &config("tunnel"));
        assert_eq!(nat_servers(&state), []);
        apply(&mut state, &config("nat"));
        let far = IpAddr::from([10, 50, 0, 1]);
        let both = [(Protocol::Tcp, 80), (Protocol::Udp, 53)].map(|(protocol, port)| NatServer {
            address: far,
            protocol,
            ports: port.into(),
            checked_from: None,
        });
        assert_eq!(nat_servers(&state), both);
    }

    #[test]
    fn the_replies_of_a_removed_nat_server_are_expected_while_it_is_a_hashed_server() {
        let mut state = State::default();
        apply(&mut state, &config("nat"));
        state.apply(Command::Control(Control::BeginEpoch {
            node: NodeId(1),
            name: "10.9.0.2".into(),
            term: 1,
            lease: Duration::from_secs(1),
            above: Epoch(0),
        }));
        let before = nat_servers(&state);
        apply(&mut state, &config("tunnel"));
        assert_eq!(nat_servers(&state), before);
    }

    #[tokio::test]
    async fn only_new_vips_and_nat_servers_wait_for_the_firewall() {
        let (ifaces, routes, own) = Default::default();
        let firewall = Firewall::spawn(Arc::new(StaticNetwork(View {
            ifaces,
            routes,
            own,
        })));
        let nat = config("nat");
        // Each case is a configuration and the expected numbers of waiting VIPs and services.
        for (text, expected) in [
            (config("tunnel"), (1, 0)),
            (nat.clone(), (1, 2)),
            (nat.replace("tcp:80", "tcp:80,443"), (0, 0)),
            (nat.replace("tcp:80", "tcp:81"), (0, 1)),
        ] {
            let mut state = State::default();
            apply(&mut state, &text);
            let table = ForwardingTable::compile(&state, 1, &Default::default());
            let spec = FirewallSpec {
                vips: table.vips.clone(),
                nat_servers: nat_servers(&state),
                ..FirewallSpec::default()
            };
            for expected in [expected, (0, 0)] {
                let found = firewall.set_table(&table, spec.clone(), false);
                assert_eq!((found.vips.len(), found.servers.len()), expected, "{text}");
                firewall.flush().await;
            }
        }
    }

    struct Hanging;

    impl HostFirewall for Hanging {
        fn put(&self, _: FirewallSpec) -> BoxFuture<'_, ()> {
            Box::pin(pending())
        }

        fn keep(&self) -> BoxFuture<'_, ()> {
            Box::pin(pending())
        }

        fn remove(&self) -> BoxFuture<'_, ()> {
            Box::pin(pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_rules_are_no_fault_if_only_a_floating_address_is_new() {
        let vip = IpAddr::from([10, 0, 0, 100]);
        for is_floating in [true, false] {
            let firewall = Firewall::spawn(Arc::new(Hanging));
            let spec = FirewallSpec {
                vips: vec![vip],
                floating: BTreeMap::from_iter(is_floating.then(|| (vip, ServicePorts::default()))),
                ..FirewallSpec::default()
            };
            firewall.set_table(&ForwardingTable::default(), spec, false);
            tokio::time::sleep(2 * DEADLINE).await;
            assert!(firewall.is_late());
            assert_eq!(firewall.fault().is_none(), is_floating);
        }
    }
}
