//! Handles requests about ATMs: switchover, enable, disable and forget.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use model::command::Control;
use model::health::EventKind;
use model::state::Ineligibility;
use openraft::raft::Precondition;
use proto::admin::v1;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;
use tracing::warn;

use super::commit::{author, check_revision, commit_change, refused, require_group};
use super::relay::{self, CHANGE_TIMEOUT, Leadership, no_majority, remote};
use super::{convert, errors};
use crate::cluster::Node;
use crate::cluster::raft::{force_sole_member, membership};
use crate::ha::driver::{SwitchoverError, SwitchoverRequest};
use crate::ha::moves;
use crate::timing::poll_until;

/// The time for which one call waits for a provider. It must stay below [`CHANGE_TIMEOUT`], after
/// which an ATM that relays the call gives up.
const CLAIM_WAIT: Duration = Duration::from_secs(5);

pub(super) async fn switchover(
    node: &Node,
    switchovers: &mpsc::Sender<SwitchoverRequest>,
    request: v1::SwitchoverRequest,
) -> Result<v1::SwitchoverResponse, Status> {
    let by = author(node, &request.comment)?;
    let request = v1::SwitchoverRequest {
        to: atm_name(node, &request.to),
        ..request
    };
    let leader_epoch = node.read(|state| state.leader_epoch().cloned());
    if let Some(leader_epoch) = leader_epoch.filter(|_| node.has_leader_lease()) {
        let (epoch, name) = (leader_epoch.epoch.0, leader_epoch.name);
        let is_over = (1..epoch).contains(&request.epoch);
        if name == request.to || (is_over && request.to.is_empty()) {
            // The switchover has already happened. This may be a retry after a lost response.
            let unrouted = || {
                let mut claimed = claimed_addresses(node);
                claimed.retain(|it| node.unrouted_addresses.borrow().contains(it));
                claimed
            };
            let is_routed = || node.unrouted_addresses.borrow().is_empty() || unrouted().is_empty();
            poll_until(CLAIM_WAIT, is_routed).await;
            return Ok(v1::SwitchoverResponse {
                from: name.clone(),
                to: name,
                epoch,
                elapsed_ms: 0,
                unrouted: unrouted().iter().map(IpAddr::to_string).collect(),
            });
        }
        if is_over || request.epoch > epoch {
            return Err(Status::aborted(format!(
                "the active ATM has changed in the meantime, and is now {name}; nothing was changed"
            )));
        }
    } else if request.epoch != 0 {
        // The lease may return at any moment, and the switchover would then run unchecked.
        return Err(errors::try_again(format!(
            "{} leads, but has no lease and cannot check the epoch",
            node.local.name
        )));
    }
    if node.serves_alone() && !node.is_log_stalled() {
        let why = "this ATM serves alone, so no other can take over; see `atmctl status`";
        return Err(Status::failed_precondition(why));
    }
    let begun = Instant::now();
    let (respond_to, wait) = oneshot::channel();
    let to = (!request.to.is_empty()).then_some(request.to);
    let why = format!("asked for by {by}");
    switchovers
        .send(SwitchoverRequest {
            to,
            why,
            respond_to,
        })
        .await
        .map_err(|_| errors::try_again("this ATM is shutting down"))?;
    let outcome = tokio::time::timeout(CHANGE_TIMEOUT, wait).await;
    let outcome = outcome
        .map_err(|_| Status::deadline_exceeded("the switchover is still under way"))?
        .map_err(|_| Status::unavailable("this ATM is shutting down"))?;
    // With a hung disk, this ATM never applies the epoch of its successor.
    if let Err(SwitchoverError::Lost(to)) = &outcome
        && let Leadership::Other(leader) = relay::leadership(node)
        && leader.name == *to
    {
        // The active ATM answers a request for itself with its epoch.
        let again = v1::SwitchoverRequest {
            to: to.clone(),
            ..Default::default()
        };
        let call = leader.relay(again, CHANGE_TIMEOUT, remote!(switchover));
        if let Ok(done) = call.await {
            return Ok(v1::SwitchoverResponse {
                from: node.local.name.clone(),
                elapsed_ms: convert::millis(begun.elapsed()),
                ..done.into_inner()
            });
        }
    }
    let done = outcome.map_err(|error| switchover_status(&error))?;
    moves::await_default_group(node, &done.to).await;
    Ok(v1::SwitchoverResponse {
        from: done.from,
        to: done.to,
        epoch: done.epoch.0,
        elapsed_ms: convert::millis(done.elapsed),
        unrouted: claimed_addresses(node)
            .iter()
            .map(IpAddr::to_string)
            .collect(),
    })
}

/// Returns the addresses that follow the active ATM and have a `Claim` line.
fn claimed_addresses(node: &Node) -> Vec<IpAddr> {
    node.read(|state| {
        let floating = model::floating::addresses(state).into_iter();
        let claimed = floating
            .filter(|it| it.claim.is_some())
            .map(|it| it.address);
        let claimed = BTreeSet::from_iter(claimed);
        let groups = state.address_groups().into_iter();
        let addresses = groups
            .filter(|it| it.is_default())
            .flat_map(|it| it.addresses);
        addresses.filter(|it| claimed.contains(it)).collect()
    })
}

fn switchover_status(error: &SwitchoverError) -> Status {
    let why = error.to_string();
    match error {
        SwitchoverError::Unknown(..) => Status::not_found(why),
        SwitchoverError::WouldReturn(..) | SwitchoverError::Ineligible(..) => {
            errors::with_reason(proto::NOT_ELIGIBLE, why)
        }
        SwitchoverError::NotActive
        | SwitchoverError::AlreadyActive(_)
        | SwitchoverError::Unreachable(_)
        | SwitchoverError::Behind(..)
        | SwitchoverError::NoQuorum
        | SwitchoverError::NoSuccessor => Status::failed_precondition(why),
        SwitchoverError::Lost(_) | SwitchoverError::NotCommitted(_) => Status::aborted(why),
    }
}

pub(super) async fn forget_atm(
    node: &Node,
    request: v1::ForgetAtmRequest,
) -> Result<v1::ForgetAtmResponse, Status> {
    let by = author(node, &request.comment)?;
    let name = atm_name(node, &request.name);
    let is_alone = node.serves_alone();
    check_revision(node, request.expected_revision).await?;
    let (member, voters, is_pair, at) = {
        let members = membership(&node.raft);
        let mut nodes = members.nodes();
        let named = nodes.find(|(_, atm)| atm.name == name);
        let member = named.map(|(id, atm)| (*id, atm.incarnation.clone()));
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        (
            member,
            voters,
            members.nodes().count() == 2,
            *members.log_id(),
        )
    };
    let Some((member, incarnation)) = member else {
        return Err(match node.peers.named(&name) {
            Some(_) => Status::not_found(format!("{name} is not a member, and may already join")),
            None => no_such_atm(node, &name),
        });
    };
    // An ATM that responds still has its data directory, so it must keep its vote.
    let other = node.peers.named(&name);
    let hello = match &other {
        Some(other) => node.query_peer(other).await.ok(),
        None => None,
    };
    if name == node.local.name || hello.is_some_and(|hello| hello.node == member) {
        return Err(Status::failed_precondition(format!(
            "{name} is running with its data directory; stop it first"
        )));
    }
    // Demote the member to a non-voter, so that an ATM with a new data directory may replace it.
    let left: BTreeSet<u64> = voters.iter().copied().filter(|id| *id != member).collect();
    if is_alone && !is_pair {
        require_group(node)?;
    } else if is_alone {
        force_out(node, (member, &name), request.force).await?;
    } else if left != voters {
        let precondition = Precondition::LastMembershipLogId {
            last_membership_log_id: at,
        };
        let change = node
            .raft
            .change_membership_if(left.clone(), true, [precondition]);
        match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                // The membership task finishes any joint configuration, and may have been first.
                let wait = node.raft.wait(Some(node.timing.lease));
                let finished = wait.voter_ids(left, "forget").await;
                finished.map_err(|_| errors::try_again(error.to_string()))?;
            }
            Err(_) => {
                return Err(Status::deadline_exceeded("no quorum committed it in time"));
            }
        }
    }
    let text = format!("{name}, by {by}");
    let kind = EventKind::AtmForgotten;
    node.record_event(kind, text);
    Ok(v1::ForgetAtmResponse { name, incarnation })
}

/// Removes the other ATM of a pair while this one serves alone, and waits until the fork is merged.
async fn force_out(node: &Node, (member, name): (u64, &str), force: bool) -> Result<(), Status> {
    if node.tie_breaker().is_some_and(|it| it.hears_peer) {
        return Err(Status::failed_precondition(format!(
            "{name} was running a moment ago, because its ARP frames arrive: open the Peer port, \
             or stop it and try again"
        )));
    } else if !force {
        return Err(Status::failed_precondition(format!(
            "this ATM serves alone, and has no majority without {name}: if that ATM is gone for \
             good, and not just cut off, run `atmctl atm forget {name} --force`"
        )));
    }
    warn!(atm = name, "removing the other ATM without a quorum");
    let forced = force_sole_member(&node.raft, &node.store, member);
    let late = || Status::deadline_exceeded("the removal is still under way; see `atmctl status`");
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let forced = tokio::time::timeout_at(deadline, forced)
        .await
        .map_err(|_| late())?;
    forced.map_err(errors::try_again)?;
    let is_merged = poll_until(deadline - Instant::now(), || !node.serves_alone()).await;
    is_merged.then_some(()).ok_or_else(late)
}

/// Lets this ATM take over by the tie-breaker, if `request` enables it and no quorum could commit
/// that. The request is then applied to the fork, like any change while alone (ADR-0031).
pub(super) async fn take_over_to_enable(
    node: &Node,
    request: &v1::SetAtmStateRequest,
) -> Result<(), Status> {
    let name = &node.local.name;
    let bar = node.read(|state| state.ineligibility(name));
    let enables_itself = request.enabled && atm_name(node, &request.name) == *name;
    let is_disabled = matches!(bar, Some(Ineligibility::Disabled(_)));
    if !(enables_itself && is_disabled && node.tie_breaker().is_some()) {
        return Ok(());
    }
    let Some(why) = no_majority(node, &node.query_peers().await) else {
        return Ok(());
    };
    // A request that will be refused must cause no takeover.
    author(node, &request.comment)?;
    if request.expected_revision != 0 {
        let checked = node.read(|state| state.check_revision(request.expected_revision));
        checked.map_err(refused)?;
    }
    let _enabling = node.local.enabling.lock().await;
    let is_taken = poll_until(CHANGE_TIMEOUT, || node.serves_alone()).await;
    is_taken.then_some(()).ok_or_else(|| {
        Status::failed_precondition(format!(
            "{name} stays disabled: it cannot take over alone (see `atmctl status`), and {why}"
        ))
    })
}

pub(super) async fn set_atm_state(
    node: &Node,
    switchovers: &mpsc::Sender<SwitchoverRequest>,
    request: v1::SetAtmStateRequest,
) -> Result<v1::SetAtmStateResponse, Status> {
    let name = atm_name(node, &request.name);
    let change = Control::SetAtmState {
        name: name.clone(),
        enabled: request.enabled,
        by: author(node, &request.comment)?,
        at_ms: node.unix_ms(),
    };
    let change = change.at_revision(request.expected_revision);
    let (is_new, _) = commit_change(node, change, "no quorum committed it in time").await?;
    let is_active = name == node.local.name && node.has_leader_lease();
    if !request.enabled && is_active {
        // The operator will probably restart this ATM next, so switch over before responding. The
        // controller may already have started a switchover.
        let _done = switchover(node, switchovers, v1::SwitchoverRequest::default()).await;
    }
    if !request.enabled && !moves::await_vacated(node, &name).await {
        return Err(Status::deadline_exceeded(format!(
            "{name} is disabled, but its addresses have not moved yet; see `atmctl status`"
        )));
    }
    Ok(v1::SetAtmStateResponse {
        forwards: node.read(|state| state.node_leases().any(|lease| lease.name == name)),
        name,
        unchanged: !is_new,
    })
}

fn no_such_atm(node: &Node, name: &str) -> Status {
    let peers = node.peers.now();
    let peers = peers.iter().map(|other| other.name.as_str());
    let all: Vec<&str> = peers.chain([node.local.name.as_str()]).collect();
    Status::not_found(format!(
        "no ATM named {name} in the cluster (there are: {})",
        all.join(", ")
    ))
}

fn atm_name(node: &Node, given: &str) -> String {
    let peers = node.peers.now();
    let peers = peers.iter().map(|other| other.name.as_str());
    convert::expand_name(given, peers.chain([node.local.name.as_str()]))
}
