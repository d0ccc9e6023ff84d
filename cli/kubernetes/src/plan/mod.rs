//! Decides what to write to the ATMs and to Kubernetes. It does no IO, and reads no clock.

mod addresses;
pub(crate) mod nodes;
mod part;
mod ports;
pub(crate) mod services;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

pub(crate) use addresses::Claims;
pub(crate) use part::{Change, Part};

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
    pub(crate) node_check_port: u16,
}

impl Settings {
    /// Returns the spec of a Service that should have a virtual host.
    fn select<'a>(&self, service: &'a Service) -> Option<&'a ServiceSpec> {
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

/// The objects of a Kubernetes cluster.
pub(crate) struct Snapshot {
    /// The Services, oldest first. Addresses are allocated in this order.
    services: Vec<Arc<Service>>,
    pub(crate) nodes: Vec<Arc<Node>>,
    slices: Vec<Arc<EndpointSlice>>,
}

impl Snapshot {
    pub(crate) fn new(
        mut services: Vec<Arc<Service>>,
        nodes: Vec<Arc<Node>>,
        slices: Vec<Arc<EndpointSlice>>,
    ) -> Self {
        services.sort_by_cached_key(|it| (it.creation_timestamp(), Key::new(it)));
        Self {
            services,
            nodes,
            slices,
        }
    }

    /// Returns the `owner` of this cluster's virtual hosts. Returns `None` if the identity Service
    /// is missing, which means that the list of Services is incomplete.
    pub(crate) fn owner(&self) -> Option<String> {
        let identity = Key::identity();
        let service = self.services.iter().find(|it| Key::new(it) == identity)?;
        services::owner(service)
    }
}

/// The inputs to a Service's plan, other than the Service itself.
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) part: &'a Part,
    pub(crate) claims: &'a Claims,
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

    fn from_host_name(host: &str) -> Option<Self> {
        let (name, namespace) = host.split_once('.')?;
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
