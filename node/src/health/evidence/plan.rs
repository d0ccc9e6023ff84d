//! Derives from the replicated state which endpoints need evidence, and how each is probed.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use checks::{BuiltInCheck, Options};
use conf::{Agent, Config, Protocol, Service, Verify};
use model::ids::VirtualServiceId;
use model::state::{Ineligibility, ServiceEntry, State};

use super::{Endpoint, Kind};
use crate::health::check;

/// A way to probe an endpoint.
#[derive(Clone, Debug)]
pub(super) enum Method {
    /// A half-open TCP connection. With `may_refuse`, an RST passes too, because nothing is known
    /// to listen on this port of the service's range.
    Syn { may_refuse: bool },
    /// The service's own health check, over UDP.
    Check(BuiltInCheck, Box<Options>),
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
    /// The endpoint of its check, or else that of its lowest port.
    pub(super) endpoint: Endpoint,
    /// The other TCP ports that are listed singly. A range may have ports without a listener.
    further_ports: Vec<u16>,
    pub(super) verify: Verify,
    /// The probe of `endpoint`, or `None` if no probe is possible.
    pub(super) method: Option<Method>,
    pub(super) has_server: bool,
    pub(super) is_of_part: bool,
    /// The ATMs that are servers of the service, and translate its VIP.
    pub(super) translating_atms: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlannedAddress {
    pub(super) verify: Verify,
    /// The ports that are probed. Port 0 stands for the address itself.
    pub(super) ports: Vec<u16>,
    /// True if every ATM must listen at `ports`, because the operator has named them.
    pub(super) needs_listeners: bool,
    /// See [`conf::VirtualHost::lacks_ports`].
    pub(super) lacks_ports: bool,
    /// Each ATM's name, and its own address that is closest to this one.
    pub(super) atms: Vec<(String, IpAddr)>,
}

impl PlannedService {
    pub(super) fn endpoints(&self) -> impl Iterator<Item = Endpoint> {
        let further = self.further_ports.iter().map(|&port| Endpoint {
            port,
            ..self.endpoint
        });
        std::iter::once(self.endpoint).chain(further)
    }

    pub(super) const fn has_further_ports(&self) -> bool {
        !self.further_ports.is_empty()
    }
}

impl PlannedAddress {
    pub(super) fn endpoints(&self, address: IpAddr) -> impl Iterator<Item = Endpoint> {
        let endpoint = move |port: &u16| Endpoint::new(address, Kind::Floating, *port);
        self.ports.iter().map(endpoint)
    }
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
            let single = entry
                .ports
                .ranges()
                .filter(|it| it.start() == it.end())
                .flatten();
            let further = single.filter(|it| *it != endpoint.port && endpoint.kind == Kind::Tcp);
            let planned = PlannedService {
                further_ports: further.collect(),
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
            let named = host.probed_ports(&config.atm_pool).unwrap_or_default();
            let mut ports = Vec::from_iter(named.without(&it.ports.tcp).each());
            let needs_listeners = !ports.is_empty() && needs_listeners(host);
            ports.extend(ports.is_empty().then_some(0));
            let planned = PlannedAddress {
                verify: host.verify,
                ports,
                needs_listeners,
                lacks_ports: host.lacks_ports(&config.atm_pool),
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

    /// Returns true if `at` needs evidence, or may because the ports of its address are unknown.
    pub(super) fn verifies_port(&self, at: SocketAddr) -> bool {
        let planned = self.floating.get(&at.ip());
        planned.is_some_and(|it| {
            it.verify != Verify::None && (!it.needs_listeners || it.ports.contains(&at.port()))
        })
    }

    /// Returns the endpoints that the ATM `own_name` probes.
    pub(super) fn methods(&self, own_name: &str) -> BTreeMap<Endpoint, Method> {
        let (mut all, syn) = (BTreeMap::new(), Method::Syn { may_refuse: false });
        let services = self.services.values();
        for it in services.filter(|it| it.has_server && it.verify != Verify::None) {
            if let Some(method) = &it.method {
                all.extend(it.endpoints().map(|at| (at, syn.clone())));
                all.insert(it.endpoint, method.clone());
            }
        }
        for (address, planned) in self
            .floating
            .iter()
            .filter(|it| it.1.verify != Verify::None)
        {
            let others = planned.atms.iter().filter(|(name, _)| name != own_name);
            let others = others.map(|(_, own)| *own);
            for at in planned.endpoints(*address) {
                if at.port == 0 {
                    let others = others.clone().collect();
                    all.insert(at, Method::Address { others });
                } else {
                    let endpoints = others.clone().map(|own| at.on_atm(own)).chain([at]);
                    all.extend(endpoints.map(|it| (it, syn.clone())));
                }
            }
        }
        all
    }
}

/// Returns true if every ATM must listen at the ports of `host`.
pub(super) fn needs_listeners(host: &conf::VirtualHost) -> bool {
    !host.ports.is_empty() && host.verify == Verify::All
}

fn find_atm(state: &State, address: IpAddr) -> Option<String> {
    let mut members = state.members().values();
    let found = members.find(|atm| atm.addresses().any(|it| it == address));
    found.map(|atm| atm.name.clone())
}

/// Returns, for each ATM but the witnesses, the own address that is closest to `vip`.
fn find_neighbours(state: &State, vip: IpAddr) -> Vec<(String, IpAddr)> {
    let distance = |own: &IpAddr| match (*own, vip) {
        (IpAddr::V4(own), IpAddr::V4(vip)) => Some(u128::from(own.to_bits() ^ vip.to_bits())),
        (IpAddr::V6(own), IpAddr::V6(vip)) => Some(own.to_bits() ^ vip.to_bits()),
        _ => None,
    };
    let members = state.members().values();
    let members =
        members.filter(|it| state.ineligibility(&it.name) != Some(Ineligibility::Witness));
    let closest = members.filter_map(|member| {
        let own = member.addresses();
        let (_, address) = own.filter_map(|it| Some((distance(&it)?, it))).min()?;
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
    // kube-proxy applies the same networks, and makes no exception for probes (ADR-0043).
    let is_filtered = !service.allow.is_empty() && config.has_dnat_on_servers(entry.vip);
    let (kind, method) = match entry.protocol {
        Protocol::Tcp if is_filtered => (Kind::Tcp, None),
        Protocol::Tcp => {
            let may_refuse = !is_checked && entry.ports != conf::Ports::from(port);
            (Kind::Tcp, Some(Method::Syn { may_refuse }))
        }
        Protocol::Udp => {
            let built_in = check::built_in(config, service, port).filter(|_| is_checked);
            let method = built_in.map(|(check, options)| Method::Check(check, options.into()));
            (Kind::Udp, method)
        }
    };
    (Endpoint::new(entry.vip, kind, port), method)
}
