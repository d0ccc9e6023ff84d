//! Plans the virtual host, the status, the finalizer and the events of one Service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use proto::admin::v1::PartVirtualHost;
use serde_json::{Value, json};

use super::addresses::{self, shown_addresses};
use super::{Change, Context, Key, Note, PREFIX, Part, Settings, Snapshot};
use super::{live_load_balancer, ports};

/// The condition that lists the current problems. Each new problem triggers an event.
const CONDITION: &str = "atm.internal/Ready";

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

/// Returns the Services that may need updating. Services that release an address come first.
pub(crate) fn candidates<'a>(
    snapshot: &'a Snapshot,
    part: &Part,
    settings: &Settings,
) -> Vec<(Key, Option<&'a Service>)> {
    let listed = snapshot.services.iter();
    let mut all: Vec<_> = listed.map(|it| (Key::new(it), Some(&**it))).collect();
    let known: BTreeSet<String> = all.iter().map(|(key, _)| key.host_name()).collect();
    let unlisted = part.hosts.keys().filter(|name| !known.contains(*name));
    all.extend(unlisted.filter_map(|name| Some((Key::from_host_name(name)?, None))));
    all.sort_by_key(|(_, service)| service.and_then(|it| settings.select(it)).is_some());
    all
}

/// Plans the writes for a Service. `service` is `None` if the Service does not exist.
pub(crate) fn plan(key: &Key, service: Option<&Service>, context: &Context<'_>) -> Step {
    let Some((service, spec)) = service.and_then(|it| Some((it, context.settings.select(it)?)))
    else {
        return release(key, service, context);
    };
    let mut problems = Vec::new();
    let services = ports::translate(service, spec, context, &mut problems);
    let mut addresses = Vec::new();
    if !services.is_empty() {
        addresses = addresses::choose(service, spec, context, &mut problems);
    }
    let name = key.host_name();
    let current = context.part.hosts.get(&name);
    let change = if addresses.is_empty() {
        current.map(|_| Change::DeleteHost(name))
    } else {
        let host = normalize(PartVirtualHost {
            name,
            addresses: addresses.iter().map(IpAddr::to_string).collect(),
            owner: context.owner.to_owned(),
            services,
        });
        (current.cloned().map(normalize).as_ref() != Some(&host)).then_some(Change::PutHost(host))
    };
    Step {
        change,
        ..report(service, &addresses, problems, context)
    }
}

/// Returns the step to take after the ATMs have refused a Service's change.
pub(crate) fn refused(service: &Service, why: &str, context: &Context<'_>) -> Step {
    if context.settings.select(service).is_none() {
        return Step::default();
    }
    let mut held = context.part.addresses(&Key::new(service).host_name());
    let shown = shown_addresses(service);
    // The status may be the only record of the address, if the part has been lost.
    if held.is_empty() || held.iter().all(|it| shown.contains(it)) {
        held = shown;
    }
    report(service, &held, vec![Note::refused(why)], context)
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
    let host = host.filter(|host| host.owner == context.owner || marked.is_some());
    let mut step = Step {
        change: host.map(|_| Change::DeleteHost(name)),
        ..Step::default()
    };
    let Some(service) = service else {
        return step;
    };
    // If the Service has another class, its condition belongs to that class's controller.
    let is_foreign = live_load_balancer(service).is_some();
    let mut conditions = conditions(service).to_vec();
    let is_deleted = service.metadata.deletion_timestamp.is_some();
    let stale = conditions.iter().position(|it| it.type_ == CONDITION);
    let stale = stale.filter(|_| !is_foreign && !is_deleted);
    if marked.is_none() && stale.is_none() {
        return step;
    }
    stale.map(|at| conditions.remove(at));
    let finalizers = service.finalizers().iter().filter(|it| **it != finalizer);
    let mut patch = json!({
        "metadata": {
            "resourceVersion": service.resource_version(),
            "finalizers": finalizers.collect::<Vec<_>>(),
        },
        "status": {"conditions": conditions},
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

/// Plans the status of a Service that has these addresses and problems.
fn report(
    service: &Service,
    addresses: &[IpAddr],
    problems: Vec<Note>,
    context: &Context<'_>,
) -> Step {
    let mut conditions = conditions(service).to_vec();
    let at = conditions.iter().position(|it| it.type_ == CONDITION);
    let previous = at.map(|at| conditions.remove(at));
    let is_blocked = problems
        .iter()
        .any(|it| ["Refused", "NoNodes"].contains(&it.reason));
    let is_ready = !addresses.is_empty() && !is_blocked;
    let status = if is_ready { "True" } else { "False" };
    let messages: Vec<&str> = problems.iter().map(|it| &*it.message).collect();
    let condition = Condition {
        type_: CONDITION.to_owned(),
        status: status.to_owned(),
        reason: problems.last().map_or("Serving", |it| it.reason).to_owned(),
        message: messages.join("; "),
        last_transition_time: match &previous {
            Some(previous) if previous.status == status => previous.last_transition_time.clone(),
            Some(_) | None => context.now.clone(),
        },
        observed_generation: None,
    };
    let (finalizer, mut finalizers) = (finalizer(context.part), service.finalizers().to_vec());
    if !addresses.is_empty() && !finalizers.contains(&finalizer) {
        finalizers.push(finalizer);
    }
    // Compare only the addresses, so that another writer of ingress fields cannot cause an endless
    // update loop.
    let is_moved = shown_addresses(service) != addresses;
    if !is_moved && previous.as_ref() == Some(&condition) && finalizers == service.finalizers() {
        return Step::default();
    }
    let known = previous.map(|it| it.message).unwrap_or_default();
    let mut notes = problems;
    notes.retain(|note| !known.contains(&note.message));
    if is_moved && !addresses.is_empty() {
        let message = format!("assigned {}", join(addresses));
        notes.push(Note::normal("Assigned", message));
    }
    conditions.push(condition);
    // `ipMode: VIP` makes kube-proxy accept decapsulated packets for the address.
    let ingress = addresses
        .iter()
        .map(|it| json!({"ip": it, "ipMode": "VIP"}));
    let patch = json!({
        "metadata": {"resourceVersion": service.resource_version(), "finalizers": finalizers},
        "status": {
            "conditions": conditions,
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

fn conditions(service: &Service) -> &[Condition] {
    let status = service.status.as_ref();
    status
        .and_then(|it| it.conditions.as_deref())
        .unwrap_or_default()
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
