//! Lets an ATM use a local fork of the replicated state while it serves alone, and merges the fork
//! when the quorum is restored (ADR-0031).
//!
//! Invariant: Raft gets only ordinary commands from its leader, so P4 and P7 hold throughout.

mod machine;
mod proposals;

use std::sync::Arc;
use std::time::Duration;

use model::command::{BATCH_CHANGES_MAX, Command, Control, Response};
use model::connections::ConnectionChange;
use model::ids::Epoch;
use model::planted::{self, Bug};
use model::state::State;
use model::state::fork::{Fork, must_be_saved};
use model::state::merge::Merger;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::{Node, ProposeError};
pub(crate) use machine::{Applied, NoopApplied, SnapshotImage, StateMachine, StateWatch};

/// The timeout for saving an admin state or a block to disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of catch-up rounds in a merge. New connections are still accepted during
/// these rounds. Each round is much shorter than the previous one, unless records arrive faster
/// than they are committed.
const ROUNDS_MAX: usize = 8;

impl Node {
    /// Returns true if this ATM works on a fork and holds a lease. Without the lease, another ATM
    /// may be active, and the fork may be dropped at any time.
    pub(crate) fn serves_alone(&self) -> bool {
        self.state_machine.is_forked() && self.has_leader_lease()
    }

    /// Returns true if this ATM serves alone, and no majority could keep its notes.
    pub(crate) fn lacks_voters(&self) -> bool {
        self.serves_alone() && !self.lease.has_quorum(self.timing.lease)
    }

    /// Returns true if this ATM serves alone although it hears the others, because of a disk.
    pub(crate) fn is_log_stalled(&self) -> bool {
        self.serves_alone() && self.serving.borrow().is_log_stalled
    }

    /// Returns true if this ATM forwards under a node lease while its log is stalled (ADR-0051).
    pub(crate) fn bypasses_log(&self) -> bool {
        let serving = self.serving();
        serving.is_log_stalled
            && serving.lease.is_some()
            && !serving.groups.is_empty()
            && !self.state_machine.is_forked()
    }

    /// Fails if this ATM has a fork but no lease, so that an operator's change would be lost.
    pub(crate) fn check_writable(&self) -> Result<(), &'static str> {
        if self.state_machine.is_forked() && !self.has_leader_lease() {
            return Err(
                "this ATM has no majority, and does not serve alone either; see `atmctl status`",
            );
        }
        Ok(())
    }

    /// Commits a command, and returns the state machine's response and the entry's log index.
    /// Succeeds only on the leader or on an ATM that serves alone. The latter applies the command
    /// to its fork, and refuses configuration and membership changes.
    pub(crate) fn propose(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> impl Future<Output = Result<(Response, u64), ProposeError>> + use<> {
        let (machine, command) = (self.state_machine.clone(), command.clone());
        let to_group = self.propose_to_group(&command, timeout);
        // While a majority keeps the notes, a record that only the fork has must not replace them.
        let (keeper, lease) = (self.lease.clone(), self.timing.lease);
        let has_notes = Fork::replaces_notes(&command) && self.read_group(State::has_notes);
        let check_fork = move || match has_notes && keeper.has_quorum(lease) {
            true => Err(ProposeError::Raft("the log is stalled".to_owned())),
            false => Ok(()),
        };
        async move {
            let deadline = Instant::now() + timeout;
            let late = || ProposeError::Timeout(timeout);
            if machine.is_forked() {
                if !Fork::accepts(&command) {
                    return Err(ProposeError::Alone);
                }
                check_fork()?;
                let applied = apply_to_fork(&machine, &command, deadline).await;
                // The fork may have been merged meanwhile.
                if let Some(applied) = applied.map_err(|_| late())? {
                    return Ok(applied);
                }
            }
            // Epoch changes never fall back to the fork: success must mean that a quorum agreed.
            if let Command::Control(Control::BeginEpoch { .. } | Control::EndEpoch { .. }) = command
            {
                return to_group.await;
            }
            tokio::select! {
                biased;
                () = machine.forked(), if Fork::accepts(&command) => {}
                outcome = to_group => return outcome,
            }
            // The quorum was lost, so fall back to the fork. It may already have applied the
            // command from the log, but a duplicate is harmless.
            check_fork()?;
            let applied = apply_to_fork(&machine, &command, deadline).await;
            applied.ok().flatten().ok_or_else(late)
        }
    }

    /// Commits the fork's changes and drops the fork. Call this on the Raft leader, once it owns
    /// `epoch` in the cluster's state. `first` is committed before anything else. New connections
    /// wait only for the short final step. `limit` is the timeout of each entry.
    ///
    /// After an error or a cancellation, the fork is kept and the call can be retried.
    pub(crate) async fn rejoin(
        &self,
        epoch: Epoch,
        first: Option<Control>,
        limit: Duration,
    ) -> Result<(), ProposeError> {
        let (machine, began) = (&self.state_machine, Instant::now());
        if planted::is(Bug::MergeSkipped) {
            self.discard_fork().await;
        }
        let Some((fork, group)) = machine.fork_and_group() else {
            return Ok(());
        };
        if let Some(first) = first {
            self.commit_merge(&Command::Control(first), limit).await?;
        }
        let merger = Arc::new(Merger::new(fork.state(), &group));
        // Once this command is applied, all entries from any earlier merge attempt are applied too.
        self.commit_merge(&merger.first_command(&fork, &group, epoch), limit)
            .await?;
        drop((fork, group));
        let (mut merged, mut records) = (None::<Fork>, 0);
        for _ in 0..ROUNDS_MAX {
            let Some((fork, group)) = machine.fork_and_group() else {
                return Ok(());
            };
            let (merger, before) = (Arc::clone(&merger), merged.take());
            let compare = move || {
                let before = before.as_ref().map(Fork::state);
                (merger.records(fork.state(), &group, before), fork)
            };
            let compared = machine.compute(compare).await;
            let (changes, fork) =
                compared.map_err(|error| ProposeError::Raft(error.to_string()))?;
            self.commit_records(epoch, &changes, limit).await?;
            (merged, records) = (Some(fork), records + changes.len());
            if changes.len() <= BATCH_CHANGES_MAX {
                break;
            }
        }

        let (turn, paused) = (machine.fork_turn().await, Instant::now());
        let Some((fork, group)) = machine.fork_and_group() else {
            return Ok(());
        };
        let before = merged.as_ref().map(Fork::state);
        let changes = merger.records(fork.state(), &group, before);
        self.commit_records(epoch, &changes, limit).await?;
        self.commit_merge(&merger.command(&fork, &group, epoch), limit)
            .await?;
        machine.drop_fork(Some(turn), merger.keeps_ids()).await;
        info!(
            records = records + changes.len(),
            elapsed_ms = began.elapsed().as_millis(),
            paused_ms = paused.elapsed().as_millis(),
            "merged the changes that were made while alone"
        );
        let _freed = machine.compute(move || drop((merged, fork, group))).await;
        Ok(())
    }

    /// Drops the fork without merging and reinstalls Raft's state, because another ATM is serving.
    pub(crate) async fn discard_fork(&self) {
        self.state_machine.drop_fork(None, false).await;
    }

    async fn commit_records(
        &self,
        epoch: Epoch,
        records: &[ConnectionChange],
        limit: Duration,
    ) -> Result<(), ProposeError> {
        let mut lost = 0;
        for batch in records.chunks(BATCH_CHANGES_MAX) {
            let changes = batch.to_vec();
            let command = Command::connections(epoch, changes);
            if let Response::Connections { refused, .. } =
                self.commit_merge(&command, limit).await?
            {
                lost += refused.len();
            }
        }
        if lost > 0 {
            warn!(
                connections = lost,
                "the group refused connections that were opened while alone"
            );
        }
        Ok(())
    }

    async fn commit_merge(
        &self,
        command: &Command,
        limit: Duration,
    ) -> Result<Response, ProposeError> {
        let (response, _) = self.propose_to_group(command, limit).await?;
        if let Response::Refused(refusal) = response {
            let why = format!("the group refused the merge: {refusal}");
            return Err(ProposeError::Raft(why));
        }
        Ok(response)
    }
}

/// Applies a command to the fork. Returns `None` if there is no fork.
async fn apply_to_fork(
    machine: &StateMachine,
    command: &Command,
    deadline: Instant,
) -> Result<Option<(Response, u64)>, Elapsed> {
    let applied = timeout_at(deadline, machine.apply_to_fork(command.clone())).await?;
    if applied.is_some() && must_be_saved(command) {
        // Ignore a timeout: the change takes effect even if the disk hangs.
        let _late = tokio::time::timeout(SAVE_TIMEOUT, machine.save_fork()).await;
    }
    Ok(applied)
}
