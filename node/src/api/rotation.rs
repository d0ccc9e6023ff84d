//! Replaces the cluster's CA while the cluster runs (ADR-0048).
//!
//! Invariant: a step begins only when every host has saved the one before, except for absent hosts
//! that the operator has named. The key files are the only state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use proto::admin::v1::{LaggingHost, RotateAuthorityRequest, RotateAuthorityResponse};
use proto::join::v1::join_service_client::JoinServiceClient;
use proto::join::v1::{FollowRotationRequest, FollowRotationResponse};
use tokio::time::timeout;
use tonic::Status;
use tracing::info;
use trust::{Authority, KeyError, Stage};

use super::{Api, errors, fan_out, tokens};
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::rpc::access;
use crate::host::Caller;
use crate::real_server::plans::{HostProgress, Servers};
use crate::timing::poll_interval;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which an ATM passes its step on, until all hosts have taken it.
const FINISH_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of all hosts, compared with this ATM's key file.
struct Survey {
    own: Authority,
    names: BTreeSet<String>,
    lagging: Vec<LaggingHost>,
    /// The first ATM by name that responds and has the CA.
    first_holder: Option<String>,
    is_majority: bool,
    are_all_atms_present: bool,
}

/// Passes this ATM's step on to the other hosts, and takes the next step if they all have it.
pub(super) async fn rotate(
    api: &Api,
    request: RotateAuthorityRequest,
) -> Result<RotateAuthorityResponse, Status> {
    let node = &api.node;
    if !matches!(access::original_caller(), Some(Caller::User(_))) {
        let why = "run this on an ATM's own host: a rotation locks out every user's certificate";
        return Err(Status::failed_precondition(why));
    }
    tokens::issuing_keys(node)?;
    if !node.has_caught_up() {
        let why = "this ATM has not caught up with the others";
        return Err(errors::try_again(why));
    }
    let mut found = survey(node, &api.servers).await?;
    if let Some(unknown) = request.without.iter().find(|it| !found.names.contains(*it)) {
        return Err(Status::not_found(format!("no ATM or server {unknown}")));
    }
    let stage = found.own.stage();
    // A skipped host that has come back would reject the next step but one.
    (found.lagging).retain(|host| !(host.is_absent && request.without.contains(&host.name)));
    let may_step = found.lagging.is_empty() && request.goal > stage.0;
    if let Some(first_holder) = found.first_holder.filter(|_| may_step) {
        if !found.is_majority && !node.serves_alone() {
            let why = "this ATM cannot reach a majority of the ATMs, which would be locked out";
            return Err(Status::failed_precondition(why));
        }
        take_step(node, &found.own, &first_holder).await?;
    }
    Ok(RotateAuthorityResponse {
        stage: stage.0,
        next_goal: stage.next_end().0,
        lagging: found.lagging,
    })
}

/// Brings all hosts up to this ATM's step, until shutdown. Otherwise a host that missed the last
/// step of a rotation would go on trusting the old CA.
pub(super) async fn finish_steps(node: Arc<Node>, servers: Arc<Servers>) {
    let (mut finished, mut surveyed) = (Stage(0), None);
    let mut tick = poll_interval(&*node.clock, FINISH_INTERVAL);
    loop {
        tick.tick().await;
        let stage = node.channels.keyring().saved_stage();
        if stage <= finished || tokens::issuing_keys(&node).is_err() {
            continue;
        }
        let Ok(found) = survey(&node, &servers).await else {
            continue;
        };
        let lagging = found.lagging.iter().find(|host| !host.is_absent);
        if lagging.is_none() && found.are_all_atms_present {
            finished = stage;
        }
        // The hosts need a moment for a step that has only just begun.
        let is_old = surveyed.replace(found.own.stage()) == Some(found.own.stage());
        let late = lagging
            .filter(|_| is_old)
            .map(|it| Finding::new(&it.name, ""));
        node.local.monitor.observe(Kind::RotationLate, late);
    }
}

/// Tells all hosts of this ATM's step, and finds those that have not taken it.
async fn survey(node: &Node, servers: &Servers) -> Result<Survey, Status> {
    let keyring = node.channels.keyring();
    let own = keyring.read_authority().await;
    let own = own.map_err(Status::failed_precondition)?;
    let members = node.state_machine.members().into_values();
    let atms = BTreeSet::from_iter(members.map(|atm| atm.name));
    let replies = join_all(atms.iter().map(|atm| pass_on(node, atm, &own))).await;
    let (mut hosts, mut first_holder) = (Vec::new(), None);
    for (atm, reply) in atms.iter().zip(replies) {
        let reply = reply?;
        if reply.as_ref().is_ok_and(|it| it.has_authority) {
            first_holder.get_or_insert_with(|| atm.clone());
        }
        hosts.push((atm.clone(), reply.map(|it| (Stage(it.stage), it.error))));
    }
    let present = hosts.iter().filter(|(_, it)| it.is_ok()).count();
    // Hosts without the CA can renew only once this ATM has loaded its file.
    hosts.extend(servers.announce_stage(keyring.saved_stage()));
    let names = hosts.iter().map(|(name, _)| name.clone()).collect();
    let lagging = hosts.into_iter().filter_map(|it| compare(it, own.stage()));
    Ok(Survey {
        lagging: lagging.collect(),
        own,
        names,
        first_holder,
        is_majority: 2 * present > atms.len(),
        are_all_atms_present: present == atms.len(),
    })
}

fn compare((name, progress): HostProgress, own: Stage) -> Option<LaggingHost> {
    let (is_absent, why) = match progress {
        Ok((stage, error)) if stage == own && error.is_empty() => return None,
        Ok((stage, _)) if stage > own => (false, "it is a step ahead of this ATM".to_owned()),
        Ok((_, error)) => (false, error),
        Err(why) => (true, why),
    };
    Some(LaggingHost {
        name,
        is_absent,
        why,
    })
}

/// Installs the next step, first on `first_holder`. Of two rotations that begin at the same time,
/// that ATM accepts only one.
async fn take_step(node: &Node, own: &Authority, first_holder: &str) -> Result<(), Status> {
    let next = own.next_step().map_err(unusable)?;
    for atm in [first_holder, &node.local.name] {
        let sent = call(node, atm, offer(&next)?).await;
        sent.map_err(|it| Status::failed_precondition(format!("{atm}: {}", fan_out::reason(&it))))?;
    }
    let (who, stage) = (access::who(), next.stage().0);
    info!(target: "audit", who, request = "RotateAuthority", stage, "done");
    Ok(())
}

/// Brings an ATM up to the step of `own`. The inner error is the reason why it did not respond.
async fn pass_on(
    node: &Node,
    atm: &str,
    own: &Authority,
) -> Result<Result<FollowRotationResponse, String>, Status> {
    let request = FollowRotationRequest {
        stage: node.channels.keyring().saved_stage().0,
        ..Default::default()
    };
    // An ATM without the CA does not get even the encrypted file.
    let reply = match call(node, atm, request).await {
        Ok(reply) if reply.has_authority && reply.stage <= own.stage().0 => reply,
        reply => return Ok(reply.map_err(|status| fan_out::reason(&status))),
    };
    let offered = call(node, atm, offer(own)?).await;
    Ok(Ok(offered.unwrap_or_else(|status| {
        let error = fan_out::reason(&status);
        FollowRotationResponse { error, ..reply }
    })))
}

fn offer(authority: &Authority) -> Result<FollowRotationRequest, Status> {
    Ok(FollowRotationRequest {
        sealed_authority: authority.seal().map_err(unusable)?.into(),
        ..Default::default()
    })
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn unusable(error: KeyError) -> Status {
    Status::failed_precondition(format!("cluster.key cannot be rotated: {error}"))
}

async fn call(
    node: &Node,
    atm: &str,
    request: FollowRotationRequest,
) -> Result<FollowRotationResponse, Status> {
    if atm == node.local.name {
        return follow(node, request).await;
    }
    let mut members = node.state_machine.members().into_values();
    let member = members.find(|member| member.name == atm);
    let member = member.ok_or_else(|| Status::not_found("it is no longer a member"))?;
    let channel = (node.channels).to_admin(&node.channels.reach(atm, &member.address));
    let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut client = JoinServiceClient::new(channel);
    let reply = timeout(CALL_TIMEOUT, client.follow_rotation(request)).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded(fan_out::LATE))?;
    Ok(reply?.into_inner())
}

/// Takes the step that another ATM offers, and reports how far this ATM is.
pub(super) async fn follow(
    node: &Node,
    request: FollowRotationRequest,
) -> Result<FollowRotationResponse, Status> {
    let keyring = node.channels.keyring();
    keyring.learn_stage(Stage(request.stage));
    if !request.sealed_authority.is_empty() {
        let installed = keyring.follow(&request.sealed_authority).await;
        installed.map_err(Status::failed_precondition)?;
    }
    Ok(FollowRotationResponse {
        stage: keyring.saved_stage().0,
        has_authority: keyring.now().is_some_and(|it| it.authority().is_some()),
        error: keyring.error().unwrap_or_default(),
    })
}
