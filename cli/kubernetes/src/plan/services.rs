//! Plans the virtual host, the status, the finalizer and the events of one Service.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use kube::ResourceExt;
use proto::admin::v1::{PartService, PartVirtualHost};
use serde_json::{Value, json};

use super::addresses::{self, shown_addresses};
use super::conditions::{ACCEPTED, Conditions, READY, conditions};
use super::part::{join_owner, split_owner};
use super::{Change, Context, Key, Note, PREFIX, Part};
use super::{endpoints, live_load_balancer, ports, sort_oldest_first};

/// The time in which Kubernetes creates the first EndpointSlice of a new Service.
const SLICES_SECONDS: i64 = 5;

/// The writes for one Service, in order. Each write requires the previous one to have succeeded.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) change: Option<Change>,
    /// A JSON merge patch (RFC 7386), which fails if the Service has changed.
    pub(crate) patch: Option<Value>,
    pub(crate) notes: Vec<Note>,
}

impl Step {
    pub(crate) fn is_empty(&self) -> bool {
        self.change.is_none() && self.patch.is_none()
    }
}

/// Derives the virtual hosts' `owner` from the cluster's `Key::identity` Service.
pub(crate) fn owner(identity: &Service) -> Option<String> {
    Some(format!("Kubernetes cluster {}", identity.uid()?))
}

/// Returns the Services that may need updating: those of the part that no longer exist, and then
/// the others, oldest first.
pub(crate) fn candidates(mut services: Vec<Arc<Service>>, part: &Part) -> Vec<Key> {
    sort_oldest_first(&mut services);
    let listed = Vec::from_iter(services.iter().map(|it| Key::new(it)));
    let known = BTreeSet::from_iter(&listed);
    let hosts = part.hosts.keys().filter_map(|it| Key::from_host_name(it));
    let unlisted = Vec::from_iter(hosts.filter(|key| !known.contains(key)));
    [unlisted, listed].concat()
}

/// Plans the writes for a Service. `service` is `None` if the Service does not exist.
pub(crate) fn plan(key: &Key, service: Option<&Service>, context: &Context<'_>) -> Step {
    let Some((service, spec)) = service.and_then(|it| Some((it, context.settings.select(it)?)))
    else {
        return release(key, service, context);
    };
    if !context.settings.adopts && context.nodes.is_part_foreign(context.part, context.owner) {
        return refuse_foreign_part(service, context);
    }
    let mut problems = Vec::new();
    let mut services = ports::translate(service, spec, context, &mut problems);
    ports::keep_within_limits(key, &mut services, context, &mut problems);
    let mut addresses = Vec::new();
    if !services.is_empty() {
        match addresses::choose(service, spec, context, &mut problems) {
            Ok(chosen) => addresses = chosen,
            Err(problem) => {
                problems.push(problem);
                services.clear();
            }
        }
    }
    let sharing_key = addresses::sharing_key(service).ok().flatten();
    let host = PartVirtualHost {
        name: key.host_name(),
        addresses: addresses.iter().map(IpAddr::to_string).collect(),
        owner: join_owner(context.owner, sharing_key),
        services,
    };
    serve(service, spec, host, problems, context)
}

fn refuse_foreign_part(service: &Service, context: &Context<'_>) -> Step {
    let message = format!(
        "the part {} serves another Kubernetes cluster: give this cluster a part of its own or, \
         if the other is gone, set `adopt`",
        context.part.name
    );
    let problem = Note::warning("PartInUse", message);
    let mut conditions = Conditions::new(service, context.now.clone());
    conditions.set_problems(vec![problem.clone()]);
    conditions.set_obstacle(problem);
    report(service, &[], conditions, context)
}

/// Returns the step to take after the ATMs have refused a Service's change. The present ports still
/// follow the pods. One whose NodePort has changed is removed, because Kubernetes may give the old
/// NodePort to another tenant.
pub(crate) fn refused(service: &Service, why: &str, context: &Context<'_>) -> Step {
    let Some(spec) = context.settings.select(service) else {
        return Step::default();
    };
    let name = Key::new(service).host_name();
    let mut host = context.part.hosts.get(&name).cloned().unwrap_or_default();
    host.name = name;
    let wanted = ports::translate(service, spec, context, &mut Vec::new());
    host.services.retain_mut(|present| {
        let is_same =
            |it: &&PartService| it.name == present.name && it.server_port == present.server_port;
        let Some(wanted) = wanted.iter().find(is_same) else {
            return false;
        };
        present
            .preferred_servers
            .clone_from(&wanted.preferred_servers);
        present.check.clone_from(&wanted.check);
        true
    });
    serve(service, spec, host, vec![Note::refused(why)], context)
}

/// Plans the writes that give a Service this virtual host, or none if it is empty.
fn serve(
    service: &Service,
    spec: &ServiceSpec,
    host: PartVirtualHost,
    problems: Vec<Note>,
    context: &Context<'_>,
) -> Step {
    let mut addresses = Vec::from_iter(host.addresses.iter().filter_map(|it| it.parse().ok()));
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let starts_with_ipv4 = families.first().is_some_and(|it| it == "IPv4");
    addresses.sort_by_key(|it: &IpAddr| it.is_ipv4() != starts_with_ipv4);
    let (host, shown) = (normalize(host), shown_addresses(service));
    let current = context.part.hosts.get(&host.name);
    let mut conditions = Conditions::new(service, context.now.clone());
    let last_problem = problems.last().cloned();
    conditions.set_problems(problems);
    let change = if addresses.is_empty() || host.services.is_empty() {
        // If the ATMs have lost the part or have yet to take the Service over, its status is the
        // only record of its addresses. kube-proxy acts on it, so it must show none of another's.
        let reasons = ["NoAddress", "LimitReached", "Refused"];
        let is_waiting = current.is_none()
            && last_problem
                .as_ref()
                .is_some_and(|it| reasons.contains(&it.reason));
        let is_unused = |it: &IpAddr| {
            !context.nodes.addresses.contains(it) && !context.part.holders.contains_key(it)
        };
        addresses.clone_from(&shown);
        addresses.retain(|it| is_waiting && is_unused(it));
        let no_port = || Note::unsupported("the Service has no port".to_owned());
        conditions.set_obstacle(last_problem.unwrap_or_else(no_port));
        current.map(|_| Change::DeleteHost(host.name))
    } else {
        let created = service
            .creation_timestamp()
            .map_or(0, |it| it.0.as_second());
        let awaits_slices =
            context.slices.is_empty() && context.now.0.as_second() < created + SLICES_SECONDS;
        match endpoints::find_obstacle(&host.services, spec, context).filter(|_| !awaits_slices) {
            Some(obstacle) => conditions.set_obstacle(obstacle),
            None => conditions.set_evidence(&host, addresses != shown, context),
        }
        (current.cloned().map(normalize).as_ref() != Some(&host)).then_some(Change::PutHost(host))
    };
    Step {
        change,
        ..report(service, &addresses, conditions, context)
    }
}

fn release(key: &Key, service: Option<&Service>, context: &Context<'_>) -> Step {
    let name = key.host_name();
    let held = context.part.addresses(&name);
    // Keep the virtual host if the Service's status still shows its address. Changing a Service's
    // class clears its status, so the controller's class must have changed instead, possibly by
    // mistake.
    if let Some(service) = service.filter(|it| live_load_balancer(it).is_some())
        && shown_addresses(service).iter().any(|it| held.contains(it))
    {
        return Step::default();
    }
    let finalizer = finalizer(context.part);
    let marked = service.filter(|it| it.finalizers().contains(&finalizer));
    let host = context.part.hosts.get(&name);
    let host = host.filter(|host| split_owner(host).0 == context.owner || marked.is_some());
    let mut step = Step {
        change: host.map(|_| Change::DeleteHost(name)),
        ..Step::default()
    };
    let Some(service) = service else {
        return step;
    };
    // If the Service has another class, its conditions belong to that class's controller.
    let is_foreign = live_load_balancer(service).is_some();
    let is_deleted = service.metadata.deletion_timestamp.is_some();
    let mut kept = conditions(service).to_vec();
    kept.retain(|it| is_foreign || is_deleted || ![ACCEPTED, READY].contains(&&*it.type_));
    if marked.is_none() && kept == conditions(service) {
        return step;
    }
    let finalizers = service.finalizers().iter().filter(|it| **it != finalizer);
    let mut patch = json!({
        "metadata": {
            "resourceVersion": service.resource_version(),
            "finalizers": finalizers.collect::<Vec<_>>(),
        },
        "status": {"conditions": kept},
    });
    if !is_foreign {
        // Clear the address, because another finalizer may delay the Service's deletion for a long
        // time.
        patch["status"]["loadBalancer"] = json!({"ingress": null});
    }
    step.patch = Some(patch);
    if !held.is_empty() {
        let message = format!("released {}", join(&held));
        step.notes.push(Note::normal("Released", message));
    }
    step
}

/// Plans the status of a Service that has these addresses and conditions.
fn report(
    service: &Service,
    addresses: &[IpAddr],
    next: Conditions,
    context: &Context<'_>,
) -> Step {
    let (finalizer, mut finalizers) = (finalizer(context.part), service.finalizers().to_vec());
    if !addresses.is_empty() && !finalizers.contains(&finalizer) {
        finalizers.push(finalizer);
    }
    // Compare only the addresses, so that another writer of ingress fields cannot cause an endless
    // update loop.
    let is_moved = shown_addresses(service) != addresses;
    if !is_moved && next.all == conditions(service) && finalizers == service.finalizers() {
        return Step::default();
    }
    let mut notes = next.notes;
    if is_moved && !addresses.is_empty() {
        let message = format!("assigned {}", join(addresses));
        notes.push(Note::normal("Assigned", message));
    }
    // `ipMode: VIP` makes kube-proxy accept decapsulated packets for the address.
    let ingress = addresses
        .iter()
        .map(|it| json!({"ip": it, "ipMode": "VIP"}));
    let patch = json!({
        "metadata": {"resourceVersion": service.resource_version(), "finalizers": finalizers},
        "status": {
            "conditions": next.all,
            "loadBalancer": {"ingress": ingress.collect::<Vec<_>>()},
        },
    });
    Step {
        change: None,
        patch: Some(patch),
        notes,
    }
}

/// Returns the finalizer's name. It includes the part's name, so that controllers of several parts
/// can share a cluster.
fn finalizer(part: &Part) -> String {
    format!("{PREFIX}{}", part.name)
}

fn normalize(mut host: PartVirtualHost) -> PartVirtualHost {
    host.addresses.sort_unstable();
    for service in &mut host.services {
        service.allow = ports::normalize(service.allow.iter().map(String::as_str));
    }
    host
}

fn join(addresses: &[IpAddr]) -> String {
    let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    texts.join(" and ")
}
