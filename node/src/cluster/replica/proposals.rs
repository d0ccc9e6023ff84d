//! Lets an ATM write through the leader: the sync records of its node lease, and the blocks of its
//! time alone.
//!
//! The leader returns no result. Instead, the proposing ATM applies the same entry and takes the
//! result from its own state machine. By then, its data plane has received the change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use model::command::{Command, Control, Response};
use model::ha::node_leases::LAG_MAX;
use model::ids::{Epoch, NodeId};
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1;
use tokio::time::sleep;
use tonic::{Code, Status};
use tracing::warn;

use crate::cluster::raft::{RaftRole, StoredCommand};
use crate::cluster::{Node, ProposeError};

/// The leader's timeout for a member's proposal. The member has its own, shorter timeout.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay before a proposal is sent again to the same leader.
const RETRY: Duration = Duration::from_millis(20);

/// The time for committing a block of the time alone, which outlasts several elections.
const BLOCK_TIMEOUT: Duration = Duration::from_mins(1);

impl Node {
    /// Commits a command about connections or hash tables, as [`Self::propose`] does, but on any
    /// ATM that has a node lease. Returns once this ATM has applied the entry.
    ///
    /// The command is resent to each new leader until `timeout`. The state machine refuses a
    /// duplicate batch, and duplicates of the other commands are harmless.
    pub(crate) async fn propose_as_member(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<(Response, u64), ProposeError> {
        let is_open = |lease| self.read(|state| state.leases().node_lease(lease).is_some());
        if !member_epoch(command).is_some_and(is_open) {
            return self.propose(command, timeout).await;
        }
        self.propose_through_leader(command, timeout).await
    }

    /// Commits the blocks and unblocks that this ATM made while alone, and could not merge.
    pub(crate) async fn commit_blocks(self: Arc<Self>, changes: Vec<Control>) {
        for command in changes.into_iter().map(Command::Control) {
            if let Err(error) = self.propose_through_leader(&command, BLOCK_TIMEOUT).await {
                warn!(%error, "a block or unblock that was made while alone is lost");
            }
        }
    }

    async fn propose_through_leader(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<(Response, u64), ProposeError> {
        let stored = self.state_machine.stored(command);
        let applied = self.state_machine.outcome_of(stored.clone());
        let is_committed = AtomicBool::new(false);
        let expired = async {
            sleep(timeout).await;
            // An ATM keeps its lease while it lags by up to `LAG_MAX`, so wait that much longer.
            if is_committed.load(Ordering::Relaxed) {
                sleep(LAG_MAX).await;
            }
        };
        tokio::select! {
            biased;
            Ok(outcome) = applied => Ok(outcome),
            outcome = self.submit((command, &stored), timeout, &is_committed) => outcome,
            () = expired => Err(ProposeError::Timeout(timeout)),
        }
    }

    /// Commits a proposal from the member `from`. This ATM must be the leader. The command must
    /// change a block, or be of another kind that members may propose and carry the epoch of that
    /// member's own lease.
    pub(crate) async fn commit_for(&self, from: NodeId, stored: &[u8]) -> Result<(), Status> {
        let command = Command::decode(stored);
        let command = command.map_err(|error| Status::invalid_argument(error.to_string()))?;
        if !matches!(
            command,
            Command::Control(Control::Block { .. } | Control::Unblock { .. })
        ) {
            let epoch = member_epoch(&command)
                .ok_or_else(|| Status::invalid_argument("only the active ATM may propose this"))?;
            match self.read_group(|state| state.leases().node_lease(epoch).map(|lease| lease.node))
            {
                Some(node) if node == from => {}
                Some(_) => return Err(Status::invalid_argument("the lease is another ATM's")),
                // A new leader may not have applied the lease yet.
                None => return Err(Status::unavailable(format!("lease {epoch} is not open"))),
            }
        }
        match self.propose_to_group(&command, COMMIT_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Raft(why)) => Err(Status::resource_exhausted(why)),
            Err(
                error @ (ProposeError::NotLeader(_)
                | ProposeError::Timeout(_)
                | ProposeError::Alone),
            ) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Submits a command to each successive leader. Returns only if this ATM's own Raft or fork
    /// produces a result, or if a leader refuses the command.
    async fn submit(
        &self,
        (command, stored): (&Command, &StoredCommand),
        timeout: Duration,
        is_committed: &AtomicBool,
    ) -> Result<(Response, u64), ProposeError> {
        let mut metrics = self.raft.server_metrics();
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if self.state_machine.is_forked() || leader == Some(self.id.0) {
                let outcome = self.propose(command, timeout).await;
                if !matches!(outcome, Err(ProposeError::NotLeader(_))) {
                    return outcome;
                }
                sleep(RETRY).await;
                continue;
            }
            let is_replaced = move |role: &RaftRole| role.current_leader != leader;
            tokio::select! {
                () = self.state_machine.forked() => {}
                replaced = metrics.wait_until(is_replaced) => if replaced.is_err() {
                    return Err(ProposeError::Raft("Raft has stopped".to_owned()));
                },
                outcome = self.send_to_leader(leader, stored, timeout, is_committed) => outcome?,
            }
        }
    }

    /// Returns `Ok` when it is time to send the command again.
    async fn send_to_leader(
        &self,
        leader: Option<u64>,
        stored: &StoredCommand,
        timeout: Duration,
        is_committed: &AtomicBool,
    ) -> Result<(), ProposeError> {
        let peer = leader.and_then(|id| self.peers.named(&self.name_of(NodeId(id))));
        if let Some((target, peer)) = leader.zip(peer) {
            let request = v1::ProposeRequest {
                group: self.group.clone(),
                target,
                from: self.id.0,
                command: stored.0.clone(),
            };
            match peer.propose(request, timeout).await {
                Ok(()) => {
                    is_committed.store(true, Ordering::Relaxed);
                    sleep(timeout + LAG_MAX).await;
                }
                Err(status) => {
                    if [Code::InvalidArgument, Code::ResourceExhausted].contains(&status.code()) {
                        return Err(ProposeError::Raft(status.message().to_owned()));
                    }
                }
            }
        }
        sleep(RETRY).await;
        Ok(())
    }
}

/// Returns the command's lease epoch, or `None` if ordinary members may not propose it.
const fn member_epoch(command: &Command) -> Option<Epoch> {
    // Members may not use batch number 0, which is reserved for the active ATM.
    if let Command::Connections {
        epoch, batch: 1.., ..
    }
    | Command::Control(
        Control::CommitHashTable { epoch, .. }
        | Control::MarkHashed { epoch, .. }
        | Control::HandOver { epoch, .. }
        | Control::WatchServers { epoch, .. },
    ) = command
    {
        Some(*epoch)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_proposes_only_numbered_batches_and_hashing_commands() {
        let epoch = Epoch(7);
        let batch = |batch| Command::Connections {
            epoch,
            batch,
            seen: 0,
            changes: Vec::new(),
        };
        let services = Vec::new();
        let command = Command::Control(Control::CommitHashTable { epoch, services });
        let known = Command::Control(Control::HashingRecorded { epoch, version: 1 });
        let epochs = [batch(1), command, batch(0), known].map(|it| member_epoch(&it));
        assert_eq!(epochs, [Some(epoch), Some(epoch), None, None]);
    }
}
