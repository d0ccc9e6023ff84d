//! Decides what to write to the ATMs and to Kubernetes. It does no IO, and reads no clock.

mod addresses;
mod conditions;
mod endpoints;
pub(crate) mod nodes;
mod part;
mod ports;
mod services;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

pub(crate) use addresses::{Claims, Reservation};
pub(crate) use conditions::{Statuses, unreachable};
pub(crate) use nodes::Nodes;
pub(crate) use part::{Change, Part};
pub(crate) use services::{Step, candidates, owner, plan, refused};

/// The label by which an EndpointSlice names its Service.
pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// The prefix of our labels, annotations, finalizers and conditions.
const PREFIX: &str = "atm.internal/";
pub(crate) const CLASS: &str = "atm.internal/load-balancer";

/// The pool of all nodes.
const NODES: &str = "nodes";
/// The pool for ports without a NodePort. It contains only tunnel nodes, because NAT would send the
/// traffic to that port of the node itself.
const TUNNEL_NODES: &str = "tunnel-nodes";

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) class: String,
    /// Whether to also serve Services without a class.
    pub(crate) default_class: bool,
    /// Whether to take over a part that serves another cluster.
    pub(crate) adopts: bool,
    pub(crate) node_check_port: u16,
    pub(crate) reservations: Vec<Reservation>,
    /// The most ports that the Services of one namespace may have.
    pub(crate) ports_per_namespace: Option<usize>,
}

impl Settings {
    /// Returns the spec of a Service that should have a virtual host.
    pub(crate) fn select<'a>(&self, service: &'a Service) -> Option<&'a ServiceSpec> {
        let spec = live_load_balancer(service)?;
        let class = spec.load_balancer_class.as_ref();
        class
            .map_or(self.default_class, |class| *class == self.class)
            .then_some(spec)
    }
}

/// Returns the spec of a Service of type LoadBalancer that is not being deleted.
fn live_load_balancer(service: &Service) -> Option<&ServiceSpec> {
    let spec = service.spec.as_ref()?;
    let is_live = service.metadata.deletion_timestamp.is_none();
    (is_live && spec.type_.as_deref() == Some("LoadBalancer")).then_some(spec)
}

fn is_local(spec: &ServiceSpec) -> bool {
    spec.external_traffic_policy.as_deref() == Some("Local")
}

fn sort_oldest_first(services: &mut [Arc<Service>]) {
    services.sort_by_cached_key(|it| (it.creation_timestamp(), Key::new(it)));
}

/// The inputs to a Service's plan, other than the Service itself.
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) part: &'a Part,
    pub(crate) claims: &'a dyn Deref<Target = Claims>,
    pub(crate) nodes: &'a Nodes,
    /// The EndpointSlices of the Service.
    pub(crate) slices: &'a [Arc<EndpointSlice>],
    /// The ATMs' evidence, if it is newer than the Service.
    pub(crate) statuses: Option<&'a Statuses>,
    /// Whether to renew the message of a lasting failure.
    pub(crate) may_reword: bool,
    pub(crate) owner: &'a str,
    pub(crate) now: Time,
}

/// Names a Service. Neither field contains a dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Key {
    pub(crate) fn new(service: &Service) -> Self {
        Self {
            namespace: service.namespace().unwrap_or_default(),
            name: service.name_any(),
        }
    }

    /// Returns the key of the API server's own Service, whose UID identifies the cluster.
    pub(crate) fn identity() -> Self {
        Self {
            namespace: "default".to_owned(),
            name: "kubernetes".to_owned(),
        }
    }

    /// Returns the key of the Service that an EndpointSlice belongs to.
    pub(crate) fn from_slice(slice: &EndpointSlice) -> Option<Self> {
        Some(Self {
            namespace: slice.namespace()?,
            name: slice.labels().get(SERVICE_LABEL)?.clone(),
        })
    }

    pub(crate) fn has_slice(&self, slice: &EndpointSlice) -> bool {
        slice.labels().get(SERVICE_LABEL) == Some(&self.name)
            && slice.metadata.namespace.as_ref() == Some(&self.namespace)
    }

    fn from_host_name(host: &str) -> Option<Self> {
        let (name, namespace) = host.split_once('.')?;
        // An operator may have added other names. The API server would refuse a request with one.
        let is_label = |text: &str| {
            let is_fit =
                |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=63).contains(&text.len())
                && text.bytes().all(is_fit)
                && text.trim_matches('-') == text
        };
        if !is_label(name) || !is_label(namespace) {
            return None;
        }
        Some(Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns the name of the virtual host, which is the Service's name in the cluster's DNS.
    fn host_name(&self) -> String {
        format!("{}.{}", self.name, self.namespace)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The content of an event. docs/how-to/kubernetes-services.md lists the reasons.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Note {
    pub(crate) is_warning: bool,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Note {
    fn normal(reason: &'static str, message: String) -> Self {
        Self {
            is_warning: false,
            reason,
            message,
        }
    }

    fn warning(reason: &'static str, message: String) -> Self {
        Self {
            is_warning: true,
            reason,
            message,
        }
    }

    fn unsupported(message: String) -> Self {
        Self::warning("Unsupported", message)
    }

    pub(crate) fn refused(why: &str) -> Self {
        Self::warning("Refused", format!("the ATMs refused the change: {why}"))
    }
}
