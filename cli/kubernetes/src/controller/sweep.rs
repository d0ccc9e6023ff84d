//! Updates the pools of nodes, and finds the Services whose plans have something to write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::{Resource, ResourceExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::services::Inputs;
use super::{Controller, Failure, object_ref};
use crate::plan::{self, Change, Key, Nodes, Note, nodes};

/// The pause between two sweeps. It limits the load while nodes change continuously.
const PAUSE: Duration = Duration::from_millis(200);
/// The interval for repeating the changes that the ATMs have refused.
const RETRY_REFUSED: Duration = Duration::from_secs(10);

/// The problems of nodes that earlier sweeps have found.
#[derive(Default)]
struct NodeProblems {
    /// The refused changes, with the reasons.
    refused: Vec<(Change, String)>,
    retry_at: Option<Instant>,
    /// The warnings that have been published, and still apply.
    warnings: BTreeSet<(String, Note)>,
}

impl Controller {
    /// Sends the Services that need a write to `outdated`.
    pub(super) async fn sweep(&self, outdated: mpsc::Sender<Vec<Key>>) {
        self.cache.wait_until_filled().await;
        let (orphans, mut received) = mpsc::channel::<Vec<Key>>(1);
        // kube's runtime reconciles only objects that exist. These writes wait for the turns of
        // their namespaces, and must not hold up the next sweep.
        let delete = async {
            while let Some(keys) = received.recv().await {
                let writes = keys
                    .into_iter()
                    .map(async |key| self.log(self.write(key, None).await));
                join_all(writes).await;
            }
        };
        tokio::join!(delete, self.keep_sweeping(outdated, orphans));
    }

    async fn keep_sweeping(
        &self,
        outdated: mpsc::Sender<Vec<Key>>,
        orphans: mpsc::Sender<Vec<Key>>,
    ) {
        let mut problems = NodeProblems::default();
        loop {
            self.wants_sweep.notified().await;
            let Some(owner) = self.owner() else { continue };
            self.log(self.reconcile_nodes(&owner, &mut problems).await);
            let (existing, deleted) = self.find_outdated(&owner);
            // The receiver lives as long as this future.
            let _ = outdated.send(existing).await;
            // A later sweep finds them again if the channel is full.
            let _ = orphans.try_send(deleted);
            sleep(PAUSE).await;
        }
    }

    fn log(&self, outcome: Result<(), Failure>) {
        match outcome {
            Ok(()) => {}
            Err(Failure::Conflict) => self.wants_sweep.notify_one(),
            Err(error) => warn!(%error, "cannot reconcile; trying again"),
        }
    }

    /// Returns the Services that need a write: those that exist, and the others.
    fn find_outdated(&self, owner: &str) -> (Vec<Key>, Vec<Key>) {
        let mut slices = BTreeMap::<_, Vec<_>>::new();
        for slice in self.cache.slices.state() {
            let key = Key::from_slice(&slice);
            slices.entry(key).or_default().push(slice);
        }
        let (claims, nodes) = (self.claims(), Nodes::new(&self.cache.nodes.state()));
        let find = |key: &Key| self.cache.services.get(&object_ref(key));
        self.seen.borrow_mut().retain(|key, _| find(key).is_some());
        let mut keys = plan::candidates(self.cache.services.state(), &self.part.borrow());
        let mut refused = self.refused.borrow_mut();
        refused.retain(|_, at| at.elapsed() < RETRY_REFUSED);
        let (queue, part) = (self.queue.borrow(), self.part.borrow());
        let is_queued =
            |key: &Key| queue.contains(key, find(key).and_then(|it| it.creation_timestamp()));
        keys.retain(|key| !refused.contains_key(key) && !is_queued(key));
        keys.retain(|key| {
            let inputs = Inputs {
                part: &part,
                owner,
                claims: &claims,
                nodes: &nodes,
                slices: slices.get(&Some(key.clone())).map_or(&[], Vec::as_slice),
            };
            !self.plan(key, find(key).as_deref(), &inputs).is_empty()
        });
        keys.into_iter().partition(|key| find(key).is_some())
    }

    async fn reconcile_nodes(
        &self,
        owner: &str,
        problems: &mut NodeProblems,
    ) -> Result<(), Failure> {
        let cached = self.cache.nodes.state();
        let mut plan = self.plan_nodes(&cached, owner);
        problems
            .refused
            .retain(|(change, _)| plan.changes.contains(change));
        let is_due = problems.retry_at.is_some_and(|at| at < Instant::now());
        if plan.changes.len() > problems.refused.len() || (is_due && !plan.changes.is_empty()) {
            problems.retry_at = Some(Instant::now() + RETRY_REFUSED);
            problems.refused = self.change_servers(owner).await?;
        }
        for (change, why) in &problems.refused {
            let warning = (change.name().to_owned(), Note::refused(why));
            plan.warnings.insert(warning);
        }
        for (name, note) in plan.warnings.difference(&problems.warnings) {
            if let Some(node) = cached.iter().find(|node| node.name_any() == *name) {
                self.kubernetes.publish(node.object_ref(&()), note).await;
            }
        }
        problems.warnings = plan.warnings;
        Ok(())
    }

    /// Changes each server in its own transaction, so that a bad node does not block the others.
    /// Returns the changes that were refused.
    async fn change_servers(&self, owner: &str) -> Result<Vec<(Change, String)>, Failure> {
        let (mut atm, mut refused) = (self.writer.lock().await, Vec::new());
        let nodes = self.kubernetes.nodes().await?;
        if !self.confirm_owner(owner).await? {
            return Ok(refused);
        }
        for change in self.plan_nodes(&nodes, owner).changes {
            match self.commit(&mut atm, std::slice::from_ref(&change)).await {
                Ok(()) => {}
                Err(Failure::Refused(why)) => refused.push((change, why)),
                Err(other) => return Err(other),
            }
        }
        Ok(refused)
    }

    fn plan_nodes(&self, nodes: &[Arc<Node>], owner: &str) -> nodes::Plan {
        let ours = self
            .cache
            .services
            .find(|it| self.settings.select(it).is_some());
        nodes::plan(nodes, &self.part.borrow(), owner, ours.is_some())
    }
}
