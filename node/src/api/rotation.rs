//! Replaces the cluster's CA while the cluster runs (ADR-0048).
//!
//! Invariant: a step begins only when every host has saved the one before, except for the hosts that
//! the operator has named. The key files are the only state, so any ATM with the CA can continue.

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
use crate::cluster::rpc::access;
use crate::host::Caller;
use crate::real_server::plans::HostProgress;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Passes this ATM's step on to the other hosts, and takes the next step if they all have it.
pub(super) async fn rotate(
    api: &Api,
    request: RotateAuthorityRequest,
) -> Result<RotateAuthorityResponse, Status> {
    let node = &api.node;
    if !matches!(access::original_caller(), Some(Caller::User(_))) {
        let why = "run this on an ATM's own host: a rotation locks out every user's key";
        return Err(Status::failed_precondition(why));
    }
    tokens::issuing_keys(node)?;
    if !node.has_caught_up() {
        return Err(errors::try_again(
            "this ATM has not caught up with the others",
        ));
    }
    let own = node.channels.keyring().read_authority().await;
    let own = own.map_err(Status::failed_precondition)?;
    let stage = own.stage();
    let mut atms = Vec::from_iter(node.state_machine.members().into_values());
    atms.sort_by(|one, other| one.name.cmp(&other.name));
    // Hosts without the CA can renew only once this ATM has loaded its file.
    let loaded = node.channels.keyring().saved_stage();
    let mut servers = api.status.servers.announce_stage(loaded);
    let is_known = |name: &&String| {
        atms.iter().any(|atm| atm.name == **name) || servers.iter().any(|(it, _)| it == *name)
    };
    if let Some(unknown) = request.without.iter().find(|name| !is_known(name)) {
        return Err(Status::not_found(format!("no ATM or server {unknown}")));
    }
    atms.retain(|atm| atm.name == node.local.name || !request.without.contains(&atm.name));
    servers.retain(|(name, _)| !request.without.contains(name));

    let replies = atms.iter().map(|atm| pass_on(node, &atm.name, &own));
    let replies = join_all(replies).await;
    let mut hosts = Vec::new();
    let mut first_holder = None;
    for (atm, reply) in atms.iter().zip(replies) {
        let reply = reply?;
        if reply.as_ref().is_ok_and(|it| it.has_authority) {
            first_holder.get_or_insert(&atm.name);
        }
        hosts.push((
            atm.name.clone(),
            reply.map(|it| (Stage(it.stage), it.error)),
        ));
    }
    hosts.extend(servers);
    let lagging = find_lagging(hosts, stage)?;
    let may_step = lagging.is_empty() && request.goal > stage.0;
    if let Some(first_holder) = first_holder.filter(|_| may_step) {
        take_step(node, &own, first_holder).await?;
    }
    Ok(RotateAuthorityResponse {
        stage: stage.0,
        next_goal: stage.next_end().0,
        lagging,
    })
}

fn find_lagging(hosts: Vec<HostProgress>, own: Stage) -> Result<Vec<LaggingHost>, Status> {
    let mut lagging = Vec::new();
    for (name, progress) in hosts {
        let (is_absent, why) = match progress {
            Ok((stage, _)) if stage == own => continue,
            Ok((stage, _)) if stage > own => {
                return Err(Status::failed_precondition(format!(
                    "{name} is ahead of this ATM in a rotation: continue it on the first ATM by name"
                )));
            }
            Ok((_, error)) => (false, error),
            Err(why) => (true, why),
        };
        lagging.push(LaggingHost {
            name,
            is_absent,
            why,
        });
    }
    Ok(lagging)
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
    match call(node, atm, offer(own)?).await {
        Ok(reply) => Ok(Ok(reply)),
        Err(status) if reply.stage < own.stage().0 => {
            let error = fan_out::reason(&status);
            Ok(Ok(FollowRotationResponse { error, ..reply }))
        }
        Err(status) => Ok(Err(fan_out::reason(&status))),
    }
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
    let channel = (node.channels).to_peer(&node.channels.reach(atm, &member.address));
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
