//! Translates the ports and options of a Service into the services of a virtual host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use kube::ResourceExt;
use proto::admin::v1::{PartCheck, PartService};

use super::part::parse_network;
use super::{Context, Key, NODES, Note, PREFIX, TUNNEL_NODES, addresses, endpoints, is_local};

/// The predecessor of `spec.loadBalancerSourceRanges`, which Kubernetes still honours.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_SECONDS: u32 = 10_800;
/// Annotations that other products use to choose or share an address.
const FOREIGN_ANNOTATIONS: [&str; 5] = [
    "kube-vip.io/loadbalancerIPs",
    "lbipam.cilium.io/ips",
    "lbipam.cilium.io/sharing-key",
    "metallb.io/address-pool",
    "metallb.universe.tf/address-pool",
];
/// kube-proxy ignores a Service with one of these labels, so its NodePorts are the node's own.
const IGNORED_BY_KUBE_PROXY: [&str; 2] = [
    "service.kubernetes.io/service-proxy-name",
    "service.kubernetes.io/headless",
];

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
    let is_proxied = !IGNORED_BY_KUBE_PROXY
        .iter()
        .any(|it| service.labels().contains_key(*it));
    let mut services = Vec::new();
    for port in spec.ports.iter().flatten() {
        let (number, protocol) = (port.port, port.protocol.as_deref().unwrap_or("TCP"));
        if !["TCP", "UDP"].contains(&protocol) {
            let message = format!("port {number}/{protocol} is not served: use TCP or UDP");
            problems.push(Note::unsupported(message));
            continue;
        }
        let node_port = port.node_port.filter(|it| *it > 0 && is_proxied);
        let pool = node_port.map_or(TUNNEL_NODES, |_| NODES);
        services.push(PartService {
            name: name(port),
            protocol: protocol.to_lowercase(),
            port: number.unsigned_abs(),
            pool: pool.to_owned(),
            server_port: node_port.map_or(0, i32::unsigned_abs),
            scheduler: String::new(),
            sticky_seconds,
            allow: allow.clone(),
            check: Some(check.clone()),
            preferred_servers: endpoints::preferred(port, pool, context),
            // The state of kube-proxy's NAT is lost with its node.
            reset_on_down: true,
        });
    }
    let uses_nat = context
        .part
        .servers(NODES)
        .any(|it| !it.drained && it.method == "nat");
    if is_local(spec) && uses_nat && services.iter().any(|it| it.pool == NODES) {
        let message = "pods on nodes without atmd do not see the client's address \
            if the part uses source=";
        problems.push(Note::unsupported(message.to_owned()));
    }
    for family in spec
        .ip_families
        .iter()
        .flatten()
        .filter(|_| !allow.is_empty())
    {
        if !allow
            .iter()
            .any(|it| it.contains(':') == (family == "IPv6"))
        {
            let message = format!("no {family} client may connect: add such a source range");
            problems.push(Note::unsupported(message));
        }
    }
    check_annotations(service, problems);
    services
}

/// Returns the name of a port's service. It is not the port's own, so that renaming the port
/// changes nothing.
pub(super) fn name(port: &ServicePort) -> String {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    format!("{}-{}", protocol.to_lowercase(), port.port)
}

fn check_annotations(service: &Service, problems: &mut Vec<Note>) {
    let known = [addresses::REQUESTS[0], addresses::SHARING_KEYS[0]];
    for name in service.annotations().keys().map(String::as_str) {
        let is_unknown = name.starts_with(PREFIX) && !known.contains(&name);
        if is_unknown || FOREIGN_ANNOTATIONS.contains(&name) {
            let known = known.join(" and ");
            let message = format!("the annotation {name} is ignored: see {known}");
            problems.push(Note::unsupported(message));
        }
    }
    problems.extend(addresses::sharing_key(service).err().map(Note::unsupported));
}

/// Removes a Service's new ports if they exceed a limit. Its present ports stay.
pub(super) fn keep_within_limits(
    key: &Key,
    services: &mut Vec<PartService>,
    context: &Context<'_>,
    problems: &mut Vec<Note>,
) {
    let (part, name) = (context.part, key.host_name());
    let present = part.hosts.get(&name).map_or(&[][..], |it| &it.services);
    if services.len() <= present.len() {
        return;
    }
    let count_in = |suffix: &str| {
        let hosts = part.hosts.values().filter(|it| it.name.ends_with(suffix));
        hosts.map(|it| it.services.len()).sum::<usize>() - present.len() + services.len()
    };
    let (namespace, limit) = (&key.namespace, context.settings.ports_per_namespace);
    let message = match limit.filter(|max| count_in(&format!(".{namespace}")) > *max) {
        Some(max) => format!("the namespace {namespace} may have {max} ports"),
        None if count_in("") <= part.services_max => return,
        None => format!(
            "NumServices of the part {} is {}",
            part.name, part.services_max
        ),
    };
    let message = format!("the new ports are not served, because {message}");
    problems.push(Note::warning("LimitReached", message));
    services.retain(|it| present.iter().any(|old| old.name == it.name));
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
