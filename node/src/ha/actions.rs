//! Performs the controller's actions on Raft, the fork, the disk and the engine.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use failover::controller::{Action, Outcome};
use failover::lease::lease_wait;
use model::Instant;
use model::command::{Command, Control, Response};
use model::ids::ConfigNumber;
use model::state::origin::Origin;
use openraft::async_runtime::WatchReceiver;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, trace, warn};

use super::driver::Driver;
use crate::cluster::raft::matched;
use crate::cluster::raft::plausible::Known;
use crate::cluster::sync_latency::SLOW;
use crate::reconcile::migration;

/// The timeout for one commit. The controller decides again afterwards.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for each entry of a merge. New connections wait at most this long if the quorum is
/// lost again during the last step.
const MERGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest time for which a switchover waits until the engine has stopped forwarding.
const STOP_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The wait for the engine's last batch. A hung engine delays a switchover by this much.
const QUIESCE_TIMEOUT: Duration = Duration::from_millis(100);

type Failure = Box<dyn Error + Send + Sync>;

impl Driver {
    pub(super) async fn perform(
        &self,
        action: Action,
        patience: Duration,
    ) -> Result<Outcome, Failure> {
        let limit = COMMIT_TIMEOUT + patience;
        let (node, name) = (&self.node, self.node.local.name.as_str());
        // After a lease wait, an engine that has not confirmed its stop is fenced, as in a
        // failover.
        let stop_timeout = lease_wait(node.timing.lease).max(STOP_TIMEOUT_MIN);
        let engine = self.dataplane.engine();
        match action {
            Action::ProposeConfig => {
                let file = self.file.clone();
                let by = Origin::File.sign(name);
                let first = file.proposal(Some(ConfigNumber(0)), &by, node.unix_ms());
                let response = self.propose(first, limit).await?;
                if let Response::Applied(number) = response {
                    info!(version = number.0, "first configuration committed");
                } else {
                    warn!(?response, "first configuration refused");
                }
                return Ok(Outcome::Response(response));
            }
            Action::Propose(control) => {
                let is_claim = matches!(control, Control::BeginEpoch { .. });
                let response = self.propose(control, limit).await?;
                if is_claim && let Response::Refused(why) = &response {
                    warn!(%why, "ownership refused");
                }
                return Ok(Outcome::Response(response));
            }
            Action::AwaitCommit => self.await_commit(limit).await?,
            Action::TestCommit => {
                // This wait keeps repeated attempts from filling the log.
                self.await_commit(limit).await?;
                timeout(limit, node.raft.write_blank()).await??;
            }
            Action::Barrier => self.dataplane.barrier().await?,
            Action::Flush => timeout(stop_timeout, engine.barrier()).await??,
            Action::Quiesce => drop(timeout(QUIESCE_TIMEOUT, engine.relinquish()).await??),
            Action::Relinquish => {
                let recorded = timeout(stop_timeout, engine.relinquish()).await??;
                return Ok(Outcome::Recorded(recorded));
            }
            Action::CatchUp(member, deadline) => self.await_log(member.0, deadline).await?,
            Action::Transfer(member) => {
                info!(to = node.name_of(member), "switching over");
                node.raft.trigger().transfer_leader(member.0).await?;
            }
            Action::Fork => {
                let own = node.forwarding_lease().map(|it| it.epoch);
                let forked = node.state_machine.fork(&node.store, own).await;
                forked.map_err(|error| format!("cannot fork the state: {error}"))?;
            }
            Action::ApplyToFork(control) => {
                let command = Command::Control(control);
                if let Some((response, index)) = node.state_machine.apply_to_fork(command).await {
                    if let Response::EpochBegun { epoch, .. } = response {
                        let (epoch, now_ns) = (epoch.0, node.clock.now().as_nanos());
                        let alone = true;
                        trace!(target: "lease", epoch, atm = name, index, now_ns, alone, "begun");
                    }
                    return Ok(Outcome::Response(response));
                }
            }
            Action::SaveEpoch(epoch) => {
                self.unsaved_epoch.send_replace(Some(epoch));
                let mut unsaved = self.unsaved_epoch.subscribe();
                let _saved_later = timeout(SLOW, unsaved.wait_for(Option::is_none)).await;
            }
            Action::Merge(epoch, first) => {
                // Use a separate task, because a large merge would delay lease renewals.
                let node = Arc::clone(node);
                let merge = tokio::spawn(async move {
                    node.rejoin(epoch, first, MERGE_TIMEOUT + patience).await
                });
                let merged = AbortOnDropHandle::new(merge).await?;
                merged.inspect_err(|error| info!(%error, "not merged with the group yet"))?;
                info!(epoch = epoch.0, "quorum restored: no longer alone");
            }
            Action::ProbeAddresses(only) => {
                return Ok(Outcome::Answers(
                    migration::probe(&self.node.host, &self.dataplane, only).await?,
                ));
            }
            Action::EndMigration => self.dataplane.end_migration().await,
            Action::DiscardFork => {
                info!("this ATM does not serve alone: dropping its unreplicated changes");
                node.discard_fork().await;
            }
        }
        Ok(Outcome::Done)
    }

    async fn propose(&self, control: Control, mut limit: Duration) -> Result<Response, Failure> {
        let node = &self.node;
        if matches!(control, Control::BeginEpoch { .. }) {
            limit = node
                .store
                .election_backoff()
                .claim_timeout(limit, node.clock.now());
        }
        let command = Command::Control(control);
        Ok(node.propose_to_group(&command, limit).await?.0)
    }

    async fn await_commit(&self, limit: Duration) -> Result<(), Failure> {
        let last = self.node.raft.metrics().borrow_watched().last_log_index;
        let wait = self.node.raft.wait(Some(limit));
        wait.applied_index_at_least(last, "commit").await?;
        Ok(())
    }

    /// Waits until a member has replicated the log. While this ATM holds the lease, the log keeps
    /// growing, so this waits only for the entries that already exist.
    async fn await_log(&self, member: u64, deadline: Instant) -> Result<(), Failure> {
        let node = &self.node;
        let last = node.raft.metrics().borrow_watched().last_log_index;
        let enough = node.lease.current().and(last);
        let wait = node
            .raft
            .wait(Some(deadline.saturating_since(node.clock.now())));
        let has_log = |it: &Known| matched(it, member) >= enough.or(it.last_log_index);
        wait.metrics(has_log, "catch up").await?;
        Ok(())
    }
}
