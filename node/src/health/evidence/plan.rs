//! Derives from the replicated state which endpoints need evidence, and how each is probed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use checks::{BuiltInAgent, Options};
use conf::{Agent, Config, Protocol, Service, TrackedCheck, Verify};
use model::ids::VirtualServiceId;
use model::state::{ServiceEntry, State};

use super::{Endpoint, Kind};
use crate::health::check;
use crate::host::processes;
use crate::host::tcp_sockets::{self, TcpSocket};

/// The maximum number of ports that are probed on one floating address.
const PORTS_MAX: usize = 8;

/// A way to probe an endpoint.
#[derive(Clone, Debug)]
pub(super) enum Method {
    /// A half-open TCP connection. With `may_refuse`, an RST passes too, because nothing is known
    /// to listen on this port of the service's range.
    Syn { may_refuse: bool },
    /// The service's own health check, over UDP.
    Check(BuiltInAgent, Box<Options>),
    /// A ping, for a floating address without known ports. ARP or neighbour discovery may replace
    /// it, unless the other ATMs reply to pings at their own addresses, the `others`.
    Address { others: Vec<IpAddr> },
}

/// The endpoints of the current configuration.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) services: BTreeMap<VirtualServiceId, PlannedService>,
    pub(super) floating: BTreeMap<IpAddr, PlannedAddress>,
}

#[derive(Debug)]
pub(super) struct PlannedService {
    pub(super) endpoint: Endpoint,
    pub(super) verify: Verify,
    /// `None` if no probe is possible.
    pub(super) method: Option<Method>,
    pub(super) has_server: bool,
    pub(super) is_of_part: bool,
    /// The ATMs that are servers of the service, and translate its VIP.
    pub(super) translating_atms: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct PlannedAddress {
    pub(super) verify: Verify,
    /// The checks of its virtual host and of `AtmPool`.
    checks: Vec<TrackedCheck>,
    balanced: conf::Ports,
    /// Each ATM's name, and its own address that is closest to this one.
    pub(super) atms: Vec<(String, IpAddr)>,
}

impl Plan {
    pub(super) fn new(state: &State) -> Self {
        let Some(config) = state.current().map(|it| &it.config) else {
            return Self::default();
        };
        let hosts = config.virtual_hosts.iter();
        let hosts = BTreeMap::from_iter(hosts.map(|it| (it.host.to_string(), it)));
        let rotations = state.availability().rotations();
        let services = rotations.filter_map(|(id, entry, rotation)| {
            let host = hosts
                .get(&entry.virtual_host)
                .filter(|_| entry.configured)?;
            let (endpoint, method) = plan_service(config, entry, state.catalog().settings(id)?);
            let servers = rotation
                .share
                .iter()
                .filter_map(|it| state.servers().get(&it.0));
            let servers = servers.filter(|_| config.has_dnat_on_servers(entry.vip));
            let planned = PlannedService {
                translating_atms: servers
                    .filter_map(|it| find_atm(state, it.address))
                    .collect(),
                endpoint,
                verify: host.verify,
                method,
                has_server: rotation.share.iter().any(|(_, weight)| *weight > 0),
                // Only the virtual hosts of parts have a slash in their name.
                is_of_part: entry.virtual_host.contains('/'),
            };
            Some((id, planned))
        });
        let floating = model::floating::addresses(state).into_iter();
        let floating = floating.filter_map(|it| {
            let host = hosts.get(&it.virtual_host)?;
            let tracks = host.tracks.iter().chain(&config.atm_pool.tracks);
            let planned = PlannedAddress {
                verify: host.verify,
                checks: tracks.map(|track| track.check.clone()).collect(),
                balanced: it.ports.tcp,
                atms: find_neighbours(state, it.address),
            };
            Some((it.address, planned))
        });
        Self {
            services: services.collect(),
            floating: floating.collect(),
        }
    }

    /// Returns true if `vip` is configured, and needs evidence.
    pub(super) fn verifies(&self, vip: IpAddr) -> bool {
        self.verified().any(|it| it == vip)
    }

    pub(super) fn verifies_any(&self) -> bool {
        self.verified().next().is_some()
    }

    fn verified(&self) -> impl Iterator<Item = IpAddr> {
        let services = self.services.values();
        let services = services.map(|it| (it.endpoint.address, it.verify));
        let floating = self.floating.iter().map(|(vip, it)| (*vip, it.verify));
        let all = services.chain(floating);
        all.filter_map(|(vip, verify)| (verify != Verify::None).then_some(vip))
    }

    /// Returns the services that are probed.
    pub(super) fn probed_services(&self) -> impl Iterator<Item = (Endpoint, &Method)> {
        let services = self.services.values();
        let probed = services.filter(|it| it.has_server && it.verify != Verify::None);
        probed.filter_map(|it| Some((it.endpoint, it.method.as_ref()?)))
    }
}

fn find_atm(state: &State, address: IpAddr) -> Option<String> {
    let mut members = state.members().values();
    let found = members.find(|atm| atm.ifaces.iter().any(|it| it.addresses.contains(&address)));
    found.map(|atm| atm.name.clone())
}

/// Returns, for each ATM, the own address that shares the longest prefix with `vip`.
fn find_neighbours(state: &State, vip: IpAddr) -> Vec<(String, IpAddr)> {
    let distance = |own: &IpAddr| match (*own, vip) {
        (IpAddr::V4(own), IpAddr::V4(vip)) => Some(u128::from(own.to_bits() ^ vip.to_bits())),
        (IpAddr::V6(own), IpAddr::V6(vip)) => Some(own.to_bits() ^ vip.to_bits()),
        _ => None,
    };
    let closest = state.members().values().filter_map(|member| {
        let own = member.ifaces.iter().flat_map(|iface| &iface.addresses);
        let (_, address) = own.filter_map(|it| Some((distance(it)?, *it))).min()?;
        Some((member.name.clone(), address))
    });
    closest.collect()
}

fn plan_service(
    config: &Config,
    entry: &ServiceEntry,
    service: &Service,
) -> (Endpoint, Option<Method>) {
    let checked = service.checked_port(None);
    let is_checked_port = entry.ports.contains(checked);
    let port = if is_checked_port {
        checked
    } else {
        entry.ports.first()
    };
    let is_checked = is_checked_port && service.agent != Agent::None;
    // kube-proxy applies the same networks, and makes no exception for probes (ADR-0049).
    let is_filtered = !service.allow.is_empty() && config.has_dnat_on_servers(entry.vip);
    let (kind, method) = match entry.protocol {
        Protocol::Tcp if is_filtered => (Kind::Tcp, None),
        Protocol::Tcp => {
            let may_refuse = !is_checked && entry.ports != conf::Ports::from(port);
            (Kind::Tcp, Some(Method::Syn { may_refuse }))
        }
        Protocol::Udp => {
            let built_in = is_checked
                .then(|| check::built_in(config, service, port))
                .flatten();
            (
                Kind::Udp,
                built_in.map(|(agent, options)| Method::Check(agent, options.into())),
            )
        }
    };
    let address = entry.vip;
    (
        Endpoint {
            address,
            kind,
            port,
        },
        method,
    )
}

/// Returns the endpoints to probe on the floating `addresses`. This blocks while it looks for the
/// tracked programs on this host, which are taken to listen as they do on the other ATMs.
pub(super) fn find_ports(addresses: &BTreeMap<IpAddr, PlannedAddress>) -> BTreeSet<Endpoint> {
    let (mut sockets, mut cgroups) = (None, BTreeMap::new());
    let mut endpoints = BTreeSet::new();
    for (&address, planned) in addresses.iter().filter(|(_, it)| it.verify != Verify::None) {
        let (mut ports, mut groups) = (Vec::new(), Vec::new());
        for check in &planned.checks {
            match check {
                TrackedCheck::Port { port, .. } => ports.push(*port),
                TrackedCheck::Url { url, .. } => ports.push(url.address.port()),
                TrackedCheck::Process(name) => {
                    groups.extend(
                        *cgroups
                            .entry(name)
                            .or_insert_with(|| processes::find_cgroup(name)),
                    );
                }
                TrackedCheck::Link(_) | TrackedCheck::Program { .. } => {}
            }
        }
        let mut select = |is_wanted: &dyn Fn(&TcpSocket) -> bool| {
            let all = sockets
                .get_or_insert_with(|| tcp_sockets::listeners_of_others().unwrap_or_default());
            let wanted = all.iter().filter(|it| it.accepts(address) && is_wanted(it));
            let ports = wanted.map(|it| it.address.port());
            BTreeSet::from_iter(ports.filter(|port| !planned.balanced.contains(*port)))
        };
        // Named ports take precedence, so that an operator can leave out a port for statistics.
        let mut found = BTreeSet::new();
        if !ports.is_empty() {
            found = select(&|it| ports.contains(&it.address.port()));
        }
        if found.is_empty() && !groups.is_empty() {
            found = select(&|it| it.cgroup.is_some_and(|group| groups.contains(&group)));
        }
        if found.is_empty() {
            found.insert(0);
        }
        let kind = Kind::Floating;
        endpoints.extend(found.into_iter().take(PORTS_MAX).map(|port| Endpoint {
            address,
            kind,
            port,
        }));
    }
    endpoints
}
