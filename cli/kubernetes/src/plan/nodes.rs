//! Plans the server pools, which all Services share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use proto::admin::v1::PartServer;

use super::part::split_owner;
use super::{Change, NODES, Note, Part, TUNNEL_NODES};

/// With the value `nat`, this label makes the ATMs use NAT for a node that runs `atmd`.
const METHOD_LABEL: &str = "atm.internal/method";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// kubeadm's label and taint for the nodes of the control plane.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The cluster autoscaler sets this taint before it deletes a node.
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The facts about nodes that the plans of Services need, and that the part does not record.
#[derive(Default)]
pub(crate) struct Nodes {
    pub(crate) cordoned: BTreeSet<String>,
    pub(super) addresses: BTreeSet<IpAddr>,
}

impl Nodes {
    pub(crate) fn new(nodes: &[Arc<Node>]) -> Self {
        let is_cordoned = |node: &Node| node.spec.iter().any(|it| it.unschedulable == Some(true));
        let cordoned = nodes.iter().filter(|it| is_cordoned(it));
        Self {
            cordoned: cordoned.map(|it| it.name_any()).collect(),
            addresses: nodes.iter().flat_map(|it| addresses(it)).collect(),
        }
    }

    /// Returns true if the part has servers, and none of them is one of these nodes.
    fn are_absent_from(&self, part: &Part) -> bool {
        let mut known = part.servers(NODES).flat_map(|it| &it.addresses).peekable();
        known.peek().is_some()
            && !known.any(|it| it.parse().is_ok_and(|it| self.addresses.contains(&it)))
    }

    /// Returns true if the part serves another cluster than `owner`, whose nodes these are. A
    /// cluster that was rebuilt on the same machines, or has a new identity, keeps its part.
    pub(super) fn is_part_foreign(&self, part: &Part, owner: &str) -> bool {
        !part.hosts.is_empty()
            && part.hosts.values().all(|it| split_owner(it).0 != owner)
            && self.are_absent_from(part)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Servers are added before others are drained or deleted.
    pub(crate) changes: Vec<Change>,
    /// The warnings, each with the name of its node.
    pub(crate) warnings: BTreeSet<(String, Note)>,
}

/// Plans the pools for the cluster `owner`. `has_services` is true if it needs the part.
pub(crate) fn plan(nodes: &[Arc<Node>], part: &Part, owner: &str, has_services: bool) -> Plan {
    let (mut plan, own) = (Plan::default(), Nodes::new(nodes));
    // Two clusters without Services must not keep replacing each other's nodes either.
    let may_be_foreign =
        || own.are_absent_from(part) || part.hosts.values().any(|it| split_owner(it).0 != owner);
    if own.is_part_foreign(part, owner) || (!has_services && may_be_foreign()) {
        return plan;
    }
    let mut servers = BTreeMap::new();
    for node in nodes {
        let name = node.name_any();
        let server = match describe(node, part) {
            Ok(server) => Some(server),
            Err(why) => {
                if !is_drained(node) {
                    plan.warnings
                        .insert((name.clone(), Note::warning("NodeUnusable", why)));
                }
                // Keep the existing server if a label is mistyped or the status has no addresses.
                part.servers(NODES).find(|it| it.name == name).cloned()
            }
        };
        let drained = is_drained(node);
        servers.extend(server.map(|server| (name, PartServer { drained, ..server })));
    }
    if servers.is_empty() {
        return plan;
    }
    plan.changes.extend(compare(NODES, &servers, part));
    let mut services = part.hosts.values().flat_map(|host| &host.services);
    let is_used = services.any(|it| it.pool == TUNNEL_NODES);
    servers.retain(|_, server| is_used && server.method != "nat");
    plan.changes.extend(compare(TUNNEL_NODES, &servers, part));
    if plan.changes.is_empty() && !part.dnat_on_servers {
        plan.changes.push(Change::EnableDnat);
    }
    plan.changes
        .sort_by_key(|change| !matches!(change, Change::PutServer(_, server) if !server.drained));
    plan
}

/// kubeadm excludes each node of the control plane, by a label with an empty value. An operator who
/// removes the node's taint wants it to run pods, and rarely knows of that label.
fn is_drained(node: &Node) -> bool {
    let taints = || node.spec.iter().flat_map(|it| it.taints.iter().flatten());
    let has_taint = |key| taints().any(|taint| taint.key == key);
    let runs_pods = node.labels().contains_key(CONTROL_PLANE) && !has_taint(CONTROL_PLANE);
    let is_excluded = match node.labels().get(EXCLUDE_LABEL).map(String::as_str) {
        None | Some("false") => false,
        Some("") => !runs_pods,
        Some(_) => true,
    };
    is_excluded || node.metadata.deletion_timestamp.is_some() || has_taint(DELETION_TAINT)
}

/// Returns a node's internal addresses, and then its external ones.
fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let listed = || {
        node.status
            .iter()
            .flat_map(|it| it.addresses.iter().flatten())
    };
    ["InternalIP", "ExternalIP"]
        .into_iter()
        .flat_map(move |kind| listed().filter(move |it| it.type_ == kind))
        .filter_map(|it| it.address.parse().ok())
}

/// Converts a node to a server, or returns why that is impossible. Node readiness is ignored in
/// favour of the ATMs' health checks, which work even while the control plane is down.
fn describe(node: &Node, part: &Part) -> Result<PartServer, String> {
    let mut addresses: Vec<IpAddr> = addresses(node)
        .filter(|address| part.networks.iter().any(|(it, _)| it.contains(address)))
        .collect();
    let has_atmd = addresses.iter().any(|it| part.tunnels.contains(it));
    let method = match node.labels().get(METHOD_LABEL).map(String::as_str) {
        None if has_atmd => "tunnel",
        None | Some("nat") => "nat",
        Some(_) => return Err(format!("the label {METHOD_LABEL} can only be nat")),
    };
    // Tunnels go to the first address.
    addresses.sort_by_key(|it| !part.tunnels.contains(it));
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
            "the part {name} allows no NAT to this node: let it join the ATMs as a server with \
             the method tunnel"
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
