//! Reconciles one Service.

use std::cell::LazyCell;
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::controller::Action;
use kube::{Resource, ResourceExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::{Controller, Failure};
use crate::atm::Atm;
use crate::kubernetes::now;
use crate::plan::{self, Claims, Context, Key, Nodes, Step};

/// The pause after a write for one Service. It limits the load that a busy Service causes.
const PAUSE: Duration = Duration::from_millis(100);
/// The most attempts in one turn, if another controller keeps changing the part first.
const ATTEMPTS_MAX: usize = 5;
/// The message of a lasting failure is renewed at most this often. It varies with each probe.
const REWORD_AFTER: Duration = Duration::from_secs(60);

/// The objects that a Service's plan depends on, besides the Service and the part.
pub(super) struct Inputs<'a> {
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
        let key = Key::new(&service);
        let slices = match self.settings.select(&service) {
            Some(_) => self.cache.slices.state_filter(|it| key.has_slice(it)),
            None => Vec::new(),
        };
        let inputs = Inputs {
            owner: &owner,
            claims: &self.claims(),
            nodes: &Nodes::new(&self.cache.nodes.state()),
            slices: &slices,
        };
        if !self.plan(&key, Some(&service), &inputs).is_empty() {
            let outcome = self.write(&key, &owner).await;
            sleep(PAUSE).await;
            outcome?;
        }
        Ok(Action::await_change())
    }

    /// Brings the virtual host and the status of a Service up to date. It may no longer exist.
    pub(super) async fn write(&self, key: &Key, owner: &str) -> Result<(), Failure> {
        let namespace = self.turn_of(&key.namespace);
        let turn = namespace.lock().await;
        let mut atm = self.writer.lock().await;
        let mut outcome = Err(Failure::Conflict);
        for _ in 0..ATTEMPTS_MAX {
            outcome = self.change_host(&mut atm, key, owner).await;
            if !matches!(outcome, Err(Failure::Conflict)) {
                break;
            }
        }
        drop((atm, turn));
        match outcome? {
            Some((service, step)) => self.report(&service, &step).await,
            None => Ok(()),
        }
    }

    /// Changes the part. Returns the Service as it was read, and the step for its status.
    async fn change_host(
        &self,
        atm: &mut Atm,
        key: &Key,
        owner: &str,
    ) -> Result<Option<(Service, Step)>, Failure> {
        let api = &self.kubernetes;
        let (service, slices, cordoned) =
            tokio::try_join!(api.get(key), api.slices(key), api.cordoned())?;
        if service.is_none() && !self.confirm_owner(owner).await? {
            return Ok(None);
        }
        let mut nodes = Nodes::new(&self.cache.nodes.state());
        nodes.cordoned = cordoned;
        let inputs = Inputs {
            owner,
            claims: &self.claims(),
            nodes: &nodes,
            slices: &slices,
        };
        let mut step = self.plan(key, service.as_ref(), &inputs);
        if step.is_empty() {
            return Ok(None);
        }
        // Commit even if there is no change, to confirm the version that the status is based on.
        match (self.commit(atm, step.change.as_ref()).await, &service) {
            (Ok(()), _) => {}
            (Err(Failure::Refused(why)), Some(service)) => {
                self.refused
                    .borrow_mut()
                    .insert(key.clone(), Instant::now());
                step = self.with_context(Some(service), &inputs, |context| {
                    plan::refused(service, &why, context)
                });
                match self.commit(atm, step.change.as_ref()).await {
                    Ok(()) | Err(Failure::Refused(_)) => {}
                    Err(other) => return Err(other),
                }
            }
            (Err(other), _) => return Err(other),
        }
        Ok(service.map(|service| (service, step)))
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
            part: &self.part.borrow(),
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

    fn turn_of(&self, namespace: &str) -> Rc<Mutex<()>> {
        let mut turns = self.turns.borrow_mut();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(namespace).and_then(Weak::upgrade);
        let turn = turn.unwrap_or_default();
        turns.insert(namespace.to_owned(), Rc::downgrade(&turn));
        turn
    }
}
