//! Executes the plans. kube's runtime reconciles and retries each Service by itself. A periodic
//! sweep updates the nodes, and finds the Services that a change outside them has affected.
//!
//! Invariant: the cache only selects which objects to examine. Before a write, the controller notes
//! the part's version, and then rereads the objects from the API server. The write is conditional
//! on that version, so a lagging controller cannot undo another controller's work (ADR-0043).

mod queue;
mod services;
mod sweep;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, future, stream};
use k8s_openapi::api::core::v1::Service;
use kube::runtime::controller::{Action, Config};
use kube::runtime::reflector::ObjectRef;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::queue::Queue;
use crate::atm::Atm;
use crate::kubernetes::{Cache, Kubernetes, Update};
use crate::plan::{self, Change, Key, Part, Settings, Statuses};

/// The interval for reading the part and the statuses of its services.
const POLL: Duration = Duration::from_secs(2);
/// The pause between two polls is also at least this multiple of the time that one takes.
const POLL_REST: u32 = 10;
/// The Services report that the ATMs cannot be reached once that has lasted this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(30);
/// The delay before a failed reconciliation is repeated.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The write conflicted with another writer's change.
    Conflict,
    /// This one request was refused. Others may succeed.
    Refused(String),
    Unavailable(String),
}

struct Controller {
    kubernetes: Kubernetes,
    cache: Cache,
    settings: Settings,
    /// The copy of the part. It changes only while `writer` is locked.
    part: RefCell<Part>,
    /// Locked from the reads that a change rests on until its commit.
    writer: Mutex<Atm>,
    /// The Services that wait for a write.
    queue: RefCell<Queue<services::Waiter>>,
    wants_write: Notify,
    /// The latest statuses, and the time at which they were requested.
    statuses: RefCell<Option<(Instant, Statuses)>>,
    /// The resource version of each Service, and the time at which it was first seen.
    seen: RefCell<BTreeMap<Key, (Option<String>, Instant)>>,
    /// The Services whose changes the ATMs have recently refused, with the time of that.
    refused: RefCell<BTreeMap<Key, Instant>>,
    wants_sweep: Notify,
}

/// Runs the controller. Returns only if the watches end.
pub(crate) async fn run(atm: Atm, kubernetes: Kubernetes, settings: Settings) {
    let (cache, updates) = kubernetes.watch();
    let controller = &Controller {
        kubernetes,
        cache,
        settings,
        part: RefCell::default(),
        writer: Mutex::new(atm.clone()),
        queue: RefCell::default(),
        wants_write: Notify::new(),
        statuses: RefCell::default(),
        seen: RefCell::default(),
        refused: RefCell::default(),
        wants_sweep: Notify::new(),
    };
    let changed = updates.filter_map(|update| {
        future::ready(match update {
            Update::Service(key) => Some(key),
            Update::Other => {
                controller.wants_sweep.notify_one();
                None
            }
        })
    });
    let (outdated, mut swept) = mpsc::channel(1);
    let swept = stream::poll_fn(|context| swept.poll_recv(context)).flat_map(stream::iter);
    let queue = stream::select(changed, swept).map(|key| Ok::<_, Infallible>(object_ref(&key)));
    let results = kube::runtime::applier(
        |service, _| Box::pin(controller.reconcile(service)),
        |service, error, _| {
            if !matches!(error, Failure::Conflict) {
                warn!(key = %Key::new(&service), %error, "cannot reconcile; trying again");
            }
            Action::requeue(RETRY)
        },
        Arc::new(()),
        controller.cache.services.clone(),
        queue,
        Config::default(),
    );
    tokio::select! {
        () = results.for_each(|_| future::ready(())) => {}
        () = controller.poll(atm) => {}
        () = controller.write_batches() => {}
        () = controller.sweep(outdated) => {}
    }
}

fn object_ref(key: &Key) -> ObjectRef<Service> {
    ObjectRef::new(&key.name).within(&key.namespace)
}

impl Controller {
    /// Keeps the copy of the part and the statuses current.
    async fn poll(&self, mut atm: Atm) {
        self.cache.wait_until_filled().await;
        info!("watching Services, Nodes and EndpointSlices");
        let (mut reached_at, mut told) = (Instant::now(), BTreeSet::new());
        loop {
            let (asked_at, known) = (Instant::now(), self.part.borrow().version);
            let mut response = match atm.read(true).await {
                Ok(response) => response,
                Err(error) => {
                    warn!(%error, "cannot reconcile; trying again");
                    self.statuses.take();
                    if reached_at.elapsed() > UNREACHABLE_AFTER {
                        self.report_unreachable(&error, &mut told).await;
                    }
                    sleep(RETRY).await;
                    continue;
                }
            };
            (reached_at, told) = (Instant::now(), BTreeSet::new());
            let statuses = Statuses::new(std::mem::take(&mut response.statuses));
            let (part, pause) = (Part::new(response), asked_at.elapsed() * POLL_REST);
            {
                let _writer = self.writer.lock().await;
                let present = self.part.borrow().version;
                // A lower version is a lost part, unless we have written since the request.
                if present == known || part.version >= present {
                    self.part.replace(part);
                }
            }
            self.statuses.replace(Some((asked_at, statuses)));
            self.wants_sweep.notify_one();
            sleep(pause.max(POLL)).await;
        }
    }

    /// Tells each Service once for each outage, so that a controller that is cut off does not fight
    /// over the conditions with one that is not. `told` has their UIDs.
    async fn report_unreachable(&self, error: &Failure, told: &mut BTreeSet<Option<String>>) {
        for service in self.cache.services.state() {
            if self.settings.select(&service).is_none() || told.contains(&service.metadata.uid) {
                continue;
            }
            let step = plan::unreachable(&service, &error.to_string(), crate::kubernetes::now());
            match self.report(&service, &step).await {
                Ok(()) => drop(told.insert(service.metadata.uid.clone())),
                Err(Failure::Conflict | Failure::Refused(_)) => {}
                Err(Failure::Unavailable(_)) => return,
            }
        }
    }

    /// Returns the `owner` of this cluster's virtual hosts. Returns `None` until the cache is
    /// filled and the part has been read.
    fn owner(&self) -> Option<String> {
        let identity = self.cache.services.get(&object_ref(&Key::identity()))?;
        plan::owner(&identity).filter(|_| !self.part.borrow().name.is_empty())
    }

    /// Returns true if the API server still has the cluster of the cache. An object would also be
    /// missing if the API server had lost its data.
    async fn confirm_owner(&self, owner: &str) -> Result<bool, Failure> {
        let identity = self.kubernetes.get(&Key::identity()).await?;
        Ok(identity.and_then(|it| plan::owner(&it)).as_deref() == Some(owner))
    }

    /// Changes the part or, without changes, confirms its version. After a conflict, the copy of
    /// the part is current again.
    async fn commit(&self, atm: &mut Atm, changes: &[Change]) -> Result<(), Failure> {
        let request = self.part.borrow().request(changes);
        match atm.change(request).await {
            Ok(version) => {
                for change in changes {
                    info!(version, %change, "changed the part");
                }
                self.part.borrow_mut().apply(changes, version);
                Ok(())
            }
            Err(Failure::Conflict) => {
                self.part.replace(Part::new(atm.read(false).await?));
                Err(Failure::Conflict)
            }
            Err(other) => Err(other),
        }
    }
}

impl Error for Failure {}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Conflict => f.write_str("another writer came first"),
            Self::Refused(why) | Self::Unavailable(why) => f.write_str(why),
        }
    }
}

/// Returns the message of the innermost error. The outer ones only name a layer.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}
