//! Calls the Kubernetes API. `packaging/kubernetes/rbac.yaml` allows exactly these calls.

use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::controller::{Failure, root_cause};
use crate::plan::{Key, Note, Snapshot};

const NAME: &str = "atm-kubernetes";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A watch is renewed this often, which bounds how long a dead connection goes unnoticed.
const WATCH_SECONDS: u32 = 30;
const WATCH_RETRY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Kubernetes {
    client: Client,
}

/// The objects as last seen by the watches. A relist replaces them only once it is complete.
pub(crate) struct Cache {
    services: Store<Service>,
    nodes: Store<Node>,
    slices: Store<EndpointSlice>,
    pub(crate) changed: Arc<Notify>,
}

impl Cache {
    pub(crate) async fn wait_until_filled(&self) {
        // These calls fail only if a watch has ended, in which case the process exits.
        let _ = self.services.wait_until_ready().await;
        let _ = self.nodes.wait_until_ready().await;
        let _ = self.slices.wait_until_ready().await;
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot::new(
            self.services.state(),
            self.nodes.state(),
            self.slices.state(),
        )
    }
}

impl Kubernetes {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Returns a cache, and the future that keeps it current.
    pub(crate) fn watch(&self) -> (Cache, impl Future<Output = ()> + use<>) {
        let changed = Arc::new(Notify::new());
        let (services, service_watch) = watch(self.client.clone(), Arc::clone(&changed));
        let (nodes, node_watch) = watch(self.client.clone(), Arc::clone(&changed));
        let (slices, slice_watch) = watch(self.client.clone(), Arc::clone(&changed));
        let cache = Cache {
            services,
            nodes,
            slices,
            changed,
        };
        let watches = async {
            tokio::select! {
                () = service_watch => {}
                () = node_watch => {}
                () = slice_watch => {}
            }
        };
        (cache, watches)
    }

    /// Reads the current state of all objects, bypassing the cache.
    pub(crate) async fn list(&self) -> Result<Snapshot, Failure> {
        let (services, nodes, slices) =
            tokio::try_join!(self.list_all(), self.list_all(), self.list_all())?;
        Ok(Snapshot::new(services, nodes, slices))
    }

    async fn list_all<K: Watched>(&self) -> Result<Vec<Arc<K>>, Failure> {
        let api = Api::<K>::all(self.client.clone());
        let list = call(api.list(&ListParams::default())).await?;
        Ok(list.items.into_iter().map(Arc::new).collect())
    }

    /// Reads the current state of a Service, bypassing the cache.
    pub(crate) async fn get(&self, key: &Key) -> Result<Option<Service>, Failure> {
        call(self.services(key).get_opt(&key.name)).await
    }

    /// The status subresource also accepts finalizers, so the controller does not need permission
    /// to change a Service's spec.
    pub(crate) async fn patch_status(&self, key: &Key, patch: &Value) -> Result<(), Failure> {
        let params = PatchParams {
            field_manager: Some(NAME.to_owned()),
            ..PatchParams::default()
        };
        let (api, patch) = (self.services(key), Patch::Merge(patch));
        call(api.patch_status(&key.name, &params, &patch)).await?;
        Ok(())
    }

    /// Logs the note, and creates an event. A lost event is not worth a retry.
    pub(crate) async fn publish(&self, about: ObjectReference, note: &Note) {
        let name = about.name.clone().unwrap_or_default();
        let (kind, namespace) = (about.kind.as_deref(), about.namespace.as_deref());
        if note.is_warning {
            warn!(kind, namespace, name, "{}", note.message);
        } else {
            info!(kind, namespace, name, "{}", note.message);
        }
        // Events of nodes are in the namespace `default`.
        let api = Api::namespaced(self.client.clone(), namespace.unwrap_or("default"));
        let event = Event {
            metadata: ObjectMeta {
                generate_name: Some(format!("{name}-")),
                ..ObjectMeta::default()
            },
            involved_object: about,
            type_: Some(if note.is_warning { "Warning" } else { "Normal" }.to_owned()),
            reason: Some(note.reason.to_owned()),
            message: Some(note.message.clone()),
            source: Some(EventSource {
                component: Some(NAME.to_owned()),
                host: None,
            }),
            count: Some(1),
            first_timestamp: Some(now()),
            last_timestamp: Some(now()),
            ..Event::default()
        };
        if let Err(error) = call(api.create(&PostParams::default(), &event)).await {
            warn!(name, %error, "cannot create an event");
        }
    }

    fn services(&self, key: &Key) -> Api<Service> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }
}

pub(crate) fn now() -> Time {
    Time(Timestamp::try_from(SystemTime::now()).unwrap_or_default())
}

trait Watched: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static {}

impl Watched for Service {}
impl Watched for Node {}
impl Watched for EndpointSlice {}

fn watch<K: Watched>(client: Client, changed: Arc<Notify>) -> (Store<K>, impl Future<Output = ()>) {
    let (store, writer) = reflector::store();
    let config = watcher::Config::default().timeout(WATCH_SECONDS);
    let events = watcher(Api::<K>::all(client), config)
        .modify(|object| object.managed_fields_mut().clear())
        .reflect(writer);
    let follow = async move {
        let mut events = pin!(events);
        while let Some(event) = events.next().await {
            match event {
                Ok(_) => changed.notify_one(),
                Err(error) => {
                    warn!(kind = %K::kind(&()), error = root_cause(&error), "cannot watch");
                    sleep(WATCH_RETRY).await;
                }
            }
        }
    };
    (store, follow)
}

async fn call<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, Failure> {
    let unavailable = |why| Failure::Unavailable(format!("the API server: {why}"));
    match timeout(CALL_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(response),
        // Another writer has changed or deleted the object.
        Ok(Err(kube::Error::Api(status))) if status.is_conflict() || status.is_not_found() => {
            Err(Failure::Conflict)
        }
        Ok(Err(kube::Error::Api(status))) => Err(Failure::Refused(status.message)),
        Ok(Err(error)) => Err(unavailable(root_cause(&error))),
        Err(_) => Err(unavailable(format!("no response within {CALL_TIMEOUT:?}"))),
    }
}
