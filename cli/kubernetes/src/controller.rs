//! Executes the plans.
//!
//! Invariant: the cache only selects which objects to examine. Before a write, the controller notes
//! the part's version, and then rereads the objects from the API server. The write is conditional
//! on that version, so a lagging controller cannot undo another controller's work (ADR-0043).

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::{Resource, ResourceExt};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use crate::atm::Atm;
use crate::kubernetes::{Cache, Kubernetes, now};
use crate::plan::{Change, Claims, Context, Key, Note, Part, Settings, Snapshot, nodes, services};

/// The interval for rereading the part to detect new ranges, and for retrying refused writes.
const RESYNC: Duration = Duration::from_secs(5);
/// The pause between reconciliations. It limits the load when objects change continuously.
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) enum Failure {
    /// The write conflicted with another writer's change.
    Conflict,
    /// This one request was refused. Others may succeed.
    Refused(String),
    Unavailable(String),
}

pub(crate) struct Controller {
    atm: Atm,
    kubernetes: Kubernetes,
    settings: Settings,
    /// The Services whose writes were refused since the last resync, with their resource versions.
    refused_services: BTreeMap<Key, Option<String>>,
    /// The refused server changes, with the reasons.
    refused_servers: Vec<(Change, String)>,
    /// The warnings about nodes that have been published, and still apply.
    node_warnings: BTreeSet<(String, Note)>,
}

impl Controller {
    pub(crate) fn new(atm: Atm, kubernetes: Kubernetes, settings: Settings) -> Self {
        Self {
            atm,
            kubernetes,
            settings,
            refused_services: BTreeMap::new(),
            refused_servers: Vec::new(),
            node_warnings: BTreeSet::new(),
        }
    }

    /// Runs the reconciliation loop forever.
    pub(crate) async fn run(mut self, cache: Cache) {
        cache.wait_until_filled().await;
        info!("watching Services, Nodes and EndpointSlices");
        let mut delay = PAUSE;
        loop {
            match self.follow_until_resync(&cache).await {
                Ok(()) | Err(Failure::Conflict) => delay = PAUSE,
                Err(error) => {
                    warn!(%error, "cannot reconcile; trying again");
                    delay = RESYNC.min(delay * 2);
                }
            }
            sleep(delay).await;
        }
    }

    async fn follow_until_resync(&mut self, cache: &Cache) -> Result<(), Failure> {
        let mut part = Part::new(self.atm.read().await?);
        self.refused_services.clear();
        self.retry_refused_servers(&part).await?;
        let resync = Instant::now() + RESYNC;
        loop {
            let snapshot = cache.snapshot();
            self.reconcile_nodes(&snapshot, &mut part).await?;
            self.reconcile_services(&snapshot, &mut part).await?;
            sleep(PAUSE).await;
            if Instant::now() >= resync {
                return Ok(());
            }
            if timeout_at(resync, cache.changed.notified()).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Retries each refused server change as a dry run, and clears the refusal if it succeeds. A
    /// dry run is much cheaper than listing the nodes.
    async fn retry_refused_servers(&mut self, part: &Part) -> Result<(), Failure> {
        for (change, _) in std::mem::take(&mut self.refused_servers) {
            let mut request = part.request(Some(&change));
            request.dry_run = true;
            match self.atm.change(request).await {
                Ok(_) => {}
                Err(Failure::Refused(why)) => self.refused_servers.push((change, why)),
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }

    /// Changes each server in its own transaction, so that a bad node does not block the others.
    async fn reconcile_nodes(&mut self, cached: &Snapshot, part: &mut Part) -> Result<(), Failure> {
        let mut plan = nodes::plan(cached, part, &self.settings);
        self.refused_servers
            .retain(|(change, _)| plan.changes.contains(change));
        if plan.changes.len() > self.refused_servers.len() {
            plan = nodes::plan(&self.kubernetes.list().await?, part, &self.settings);
            self.refused_servers.clear();
            for change in plan.changes {
                match self.commit(Some(&change), part).await {
                    Ok(()) => {}
                    Err(Failure::Refused(why)) => self.refused_servers.push((change, why)),
                    Err(other) => return Err(other),
                }
            }
        }
        for (change, why) in &self.refused_servers {
            let warning = (change.name().to_owned(), Note::refused(why));
            plan.warnings.insert(warning);
        }
        for (name, note) in plan.warnings.difference(&self.node_warnings) {
            if let Some(node) = cached.nodes.iter().find(|node| node.name_any() == *name) {
                self.kubernetes.publish(node.object_ref(&()), note).await;
            }
        }
        self.node_warnings = plan.warnings;
        Ok(())
    }

    async fn reconcile_services(
        &mut self,
        cached: &Snapshot,
        part: &mut Part,
    ) -> Result<(), Failure> {
        let Some(owner) = cached.owner() else {
            return Ok(());
        };
        let claims = Claims::new(cached, &self.settings);
        for (key, service) in services::candidates(cached, part, &self.settings) {
            let version = service.and_then(ResourceExt::resource_version);
            let context = self.context(part, &claims, &owner);
            if services::plan(&key, service, &context).is_empty()
                || self.refused_services.get(&key) == Some(&version)
            {
                continue;
            }
            match self.reconcile_service(&key, part, &claims, &owner).await {
                Ok(()) => {}
                Err(Failure::Refused(_)) => drop(self.refused_services.insert(key, version)),
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }

    async fn reconcile_service(
        &mut self,
        key: &Key,
        part: &mut Part,
        claims: &Claims,
        owner: &str,
    ) -> Result<(), Failure> {
        let log = |error: &Failure| warn!(%key, %error, "cannot read or write a Service");
        let service = self.kubernetes.get(key).await.inspect_err(log)?;
        if service.is_none() {
            // Verify the cluster's identity before treating the Service as deleted. The Service
            // would also be missing if the API server had lost its data.
            let identity = self
                .kubernetes
                .get(&Key::identity())
                .await
                .inspect_err(log)?;
            if identity.and_then(|it| services::owner(&it)).as_deref() != Some(owner) {
                return Ok(());
            }
        }
        let mut step = services::plan(key, service.as_ref(), &self.context(part, claims, owner));
        if step.is_empty() {
            return Ok(());
        }
        // Commit even if there is no change, to confirm the part version that the status is based
        // on.
        let outcome = self.commit(step.change.as_ref(), part).await;
        match (&outcome, &service) {
            (Ok(()), _) => {}
            (Err(Failure::Refused(why)), Some(service)) => {
                step = services::refused(service, why, &self.context(part, claims, owner));
            }
            (Err(_), _) => return outcome,
        }
        if let Some(service) = &service {
            self.report(service, &step).await?;
        }
        outcome
    }

    /// Only the controller that writes the status publishes the events, so none appears twice.
    async fn report(&self, service: &Service, step: &services::Step) -> Result<(), Failure> {
        let Some(patch) = &step.patch else {
            return Ok(());
        };
        let key = Key::new(service);
        let written = self.kubernetes.patch_status(&key, patch).await;
        if let Err(Failure::Refused(error)) = &written {
            warn!(%key, error, "cannot read or write a Service");
        }
        written?;
        for note in &step.notes {
            self.kubernetes.publish(service.object_ref(&()), note).await;
        }
        Ok(())
    }

    async fn commit(&mut self, change: Option<&Change>, part: &mut Part) -> Result<(), Failure> {
        let version = self.atm.change(part.request(change)).await?;
        if let Some(change) = change {
            info!(version, %change, "changed the part");
            part.apply(change.clone(), version);
        }
        Ok(())
    }

    fn context<'a>(&'a self, part: &'a Part, claims: &'a Claims, owner: &'a str) -> Context<'a> {
        Context {
            settings: &self.settings,
            part,
            claims,
            owner,
            now: now(),
        }
    }
}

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
