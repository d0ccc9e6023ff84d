//! Chooses the nodes of a Service from its EndpointSlices (ADR-0043).

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use proto::admin::v1::{PartServer, PartService};

use super::{Context, NODES, Note, is_local};

/// The most nodes that a message names.
const NAMED_MAX: usize = 3;

/// Returns the nodes that should get the connections to `port`, sorted.
///
/// These are the nodes with a ready pod. A cordoned one counts only if there is no other, because
/// cordoning moves no pod and must cause no outage (kubernetes#65013). If no pod is ready, the
/// terminating ones that still serve are used, as kube-proxy does.
pub(super) fn preferred(port: &ServicePort, pool: &str, context: &Context<'_>) -> Vec<String> {
    let slices = context.slices.iter().filter(|it| has_port(it, port));
    let endpoints = slices
        .flat_map(|it| &it.endpoints)
        .filter(|it| is_serving(it));
    let ranked = BTreeSet::from_iter(endpoints.filter_map(|endpoint| {
        let node = endpoint.node_name.as_ref()?;
        let server = context.part.pools.get(NODES)?.get(node)?;
        let rank = (!is_ready(endpoint), context.nodes.cordoned.contains(node));
        can_serve(server, pool).then_some((rank, node))
    }));
    let best = ranked.first().map(|(rank, _)| *rank);
    let best = ranked.iter().filter(|(rank, _)| Some(*rank) == best);
    best.map(|(_, node)| (*node).clone()).collect()
}

/// Returns why no connection to one of `services` can reach a pod, if that is so.
pub(super) fn find_obstacle(
    services: &[PartService],
    spec: &ServiceSpec,
    context: &Context<'_>,
) -> Option<Note> {
    let no_nodes = |message: &str| Some(Note::warning("NoNodes", message.to_owned()));
    let has_node = |pool: &str| context.part.servers(NODES).any(|it| can_serve(it, pool));
    let endpoints = context.slices.iter().flat_map(|it| &it.endpoints);
    let mut serving = endpoints.filter(|it| is_serving(it)).peekable();
    let is_missing = |port: &&ServicePort| !context.slices.iter().any(|it| has_port(it, port));
    if !has_node(NODES) {
        no_nodes("no node takes new connections: see the nodes' labels and events")
    } else if !services.iter().all(|it| has_node(&it.pool)) {
        no_nodes("a port without a usable NodePort needs a node with atmd, and there is none")
    } else if serving.peek().is_none() {
        let message = "no pod is ready: check the Service's selector, and the pods' events";
        Some(Note::warning("NoEndpoints", message.to_owned()))
    } else if let Some(port) = spec.ports.iter().flatten().find(is_missing) {
        let message = format!("no pod has the targetPort of port {}", port.port);
        Some(Note::warning("NoEndpoints", message))
    } else if is_local(spec) && services.iter().all(|it| it.preferred_servers.is_empty()) {
        let nodes = BTreeSet::from_iter(serving.filter_map(|it| it.node_name.as_deref()));
        let nodes = Vec::from_iter(nodes.into_iter().take(NAMED_MAX)).join(", ");
        no_nodes(&format!(
            "the policy is Local, and the pods' nodes ({nodes}) are excluded or unusable: see \
             their labels and events"
        ))
    } else {
        None
    }
}

fn has_port(slice: &EndpointSlice, port: &ServicePort) -> bool {
    let (mut ports, name) = (
        slice.ports.iter().flatten(),
        port.name.as_deref().unwrap_or(""),
    );
    ports.any(|it| it.name.as_deref().unwrap_or("") == name)
}

fn can_serve(server: &PartServer, pool: &str) -> bool {
    !server.drained && (pool == NODES || server.method != "nat")
}

/// An absent condition counts as true, here and for `serving` (discovery/v1, `EndpointConditions`).
fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|it| it.ready) != Some(false)
}

fn is_serving(endpoint: &Endpoint) -> bool {
    let mut conditions = endpoint.conditions.iter();
    is_ready(endpoint)
        || conditions.any(|it| it.terminating == Some(true) && it.serving != Some(false))
}
