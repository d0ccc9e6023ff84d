//! Calls the Kubernetes API. The chart's `rbac.yaml` allows exactly these calls.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use futures_util::{Stream, StreamExt, stream};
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
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::controller::{Failure, root_cause};
use crate::plan::{Key, Note, SERVICE_LABEL};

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
    pub(crate) services: Store<Service>,
    pub(crate) nodes: Store<Node>,
    pub(crate) slices: Store<EndpointSlice>,
}

/// A change in the cache.
pub(crate) enum Update {
    /// This Service or one of its EndpointSlices has changed.
    Service(Key),
    /// A node has changed, or a relist has ended.
    Other,
}

impl Cache {
    pub(crate) async fn wait_until_filled(&self) {
        // These calls fail only if a watch has ended, in which case the process exits.
        let _ = self.services.wait_until_ready().await;
        let _ = self.nodes.wait_until_ready().await;
        let _ = self.slices.wait_until_ready().await;
    }
}

impl Kubernetes {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Returns a cache, and its updates. The cache stays current while the stream is polled.
    pub(crate) fn watch(&self) -> (Cache, impl Stream<Item = Update> + use<>) {
        let (services, service_updates) = watch(self.client.clone());
        let (nodes, node_updates) = watch(self.client.clone());
        let (slices, slice_updates) = watch(self.client.clone());
        let cache = Cache {
            services,
            nodes,
            slices,
        };
        let updates = stream::select(service_updates, stream::select(node_updates, slice_updates));
        (cache, updates)
    }

    /// Reads the current state of all nodes, bypassing the cache.
    pub(crate) async fn nodes(&self) -> Result<Vec<Arc<Node>>, Failure> {
        let api = Api::<Node>::all(self.client.clone());
        let list = call(api.list(&ListParams::default())).await?;
        Ok(list.items.into_iter().map(Arc::new).collect())
    }

    /// Reads the names of the cordoned nodes, bypassing the cache.
    pub(crate) async fn cordoned(&self) -> Result<BTreeSet<String>, Failure> {
        let api = Api::<Node>::all(self.client.clone());
        let selection = ListParams::default().fields("spec.unschedulable=true");
        let list = call(api.list_metadata(&selection)).await?;
        Ok(list.items.iter().map(ResourceExt::name_any).collect())
    }

    /// Reads the EndpointSlices of each Service, bypassing the cache. A list costs the API server
    /// a pass over its namespace, so there is only one for each.
    pub(crate) async fn slices(
        &self,
        keys: &[&Key],
    ) -> Result<Vec<Vec<Arc<EndpointSlice>>>, Failure> {
        let mut names = BTreeMap::<&str, Vec<&str>>::new();
        for key in keys {
            names.entry(&key.namespace).or_default().push(&key.name);
        }
        let lists = names.into_iter().map(async |(namespace, names)| {
            let api = Api::<EndpointSlice>::namespaced(self.client.clone(), namespace);
            let selector = format!("{SERVICE_LABEL} in ({})", names.join(","));
            call(api.list(&ListParams::default().labels(&selector))).await
        });
        let all = Vec::from_iter(
            try_join_all(lists)
                .await?
                .into_iter()
                .flatten()
                .map(Arc::new),
        );
        let own = |key: &Key| all.iter().filter(|it| key.has_slice(it)).cloned().collect();
        Ok(keys.iter().map(|key| own(key)).collect())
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

trait Watched: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static {
    /// Returns the Service that the object belongs to.
    fn service(&self) -> Option<Key>;

    /// Removes large fields that no plan reads.
    fn trim(&mut self) {}
}

impl Watched for Service {
    fn service(&self) -> Option<Key> {
        Some(Key::new(self))
    }
}

impl Watched for Node {
    fn service(&self) -> Option<Key> {
        None
    }

    fn trim(&mut self) {
        if let Some(status) = &mut self.status {
            status.images = None;
        }
    }
}

impl Watched for EndpointSlice {
    fn service(&self) -> Option<Key> {
        Key::from_slice(self)
    }

    fn trim(&mut self) {
        for endpoint in &mut self.endpoints {
            endpoint.target_ref = None;
        }
    }
}

fn watch<K: Watched>(client: Client) -> (Store<K>, impl Stream<Item = Update>) {
    let (store, writer) = reflector::store();
    let config = watcher::Config::default().timeout(WATCH_SECONDS);
    let events = watcher(Api::<K>::all(client), config)
        .modify(|object| {
            object.meta_mut().managed_fields = None;
            object.trim();
        })
        .reflect(writer);
    let updates = events.filter_map(async |event| match event {
        Ok(watcher::Event::Apply(object) | watcher::Event::Delete(object)) => {
            Some(object.service().map_or(Update::Other, Update::Service))
        }
        Ok(watcher::Event::InitDone) => Some(Update::Other),
        Ok(watcher::Event::Init | watcher::Event::InitApply(_)) => None,
        Err(error) => {
            warn!(kind = %K::kind(&()), error = root_cause(&error), "cannot watch");
            sleep(WATCH_RETRY).await;
            None
        }
    });
    (store, updates)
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
