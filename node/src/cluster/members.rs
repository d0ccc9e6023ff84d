//! Executes the membership changes that [`failover::members`] plans. The leader moves the Raft
//! cluster towards the current configuration, one step at a time.
//!
//! Invariant: two leaders cannot both change the same membership, because each step is conditional
//! on the log ID of the membership entry that it replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use failover::members::{MemberStatus, MembershipStep, MembershipView, PeerAddr};
use model::health::EventKind;
use model::ids::NodeId;
use model::planted::{self, Bug};
use model::state::Ineligibility;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, Instant as _, ServerState};
use tracing::{debug, info, warn};

use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::raft::{Atm, LogId, matched, membership, voters};
use crate::cluster_file::{peer_addrs, peer_addrs_of};
use crate::timing::{TICK, next_poll};

/// The interval between two membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A step that is not committed within this time is planned again.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of entries by which a member may lag and still be considered caught up. A leader
/// writes about this many in one or two heartbeats.
const LAG_MAX: u64 = 64;

type Changes = ChangeMembers<u64, Atm>;

/// Tracks the membership, and changes it while this ATM leads. Runs until shutdown.
pub(crate) async fn run(node: Arc<Node>) {
    let node = &*node;
    let (mut voted, mut states) = (false, node.state_machine.watch());
    loop {
        let votes = membership(&node.raft).voter_ids().any(|id| id == node.id.0);
        if votes != voted {
            voted = votes;
            let does = if votes {
                "is now a voter"
            } else {
                "is no longer a voter"
            };
            info!("this ATM {does}");
        }
        let wanted = node.read_group(|state| peer_addrs(state, node.peer_port));
        update_peers(node, &wanted);
        update_permission(node, &wanted);
        let (is_blocked, notice) = match read_view(node, wanted) {
            Some((view, at)) => {
                node.local.stops.release(&view);
                let next = view.next_step();
                let is_blocked = matches!(next, MembershipStep::Blocked(_));
                (is_blocked, step(node, &view, next, at).await)
            }
            None => (false, None),
        };
        node.local
            .is_membership_blocked
            .store(is_blocked, Ordering::Relaxed);
        let is_calm = notice.is_none() && votes && node.local.waiting().is_empty();
        node.local.monitor.set(Kind::MembersChanging, notice);
        let pause = if is_calm { TICK } else { CHECK_INTERVAL };
        tokio::select! {
            () = next_poll(&*node.clock, pause) => {}
            Ok(()) = states.changed() => {}
            // The stop waits for the voters' answers, and the next heartbeat may be far off.
            () = node.local.stops.asked() => drop(node.raft.trigger().heartbeat().await),
        }
    }
}

/// Sets the peer list to the configured ATMs plus any members whose removal is pending.
fn update_peers(node: &Node, wanted: &[PeerAddr]) {
    let members = node.state_machine.members().into_iter();
    let members = members.filter(|(id, _)| *id != node.id.0);
    let members = members.map(|(_, atm)| atm.peer_addr());
    let local = &node.local;
    if local.is_registered() {
        local.new_addresses.follow(wanted);
    }
    let new = peer_addrs_of(local.new_addresses.get(), node.peer_port);
    let known: Vec<PeerAddr> = new.iter().chain(wanted).cloned().chain(members).collect();
    if !wanted.is_empty() || !new.is_empty() {
        node.channels.set_addresses(known.iter().cloned());
    }
    let peers = known
        .into_iter()
        .filter(|peer_addr| peer_addr.name != node.local.name);
    // Keep the peers from the configuration file until the replicated state contains a
    // configuration or another member.
    let peers: Vec<PeerAddr> = peers
        .map(|peer_addr| PeerAddr {
            address: node.channels.reach(&peer_addr.name, &peer_addr.address),
            ..peer_addr
        })
        .collect();
    if !peers.is_empty() || node.read_group(|state| state.current().is_some()) {
        node.peers.set(peers);
    }
}

/// Tells the monitor whether this ATM is allowed to become active.
fn update_permission(node: &Node, wanted: &[PeerAddr]) {
    // Read the fork, if any, because an operator may have enabled this ATM there.
    let bar = node.read(|state| state.ineligibility(&node.local.name));
    let bar = bar.map(|bar| bar.to_string());
    let members = node.state_machine.members();
    let peer_addr = members.get(&node.id.0).map(Atm::peer_addr);
    let has_place =
        |peer_addr: &PeerAddr| wanted.iter().any(|wanted| wanted.name == peer_addr.name);
    let leaves = peer_addr.is_some_and(|peer_addr| !wanted.is_empty() && !has_place(&peer_addr));
    let why = bar
        .or_else(|| leaves.then(|| "it leaves the group".to_owned()))
        .or_else(|| {
            let why = if wanted.is_empty() {
                "it is a witness"
            } else {
                "it was started as a witness: restart its atmd"
            };
            node.is_portless.then(|| why.to_owned())
        });
    node.local.monitor.set(Kind::Ineligible, why);
}

/// Returns the planner's input and the log ID of the current membership entry. Returns `None`
/// if this ATM is not the leader, has no configuration, or has a change in progress.
fn read_view(node: &Node, wanted: Vec<PeerAddr>) -> Option<(MembershipView, Option<LogId>)> {
    let bar = node.read_group(|state| state.ineligibility(&node.local.name));
    let is_witness = bar == Some(Ineligibility::Witness);
    let owners: BTreeSet<NodeId> = node.read_group(|state| {
        let alone = state.leases().ownerships().filter(|(_, it)| !it.is_ecmp);
        let leases = alone.flat_map(|(_, it)| {
            let former = it.moving.iter().flat_map(|moving| &moving.waits_for);
            it.owner.iter().chain(former)
        });
        let leases = leases.filter_map(|lease| state.leases().node_lease(*lease));
        leases.map(|lease| lease.node).collect()
    });
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let leads = metrics.state == ServerState::Leader && metrics.vote.is_committed();
    let membership = &metrics.membership_config;
    let at = *membership.log_id();
    if !leads || wanted.is_empty() || at > metrics.last_applied {
        return None;
    }
    let last = metrics.last_log_index.unwrap_or(0);
    let has_contact = |id: &u64| {
        let within = node.timing.election_max;
        let heartbeats = metrics.heartbeat.as_ref();
        let answered = heartbeats.and_then(|known| known.get(id).copied().flatten());
        answered.is_some_and(|at| at.elapsed() < within)
            && node.lease.has_synced_ack(NodeId(*id), within)
    };
    let known: BTreeSet<&str> = membership
        .nodes()
        .map(|(_, atm)| atm.incarnation.as_str())
        .collect();
    let waiting = node.local.waiting().into_iter();
    let waiting = waiting.filter(|(_, incarnation)| !known.contains(incarnation.as_str()));
    let waiting: BTreeSet<String> = waiting.map(|(name, _)| name).collect();
    let damaged = waiting.iter();
    let damaged = damaged.filter(|name| node.local.replaces_damaged(name));
    let damaged = damaged.cloned().collect();
    // An ATM that changes its address remains the same member. A new data directory under the
    // same name replaces it only if the old one was damaged, or an operator declares it lost.
    let peer_addr = |atm: &Atm| {
        let moved = wanted.iter().find(|peer_addr| peer_addr.name == atm.name);
        moved.cloned().unwrap_or_else(|| atm.peer_addr())
    };
    let (stops, now) = (&node.local.stops, node.clock.now());
    let roll_call = stops.roll_call(metrics.vote.leader_id().term, now);
    let members = membership.nodes().map(|(id, atm)| {
        let is_me = *id == node.id.0;
        let member = MemberStatus {
            peer_addr: peer_addr(atm),
            reachable: is_me || has_contact(id),
            caught_up: is_me || matched(&metrics, *id).is_some_and(|at| at + LAG_MAX >= last),
            is_stopping: (is_me && stops.is_own()) || roll_call.stopping.contains(&NodeId(*id)),
            has_answered: is_me
                || node
                    .lease
                    .read(|it| it.has_synced(NodeId(*id), roll_call.since)),
            owns_address: owners.contains(&NodeId(*id)),
        };
        (NodeId(*id), member)
    });
    let members = members.collect();
    let view = MembershipView {
        me: node.id,
        wanted,
        members,
        voters: voters(membership),
        waiting,
        damaged,
        is_witness,
        awaits_answers: roll_call.is_open(now),
    };
    Some((view, at))
}

/// Performs the next membership step. Returns a notice for operators, if there is one.
async fn step(
    node: &Node,
    view: &MembershipView,
    next: MembershipStep,
    at: Option<LogId>,
) -> Option<String> {
    let name = |id: &NodeId| {
        let member = view.members.get(id);
        member.map_or_else(
            || format!("node {id}"),
            |member| member.peer_addr.name.clone(),
        )
    };
    let (changes, what, event): (Changes, String, Option<(EventKind, String)>) = match next {
        MembershipStep::Idle => return lost_directory(view),
        MembershipStep::Wait(why) | MembershipStep::Blocked(why) => return Some(why),
        MembershipStep::Admit(peer_addr) => {
            let incarnation = node.local.waiting().remove(&peer_addr.name)?;
            let id = next_node_id(node, view);
            let atm = Atm::new(&peer_addr, incarnation);
            let changes = ChangeMembers::AddNodes(BTreeMap::from([(id.0, atm)]));
            (changes, format!("{peer_addr} admitted as node {id}"), None)
        }
        MembershipStep::SetVoters(next) => {
            let before = view.voters.iter().flatten().copied().collect();
            let new = next.difference(&before).next().copied();
            // A leader that has finished its own demotion promotes itself like any learner.
            if let Some(new) = new.filter(|id| *id != node.id)
                && !planted::is(Bug::PromotedTooEarly)
                && !has_applied(node, new, &name(&new)).await
            {
                return Some(format!("{} is catching up with the log", name(&new)));
            }
            let old = || before.difference(&next);
            let mut what = Vec::new();
            what.extend(new.map(|id| format!("{} votes", name(&id))));
            what.extend(old().map(|id| {
                let does = match view.members.get(id) {
                    Some(member) if member.is_stopping => "stops",
                    Some(member) if view.is_wanted(member) => "does not respond",
                    Some(_) | None => "leaves",
                };
                format!("{} {does}", name(id))
            }));
            let damaged = old().map(name).find(|name| view.damaged.contains(name));
            let forgotten = damaged.map(|name| {
                let text = format!("{name}, because its data directory was damaged");
                (EventKind::AtmForgotten, text)
            });
            let event = new
                .map(|id| (EventKind::AtmJoined, name(&id)))
                .or(forgotten);
            let ids = next.into_iter().map(|id| id.0).collect();
            let changes = ChangeMembers::ReplaceAllVoters(ids);
            (changes, what.join(", "), event)
        }
        MembershipStep::Finish => {
            let changes = ChangeMembers::AddVoterIds(BTreeSet::new());
            (changes, "finished an interrupted change".to_owned(), None)
        }
        MembershipStep::Remove(id) => {
            let event = Some((EventKind::AtmLeft, name(&id)));
            let changes = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
            (changes, format!("{} has left", name(&id)), event)
        }
    };
    let precondition = Precondition::LastMembershipLogId {
        last_membership_log_id: at,
    };
    let change = node
        .raft
        .change_membership_if(changes, true, [precondition]);
    let patience = if planted::is(Bug::HalfDoneChange) {
        Duration::from_millis(5)
    } else {
        STEP_TIMEOUT
    };
    match tokio::time::timeout(patience, change).await {
        Ok(Ok(_)) => {
            info!("membership changed: {what}");
            if let Some((kind, text)) = event {
                node.record_event(kind, text);
            }
        }
        Ok(Err(error)) => debug!(%error, what, "membership change failed; retrying"),
        Err(_) => warn!(what, "membership change timed out; retrying"),
    }
    None
}

/// Returns a node ID that has never been used in this cluster.
fn next_node_id(node: &Node, view: &MembershipView) -> NodeId {
    if planted::is(Bug::NumberReused) {
        let free = |id: &NodeId| !view.members.contains_key(id);
        return (1..).map(NodeId).find(free).unwrap_or_default();
    }
    let last = view.members.last_key_value().map_or(0, |(id, _)| id.0);
    let next = node.read_group(|state| state.roster().next_node());
    next.max(NodeId(last + 1))
}

/// Asks a member whether it has applied as many log entries as this ATM, allowing for the usual
/// lag.
async fn has_applied(node: &Node, member: NodeId, name: &str) -> bool {
    let applied = node.state_machine.read_at(|_, applied| applied);
    let Some(other) = node.peers.named(name) else {
        return false;
    };
    let response = node.query_peer(&other).await;
    // Check the node ID, because an ATM with a new data directory may respond under the same
    // name. Check `is_stopping`, because a restarted leader may have missed the member's
    // shutdown announcement.
    response.is_ok_and(|response| {
        response.node == member.0
            && !response.is_stopping
            && response.applied_index + LAG_MAX >= applied
    })
}

/// Returns a notice if an unreachable member is asking to join with a new data directory.
fn lost_directory(view: &MembershipView) -> Option<String> {
    let mut silent = view.members.values().filter(|member| !member.reachable);
    let lost = silent.find(|member| view.waiting.contains(&member.peer_addr.name))?;
    let name = &lost.peer_addr.name;
    Some(format!(
        "{name} has come with another data directory: move the old one back or, if it is lost, run `atmctl atm forget {name}`"
    ))
}
