//! Reconciles Services. Each waits and is retried by itself, but those that wait at the same time
//! share a transaction, because every change of the part is work for every ATM and node.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::controller::Action;
use kube::{Resource, ResourceExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Controller, Failure};
use crate::atm::Atm;
use crate::kubernetes::now;
use crate::plan::{self, Claims, Context, Key, Nodes, Part, Step};

/// The pause after a write for one Service. It limits the load that a busy Service causes.
const PAUSE: Duration = Duration::from_millis(100);
/// The most Services in one transaction.
const BATCH_MAX: usize = 64;
/// The most attempts for one transaction, if another controller keeps changing the part first.
const ATTEMPTS_MAX: usize = 5;
/// The message of a lasting failure is renewed at most this often. It varies with each probe.
const REWORD_AFTER: Duration = Duration::from_secs(60);

/// A Service as it was read, and the step for its status. `None` if there is no status to write.
type Written = Option<(Service, Step)>;

/// Receives the result of a Service's transaction.
pub(super) type Waiter = oneshot::Sender<Result<Written, Failure>>;

/// The objects that a Service's plan depends on, besides the Service.
pub(super) struct Inputs<'a> {
    pub(super) part: &'a Part,
    pub(super) owner: &'a str,
    pub(super) claims: &'a dyn Deref<Target = Claims>,
    pub(super) nodes: &'a Nodes,
    pub(super) slices: &'a [Arc<EndpointSlice>],
}

impl Controller {
    pub(super) async fn reconcile(&self, service: Arc<Service>) -> Result<Action, Failure> {
        self.cache.wait_until_filled().await;
        // The first sweep will find the Service again.
        let Some(owner) = self.owner() else {
            return Ok(Action::await_change());
        };
        if self.is_outdated(&service, &owner) {
            let outcome = self.write(Key::new(&service), Some(&service)).await;
            sleep(PAUSE).await;
            outcome?;
        }
        Ok(Action::await_change())
    }

    /// Returns true if the cached objects suggest that a Service needs a write.
    fn is_outdated(&self, service: &Service, owner: &str) -> bool {
        let (key, part) = (Key::new(service), self.part.borrow());
        let (nodes, slices) = match self.settings.select(service) {
            // The search for an address is left to the write.
            Some(_) if !part.has_host(&key) => return true,
            Some(_) => (
                Nodes::new(&self.cache.nodes.state()),
                self.cache.slices.state_filter(|it| key.has_slice(it)),
            ),
            None => Default::default(),
        };
        let inputs = Inputs {
            part: &part,
            owner,
            claims: &self.claims(),
            nodes: &nodes,
            slices: &slices,
        };
        !self.plan(&key, Some(service), &inputs).is_empty()
    }

    /// Brings the virtual host and the status of a Service up to date. It may no longer exist.
    pub(super) async fn write(&self, key: Key, cached: Option<&Service>) -> Result<(), Failure> {
        let (waiter, written) = oneshot::channel();
        let created = cached.and_then(ResourceExt::creation_timestamp);
        self.queue.borrow_mut().push(key, created, waiter);
        self.wants_write.notify_one();
        match written.await.unwrap_or(Err(Failure::Conflict))? {
            Some((service, step)) => self.report(&service, &step).await,
            None => Ok(()),
        }
    }

    /// Changes the part for the Services in the queue. Never returns.
    pub(super) async fn write_batches(&self) {
        loop {
            let waiting = std::iter::from_fn(|| self.queue.borrow_mut().pop());
            let mut batch = Vec::from_iter(waiting.take(BATCH_MAX));
            // A Service that was deleted and created again may wait twice. One write serves both.
            let mut known = BTreeSet::new();
            batch.retain(|(key, _)| known.insert(key.clone()));
            if batch.is_empty() {
                self.wants_write.notified().await;
                continue;
            }
            let mut atm = self.writer.lock().await;
            let keys = Vec::from_iter(batch.iter().map(|(key, _)| key));
            let outcome = self.change_hosts(&mut atm, &keys).await;
            let mut outcomes = Vec::new();
            match outcome {
                Ok(all) => outcomes.extend(all.into_iter().map(Ok)),
                // Find the one that the ATMs refuse.
                Err(Failure::Refused(_)) if keys.len() > 1 => {
                    for key in keys {
                        let own = self.change_hosts(&mut atm, &[key]).await;
                        outcomes.push(own.map(|mut it| it.pop().flatten()));
                    }
                }
                Err(other) => outcomes.resize_with(keys.len(), || Err(other.clone())),
            }
            for ((_, waiter), outcome) in batch.into_iter().zip(outcomes) {
                // A waiter is dropped only when the controller ends.
                let _ = waiter.send(outcome);
            }
        }
    }

    /// Changes the part in one transaction. Returns a result for each key.
    async fn change_hosts(&self, atm: &mut Atm, keys: &[&Key]) -> Result<Vec<Written>, Failure> {
        for _ in 1..ATTEMPTS_MAX {
            match self.try_to_change_hosts(atm, keys).await {
                Err(Failure::Conflict) => {}
                outcome => return outcome,
            }
        }
        self.try_to_change_hosts(atm, keys).await
    }

    async fn try_to_change_hosts(
        &self,
        atm: &mut Atm,
        keys: &[&Key],
    ) -> Result<Vec<Written>, Failure> {
        let (api, owner) = (&self.kubernetes, self.owner().ok_or(Failure::Conflict)?);
        let services = try_join_all(keys.iter().map(|key| api.get(key)));
        let (services, slices, cordoned) =
            tokio::try_join!(services, api.slices(keys), api.cordoned())?;
        let objects = Vec::from_iter(services.into_iter().zip(slices));
        let is_any_missing = objects.iter().any(|(service, _)| service.is_none());
        if is_any_missing && !self.confirm_owner(&owner).await? {
            return Ok(keys.iter().map(|_| None).collect());
        }
        let mut nodes = Nodes::new(&self.cache.nodes.state());
        nodes.cordoned = cordoned;
        let claims = self.claims();
        let mut steps = self.plan_batch(keys, &objects, &owner, &claims, &nodes);
        let changes = Vec::from_iter(steps.iter().filter_map(|it| it.change.clone()));
        // Commit even if there is no change, to confirm the version that a status is based on.
        let outcome = match steps.iter().all(Step::is_empty) {
            true => Ok(()),
            false => self.commit(atm, &changes).await,
        };
        match (outcome, &objects[..]) {
            (Ok(()), _) => {}
            (Err(Failure::Refused(why)), [(Some(service), slices)]) => {
                let part = self.part.borrow().clone();
                let inputs = Inputs {
                    part: &part,
                    owner: &owner,
                    claims: &claims,
                    nodes: &nodes,
                    slices,
                };
                steps = vec![self.handle_refusal(atm, service, &why, &inputs).await?];
            }
            (Err(other), _) => return Err(other),
        }
        let all = objects.into_iter().zip(steps);
        Ok(all
            .map(|((service, _), step)| Some((service?, step)))
            .collect())
    }

    /// Plans one step for each Service. Each plan sees the changes of the earlier ones.
    fn plan_batch(
        &self,
        keys: &[&Key],
        objects: &[(Option<Service>, Vec<Arc<EndpointSlice>>)],
        owner: &str,
        claims: &dyn Deref<Target = Claims>,
        nodes: &Nodes,
    ) -> Vec<Step> {
        let (mut next, mut steps) = (self.part.borrow().clone(), Vec::new());
        for (key, (service, slices)) in keys.iter().zip(objects) {
            let inputs = Inputs {
                part: &next,
                owner,
                claims,
                nodes,
                slices,
            };
            let step = self.plan(key, service.as_ref(), &inputs);
            next.apply(step.change.as_slice(), next.version);
            steps.push(step);
        }
        steps
    }

    /// Plans and commits the step for a Service whose change the ATMs have refused.
    async fn handle_refusal(
        &self,
        atm: &mut Atm,
        service: &Service,
        why: &str,
        inputs: &Inputs<'_>,
    ) -> Result<Step, Failure> {
        self.refused
            .borrow_mut()
            .insert(Key::new(service), Instant::now());
        let plan = |context: &Context<'_>| plan::refused(service, why, context);
        let step = self.with_context(Some(service), inputs, plan);
        match self.commit(atm, step.change.as_slice()).await {
            Ok(()) | Err(Failure::Refused(_)) => Ok(step),
            Err(other) => Err(other),
        }
    }

    /// Only the controller that writes the status publishes the events, so none appears twice.
    pub(super) async fn report(&self, service: &Service, step: &Step) -> Result<(), Failure> {
        let Some(patch) = &step.patch else {
            return Ok(());
        };
        self.kubernetes
            .patch_status(&Key::new(service), patch)
            .await?;
        for note in &step.notes {
            self.kubernetes.publish(service.object_ref(&()), note).await;
        }
        Ok(())
    }

    pub(super) fn plan(&self, key: &Key, service: Option<&Service>, inputs: &Inputs<'_>) -> Step {
        self.with_context(service, inputs, |context| plan::plan(key, service, context))
    }

    /// Returns the claims of all Services. They are collected only if a plan needs an address.
    pub(super) fn claims(&self) -> impl Deref<Target = Claims> {
        LazyCell::new(|| Claims::new(self.cache.services.state(), &self.settings))
    }

    fn with_context(
        &self,
        service: Option<&Service>,
        inputs: &Inputs<'_>,
        plan: impl FnOnce(&Context<'_>) -> Step,
    ) -> Step {
        let ours = service.filter(|it| self.settings.select(it).is_some());
        let seen_at = ours.map(|it| self.first_seen(it));
        let statuses = self.statuses.borrow();
        // Older statuses could undo what another controller has written from newer ones.
        let newer = statuses
            .as_ref()
            .filter(|it| seen_at.is_some_and(|at| at < it.0));
        plan(&Context {
            settings: &self.settings,
            part: inputs.part,
            claims: inputs.claims,
            nodes: inputs.nodes,
            slices: inputs.slices,
            statuses: newer.map(|(_, statuses)| statuses),
            may_reword: seen_at.is_some_and(|at| at.elapsed() > REWORD_AFTER),
            owner: inputs.owner,
            now: now(),
        })
    }

    fn first_seen(&self, service: &Service) -> Instant {
        let (mut seen, version) = (self.seen.borrow_mut(), service.resource_version());
        let known = seen.entry(Key::new(service));
        let known = known.or_insert_with(|| (version.clone(), Instant::now()));
        if known.0 != version {
            *known = (version, Instant::now());
        }
        known.1
    }
}
