//! Sends this ATM's renewals to all members, and replies to theirs.
//!
//! Invariant: a renewal's send time is read before its bytes are sent, and it reports only what the
//! engine has acknowledged.

use std::collections::BTreeSet;
use std::time::Duration;

use dataplane::Handle;
use failover::leases::Leases;
use failover::node_leases::rules::{Progress, Renewal, Reply};
use futures_util::future::join_all;
use model::command::Command;
use model::ha::node_leases::{SLOTS, is_at_least};
use model::ids::{Epoch, NodeId};
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::info;

use crate::cluster::Node;
use crate::cluster::raft::RaftRole;
use crate::cluster::raft::codec::age_to;

/// The longest lease that a renewal may request. It covers every valid configuration, and keeps the
/// lease wait from overflowing.
const LENGTH_MAX: Duration = Duration::from_secs(24 * 3600);

/// The longest time for which a move waits for the handover. Nobody serves the address meanwhile.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(200);

impl Node {
    /// Handles a member's renewal request.
    pub(crate) fn renew(&self, request: v1::RenewRequest) -> v1::RenewResponse {
        let Reply {
            voters,
            ages,
            is_closed,
        } = self.reply(Renewal {
            node: NodeId(request.from),
            start: request.start_id,
            lease: request.lease.map(Epoch),
            length: Duration::from_nanos(request.length_ns).min(LENGTH_MAX),
            progress: Progress {
                last_epoch: Epoch(request.last_epoch),
                version: request.homes_version,
            },
            recorded: request.recorded_version,
            applied: request.applied_index,
            released: Epoch(request.released),
            is_leaving: request.is_leaving,
        });
        let set = |set: BTreeSet<NodeId>| v1::NodeSet {
            ids: set.into_iter().map(|id| id.0).collect(),
        };
        let age = |(lease, age): (Epoch, Duration)| v1::GrantAge {
            lease: lease.0,
            age_ns: age_to(age),
        };
        v1::RenewResponse {
            voters: voters.into_iter().map(set).collect(),
            ages: ages.into_iter().map(age).collect(),
            is_closed,
        }
    }

    fn reply(&self, renewal: Renewal) -> Reply {
        let (reply, is_new) = self
            .state_machine
            .read_with_voters(|state, applied, voters| {
                self.lease
                    .update(|it, now| it.reply(renewal, (state, applied), voters, now))
            });
        if is_new {
            self.lease.news.notify_one();
        }
        reply
    }
}

/// Keeps the progress report in lease renewals consistent with the engine and the floating
/// addresses. Returns when the engine has stopped.
pub(super) async fn follow_engine(node: &Node, engine: &Handle) {
    let leases = &node.lease;
    let (mut tables, mut cell) = (leases.sent_table.subscribe(), leases.cell.changes());
    let (mut floating, mut recording) = (node.floating.subscribe(), engine.recording());
    let progress = || {
        node.state_machine
            .read_replicated(|state, _| Progress::from_state(state))
    };
    loop {
        let was_replicated = progress().is_some();
        let sent = *tables.borrow_and_update();
        let released = leases.read(Leases::released);
        if sent.is_some() && was_replicated && engine.barrier().await.is_err() {
            return;
        }
        hand_over(node, engine).await;
        let recorded = *recording.borrow_and_update();
        // Do not report a fork's progress, which is meaningless to the rest of the cluster.
        let is_of_group = sent.is_some_and(|table| {
            was_replicated && progress().is_some_and(|it| it.covers(table.progress))
        });
        let renewal = sent.filter(|_| is_of_group).map(|mut table| {
            // Omit the lease if the table changed during the barrier: a short-lived fork may have
            // installed a table with all addresses.
            table
                .lease
                .take_if(|_| tables.has_changed().unwrap_or(true));
            let last_epoch = &mut table.progress.last_epoch;
            *last_epoch = (*last_epoch).min(floating.borrow_and_update().released);
            Renewal {
                // A later version belongs to a later table, which may be that of a fork.
                recorded: recorded.filter(|it| is_at_least(table.progress.version, *it)),
                ..leases.update(|it, _| it.table_installed(table, released))
            }
        });
        if *leases.renewal.borrow() != renewal {
            leases.renewal.send_replace(renewal);
        }
        tokio::select! {
            _ = tables.changed() => {}
            _ = cell.changed() => {}
            _ = floating.changed() => {}
            Ok(()) = recording.changed(), if sent.is_some() => {}
            () = sleep(node.timing.heartbeat / 2), if sent.is_some() && !is_of_group => {}
        }
    }
}

/// Commits the connections of the addresses that the engine has given up. Call this before
/// reporting that it has, because the next owner then begins.
async fn hand_over(node: &Node, engine: &Handle) {
    let is_awaited = node.state_machine.read_replicated(|state, _| {
        let own = state.leases().lease_of(node.id);
        own.is_some_and(|it| state.leases().awaits_handover(it.epoch))
    });
    if is_awaited == Some(true)
        && let Ok(Some(handover)) = engine.take_handover().await
    {
        let command = Command::Control(handover);
        let committed = node.propose_as_member(&command, HANDOVER_TIMEOUT);
        if !matches!(timeout(HANDOVER_TIMEOUT, committed).await, Ok(Ok(_))) {
            info!(
                "moving addresses without their connections' records; they stay on their hashed servers"
            );
        }
    }
}

/// Sends the renewals. Returns when Raft has stopped.
pub(super) async fn send(node: &Node) {
    let mut metrics = node.raft.server_metrics();
    let read_members = |role: &RaftRole| {
        let members = role.membership_config.nodes();
        let members = members.map(|(id, atm)| (NodeId(*id), atm.name.clone()));
        members.collect::<Vec<_>>()
    };
    loop {
        let members = read_members(&metrics.borrow_watched());
        // Include learners, so that the lease already has their grants when they become voters.
        let sending = join_all(members.iter().map(|(id, name)| send_to(node, *id, name)));
        let differs = |role: &RaftRole| read_members(role) != members;
        tokio::select! {
            _ = sending, if !members.is_empty() => return,
            changed = metrics.wait_until(differs) => if changed.is_err() { return },
        }
    }
}

/// Sends a renewal to one member twice per heartbeat interval, and whenever the report changes.
async fn send_to(node: &Node, member: NodeId, name: &str) {
    let mut renewals = node.lease.renewal.subscribe();
    loop {
        let next = Instant::now() + node.timing.heartbeat / 2;
        let renewal = renewals.borrow_and_update().clone();
        let is_used = renewal.is_some();
        let applied = node.state_machine.read_replicated(|_, applied| applied);
        if let Some((mut renewal, applied)) = renewal.zip(applied) {
            renewal.applied = applied;
            let round = (renewal.lease, node.clock.now());
            let reply = if member == node.id {
                Some(node.reply(renewal))
            } else {
                ask(node, (member, name), renewal).await
            };
            if let Some(reply) = reply {
                let has_ages = !reply.ages.is_empty();
                node.lease
                    .update(|it, now| it.reply_received(round, member, reply, now));
                if has_ages {
                    node.lease.news.notify_one();
                }
            }
        }
        tokio::select! {
            changed = renewals.changed() => if changed.is_err() { return },
            () = sleep_until(next), if is_used => {}
        }
    }
}

async fn ask(node: &Node, (member, name): (NodeId, &str), renewal: Renewal) -> Option<Reply> {
    let request = v1::RenewRequest {
        group: node.group.clone(),
        target: member.0,
        from: node.id.0,
        start_id: renewal.start,
        lease: renewal.lease.map(|lease| lease.0),
        length_ns: age_to(renewal.length),
        last_epoch: renewal.progress.last_epoch.0,
        homes_version: renewal.progress.version,
        recorded_version: renewal.recorded,
        applied_index: renewal.applied,
        released: renewal.released.0,
        is_leaving: renewal.is_leaving,
    };
    let peer = node.peers.named(name)?;
    let response = peer.renew(request, node.timing.lease).await.ok()?;
    let set = |set: v1::NodeSet| set.ids.into_iter().map(NodeId).collect();
    let age = |age: v1::GrantAge| (Epoch(age.lease), Duration::from_nanos(age.age_ns));
    let ages = response.ages.into_iter().take(SLOTS.into());
    Some(Reply {
        voters: response.voters.into_iter().map(set).collect(),
        ages: ages.map(age).collect(),
        is_closed: response.is_closed,
    })
}
