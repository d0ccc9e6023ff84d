//! Plans the server pools, which all Services share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use proto::admin::v1::PartServer;

use super::{Change, Key, NODES, Note, Part, Settings, Snapshot, TUNNEL_NODES, is_local, ports};

/// The label that sets a node's forwarding method: `nat` by default, or `tunnel` for a node that
/// runs `atmd`.
const METHOD_LABEL: &str = "atm.internal/method";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The cluster autoscaler sets this taint before it deletes a node.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Servers are added before others are drained or deleted.
    pub(crate) changes: Vec<Change>,
    /// The warnings, each with the name of its node.
    pub(crate) warnings: BTreeSet<(String, Note)>,
}

pub(crate) fn plan(snapshot: &Snapshot, part: &Part, settings: &Settings) -> Plan {
    let mut plan = Plan::default();
    let Some(owner) = snapshot.owner() else {
        return plan;
    };
    let specs = || {
        snapshot
            .services
            .iter()
            .filter_map(|it| settings.select(it))
    };
    // Leave the part alone if it serves another cluster and this cluster does not need it yet.
    if specs().next().is_none() && part.hosts.values().any(|host| host.owner != owner) {
        return plan;
    }
    let (mut servers, mut cordoned) = (BTreeMap::new(), BTreeSet::new());
    for node in &snapshot.nodes {
        let name = node.name_any();
        let server = match describe(node, part) {
            Ok(server) => Some(server),
            Err(why) => {
                if !is_leaving(node) {
                    plan.warnings
                        .insert((name.clone(), Note::warning("NodeUnusable", why)));
                }
                // Keep the existing server if a label is mistyped or the status has no addresses.
                part.servers(NODES).find(|it| it.name == name).cloned()
            }
        };
        let Some(mut server) = server else { continue };
        server.drained = is_leaving(node);
        if !server.drained && node.spec.as_ref().and_then(|it| it.unschedulable) == Some(true) {
            cordoned.insert(name.clone());
        }
        servers.insert(name, server);
    }
    if servers.is_empty() {
        return plan;
    }
    let needed = find_needed(snapshot, settings, &servers, &cordoned);
    for (name, server) in &mut servers {
        match needed.get(name) {
            Some(why) => {
                let message = format!("the node is cordoned, but not drained: {why}");
                plan.warnings
                    .insert((name.clone(), Note::warning("NotDrained", message)));
            }
            None => server.drained |= cordoned.contains(name),
        }
    }
    plan.changes.extend(compare(NODES, &servers, part));
    let mut all_ports = specs().flat_map(|spec| spec.ports.iter().flatten());
    let mut services = part.hosts.values().flat_map(|host| &host.services);
    let is_used = all_ports.any(|it| ports::pool(it) == TUNNEL_NODES)
        || services.any(|it| it.pool == TUNNEL_NODES);
    servers.retain(|_, server| is_used && server.method != "nat");
    plan.changes.extend(compare(TUNNEL_NODES, &servers, part));
    plan.changes
        .sort_by_key(|change| !matches!(change, Change::PutServer(_, server) if !server.drained));
    plan
}

fn is_leaving(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_some()
        || node
            .labels()
            .get(EXCLUDE_LABEL)
            .is_some_and(|it| it != "false")
        || taints.any(|taint| taint.key == DELETION_TAINT)
}

/// Converts a node to a server, or returns why that is impossible. Node readiness is ignored in
/// favour of the ATMs' health checks, which work even while the control plane is down.
fn describe(node: &Node, part: &Part) -> Result<PartServer, String> {
    let method = node
        .labels()
        .get(METHOD_LABEL)
        .map_or("nat", String::as_str);
    if !["tunnel", "nat"].contains(&method) {
        return Err(format!("the label {METHOD_LABEL} must be tunnel or nat"));
    }
    let listed = || {
        node.status
            .iter()
            .flat_map(|it| it.addresses.iter().flatten())
    };
    let mut addresses: Vec<IpAddr> = ["InternalIP", "ExternalIP"]
        .iter()
        .flat_map(|kind| listed().filter(move |it| it.type_ == *kind))
        .filter_map(|it| it.address.parse().ok())
        .filter(|address| part.networks.iter().any(|(it, _)| it.contains(address)))
        .collect();
    let name = &part.name;
    if addresses.is_empty() {
        return Err(format!(
            "the node has no address in the networks of the part {name}"
        ));
    }
    addresses.retain(|address| {
        let mut networks = part.networks.iter();
        method != "nat" || networks.any(|(it, allows_nat)| *allows_nat && it.contains(address))
    });
    let Some(first) = addresses
        .first()
        .filter(|_| method != "nat" || !part.is_all_active)
    else {
        return Err(format!(
            "the part {name} allows no NAT to this node: run atmd on it, and label it \
            {METHOD_LABEL}=tunnel"
        ));
    };
    let second = addresses.iter().find(|it| it.is_ipv4() != first.is_ipv4());
    Ok(PartServer {
        name: node.name_any(),
        addresses: [first]
            .into_iter()
            .chain(second)
            .map(IpAddr::to_string)
            .collect(),
        method: method.to_owned(),
        weight: Some(1),
        drained: false,
    })
}

/// Returns the cordoned nodes that must stay in rotation as a Service's last servers, each with a
/// reason. Cordoning does not move pods, so it must not cause an outage
/// (kubernetes/kubernetes#65013).
fn find_needed(
    snapshot: &Snapshot,
    settings: &Settings,
    servers: &BTreeMap<String, PartServer>,
    cordoned: &BTreeSet<String>,
) -> BTreeMap<String, String> {
    let mut needed = BTreeMap::new();
    if cordoned.is_empty() {
        return needed;
    }
    let takes_clients =
        |name: &String| servers.get(name).is_some_and(|it| !it.drained) && !cordoned.contains(name);
    let mut keep_if_last = |nodes: Vec<&String>, why: String| {
        if !nodes.iter().any(|name| takes_clients(name)) {
            for name in nodes.into_iter().filter(|name| cordoned.contains(*name)) {
                needed.entry(name.clone()).or_insert_with(|| why.clone());
            }
        }
    };
    keep_if_last(servers.keys().collect(), "no other node is left".to_owned());
    let mut ready = nodes_with_ready_pods(snapshot);
    for service in &snapshot.services {
        let Some(spec) = settings.select(service) else {
            continue;
        };
        let key = Key::new(service);
        let mut nodes = if is_local(spec) {
            ready.remove(&key).unwrap_or_default()
        } else {
            servers.keys().collect()
        };
        if spec
            .ports
            .iter()
            .flatten()
            .any(|it| ports::pool(it) == TUNNEL_NODES)
        {
            nodes.retain(|name| servers.get(*name).is_some_and(|it| it.method != "nat"));
        }
        keep_if_last(nodes, format!("no other node can serve the Service {key}"));
    }
    needed
}

fn nodes_with_ready_pods(snapshot: &Snapshot) -> BTreeMap<Key, Vec<&String>> {
    let mut nodes: BTreeMap<Key, Vec<&String>> = BTreeMap::new();
    for slice in &snapshot.slices {
        let Some(name) = slice.labels().get(SERVICE_LABEL) else {
            continue;
        };
        let key = Key {
            namespace: slice.namespace().unwrap_or_default(),
            name: name.clone(),
        };
        let endpoints = slice.endpoints.iter();
        let ready =
            endpoints.filter(|it| it.conditions.as_ref().and_then(|it| it.ready) != Some(false));
        nodes
            .entry(key)
            .or_default()
            .extend(ready.filter_map(|it| it.node_name.as_ref()));
    }
    nodes
}

fn compare(pool: &'static str, wanted: &BTreeMap<String, PartServer>, part: &Part) -> Vec<Change> {
    let current = |name: &str| part.pools.get(pool)?.get(name);
    let changed = wanted.values().filter(|it| current(&it.name) != Some(it));
    let gone = part
        .servers(pool)
        .filter(|it| !wanted.contains_key(&it.name));
    changed
        .map(|server| Change::PutServer(pool, server.clone()))
        .chain(gone.map(|server| Change::DeleteServer(pool, server.name.clone())))
        .collect()
}
