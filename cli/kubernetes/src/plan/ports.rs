//! Translates the ports and options of a Service into the services of a virtual host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use kube::ResourceExt;
use proto::admin::v1::{PartCheck, PartService};

use super::part::parse_network;
use super::{Context, NODES, Note, PREFIX, TUNNEL_NODES, addresses, is_local};

/// The predecessor of `spec.loadBalancerSourceRanges`, which Kubernetes still honours.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_SECONDS: u32 = 10_800;
/// Annotations that other products use to choose or share an address.
const FOREIGN_ANNOTATIONS: [&str; 9] = [
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "lbipam.cilium.io/sharing-key",
    "metallb.io/address-pool",
    "metallb.io/allow-shared-ip",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/address-pool",
    "metallb.universe.tf/allow-shared-ip",
    "metallb.universe.tf/loadBalancerIPs",
];
/// Keeps the condition's message and the number of events small.
const PROBLEMS_MAX: usize = 10;

/// Returns a service for each port that the ATMs can serve.
pub(super) fn translate(
    service: &Service,
    spec: &ServiceSpec,
    context: &Context<'_>,
    problems: &mut Vec<Note>,
) -> Vec<PartService> {
    let allow = source_ranges(service, spec);
    let sticky_seconds = sticky_seconds(spec, context, problems);
    let local_port = spec.health_check_node_port.filter(|_| is_local(spec));
    let check = PartCheck {
        kind: "http".to_owned(),
        port: local_port.map_or(context.settings.node_check_port.into(), i32::unsigned_abs),
        path: "/healthz".to_owned(),
        selective: local_port.is_some(),
    };
    let mut services = Vec::new();
    for port in spec.ports.iter().flatten() {
        let (number, protocol) = (port.port, port.protocol.as_deref().unwrap_or("TCP"));
        if !["TCP", "UDP"].contains(&protocol) {
            let message = format!("port {number}/{protocol} is not served: use TCP or UDP");
            problems.push(Note::unsupported(message));
            continue;
        }
        let protocol = protocol.to_lowercase();
        services.push(PartService {
            // Do not use the port's name, so that renaming the port changes nothing.
            name: format!("{protocol}-{number}"),
            protocol,
            port: number.unsigned_abs(),
            pool: pool(port).to_owned(),
            server_port: port.node_port.map_or(0, i32::unsigned_abs),
            scheduler: String::new(),
            sticky_seconds,
            allow: allow.clone(),
            check: Some(check.clone()),
            ..PartService::default()
        });
    }
    check_nodes(&services, spec, context, problems);
    for name in service.annotations().keys() {
        let is_unknown = name.starts_with(PREFIX) && name != addresses::ANNOTATION;
        if is_unknown || FOREIGN_ANNOTATIONS.contains(&name.as_str()) {
            let known = addresses::ANNOTATION;
            let message = format!("the annotation {name} is ignored: only {known} is known");
            problems.push(Note::unsupported(message));
        }
    }
    problems.truncate(PROBLEMS_MAX);
    services
}

pub(super) fn pool(port: &ServicePort) -> &'static str {
    match port.node_port {
        Some(1..) => NODES,
        Some(_) | None => TUNNEL_NODES,
    }
}

/// Returns the ranges in canonical form and order. An invalid range is kept so that the ATMs refuse
/// it: dropping it could open the Service to all clients.
pub(super) fn normalize<'a>(ranges: impl Iterator<Item = &'a str>) -> Vec<String> {
    let spell = |text: &str| parse_network(text).as_ref().map(IpNet::to_string);
    let ranges = ranges.map(str::trim).filter(|it| !it.is_empty());
    let ranges: BTreeSet<String> = ranges
        .map(|text| spell(text).unwrap_or_else(|| text.to_owned()))
        .collect();
    ranges.into_iter().collect()
}

fn source_ranges(service: &Service, spec: &ServiceSpec) -> Vec<String> {
    let ranges = spec.load_balancer_source_ranges.iter().flatten();
    let ranges = normalize(ranges.map(String::as_str));
    match service.annotations().get(SOURCE_RANGES) {
        Some(text) if ranges.is_empty() => normalize(text.split(',')),
        Some(_) | None => ranges,
    }
}

fn sticky_seconds(spec: &ServiceSpec, context: &Context<'_>, problems: &mut Vec<Note>) -> u32 {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return 0;
    }
    if context.part.is_all_active {
        let message = "sessionAffinity holds only within a node, because the part has active=all";
        problems.push(Note::unsupported(message.to_owned()));
        return 0;
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|it| it.client_ip.as_ref()?.timeout_seconds);
    seconds.map_or(AFFINITY_SECONDS, i32::unsigned_abs)
}

fn check_nodes(
    services: &[PartService],
    spec: &ServiceSpec,
    context: &Context<'_>,
    problems: &mut Vec<Note>,
) {
    let is_used = |pool| services.iter().any(|it| it.pool == pool);
    let usable = |pool| context.part.servers(pool).filter(|it| !it.drained);
    if is_used(NODES) && usable(NODES).next().is_none() {
        let message = "no node takes new connections: see the nodes' labels and events";
        problems.push(Note::warning("NoNodes", message.to_owned()));
    }
    if is_used(TUNNEL_NODES) && usable(NODES).all(|it| it.method == "nat") {
        let message = "a port without a NodePort needs a node with atmd, and there is none";
        problems.push(Note::warning("NoNodes", message.to_owned()));
    }
    if is_local(spec) && is_used(NODES) && usable(NODES).any(|it| it.method == "nat") {
        let message = "pods on nodes without atmd do not see the client's address \
            if the part uses source=";
        problems.push(Note::unsupported(message.to_owned()));
    }
}
