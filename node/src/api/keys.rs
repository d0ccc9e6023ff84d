//! Revokes certificates, and keeps them revoked across restarts and clusters (ADR-0021).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::access::revoked::RevokedKey;
use model::command::Control;
use proto::admin::v1;
use tokio::time::timeout;
use tonic::{Code, Request, Status};

use super::commit::{author, await_linearizable, check_comment, commit_change};
use super::errors;
use super::relay::{self, READ_TIMEOUT, remote};
use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::rpc::{access, channels};
use crate::host::Caller;
use crate::timing::next_poll;

const LATE: &str = "no quorum committed it in time; it may still take effect: see `atmctl events`";

/// The interval between comparisons of this host's revocations with the cluster's.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Revokes a certificate permanently, by its serial number. Returns once every reachable ATM
/// refuses it and has saved the revocation.
pub(super) async fn revoke_key(
    node: &Node,
    request: v1::RevokeKeyRequest,
) -> Result<v1::RevokeKeyResponse, Status> {
    let Some(serial) = trust::parse_serial(&request.serial) else {
        let why = "1 to 40 hexadecimal digits, as `atmctl pki show` prints them";
        return Err(errors::invalid_field("serial", why));
    };
    if !node.raft.is_leader() && !node.serves_alone() {
        return await_revocation(node, &serial).await;
    }
    let key = RevokedKey {
        holder: check_comment("subject", &request.subject)?.to_owned(),
        until_ms: match request.until_unix_ms {
            0 => u64::MAX,
            until_ms => until_ms,
        },
        by: author(node, &request.comment)?,
        at_ms: node.unix_ms(),
    };
    let change = Control::Revoke { serial, key }.at_revision(request.expected_revision);
    let (changed, index) = commit_change(node, change, LATE).await?;
    let request = v1::RevokeKeyRequest {
        expected_revision: 0,
        ..request
    };
    // Use this ATM's own identity for these calls, because the caller may have just revoked their
    // own certificate.
    let others = access::on_behalf_of(&node.local.name, None, await_others(node, &request));
    tokio::join!(save_revocations(node), others);
    Ok(v1::RevokeKeyResponse { changed, index })
}

/// Handles a revocation on a backup: waits until it is applied here, and saves it.
async fn await_revocation(node: &Node, serial: &str) -> Result<v1::RevokeKeyResponse, Status> {
    let mut state_watches = node.state_machine.watch();
    let applied_at = || {
        let machine = &node.state_machine;
        machine.read_at(|state, index| state.revoked().contains_key(serial).then_some(index))
    };
    let applied =
        async { while applied_at().is_none() && state_watches.changed().await.is_ok() {} };
    let _late = timeout(READ_TIMEOUT, applied).await;
    let index = applied_at().ok_or_else(|| errors::try_again("the leader has changed"))?;
    save_revocations(node).await;
    let changed = false;
    Ok(v1::RevokeKeyResponse { changed, index })
}

/// Waits until the other members have applied and saved a committed revocation. A member that does
/// not respond in time learns of it when it catches up.
async fn await_others(node: &Node, request: &v1::RevokeKeyRequest) {
    let members = node.state_machine.members().into_values();
    let others = members.filter(|atm| atm.name != node.local.name);
    let calls = others.map(|atm| async move {
        let address = node.channels.reach(&atm.name, &atm.address);
        let mut client = channels::admin_client(node.channels.to_admin(&address).ok()?);
        let call = client.revoke_key(relay::relayed_request(request.clone(), READ_TIMEOUT));
        timeout(READ_TIMEOUT, call).await.ok()
    });
    join_all(calls).await;
}

/// Checks on the leader that the current caller's certificate is not revoked. A new or deposed
/// leader may not have applied every acknowledged revocation, so this first waits for a quorum.
pub(super) async fn confirm_caller(node: &Node) -> Result<(), Status> {
    let caller = access::original_caller();
    let Some(caller @ Caller::Certified(.., issued)) = &caller else {
        return Ok(());
    };
    await_linearizable(node).await?;
    if node.read(|state| state.revoked().contains_key(&issued.serial)) {
        return Err(Status::unauthenticated(access::revoked(caller)));
    }
    Ok(())
}

/// Keeps this host's revocations in sync with the cluster's, until shutdown.
pub(super) async fn keep_revocations(node: Arc<Node>) {
    let mut state_watches = node.state_machine.watch();
    let copy = async {
        copy_revocations(&node);
        while state_watches.changed().await.is_ok() {
            copy_revocations(&node);
        }
    };
    let restore = async {
        loop {
            if node.has_caught_up() {
                let restored = restore_revocations(&node);
                let refusal = access::on_behalf_of(&node.local.name, None, restored).await;
                node.local.monitor.set(Kind::RevocationRefused, refusal);
            }
            next_poll(&*node.clock, RESTORE_INTERVAL).await;
        }
    };
    tokio::join!(copy, restore);
}

/// Copies the cluster's revocations to the keyring.
fn copy_revocations(node: &Node) {
    let keyring = node.channels.keyring();
    node.read(|state| {
        for (serial, key) in state.revoked() {
            keyring.revoke(serial, &key.holder, key.until_ms);
        }
    });
}

async fn save_revocations(node: &Node) {
    copy_revocations(node);
    // The keyring retries a failed write, and reports it in a notice.
    let _reported = node.channels.keyring().save().await;
}

/// Commits the revocations that this host saved in an earlier cluster or while serving alone.
/// Returns a notice if the cluster rejects one.
async fn restore_revocations(node: &Node) -> Option<String> {
    let mut notice = None;
    for (serial, revocation) in node.channels.keyring().revoked().iter() {
        // Do not restore expired entries, which the cluster may have dropped to free capacity.
        if node.read(|state| state.revoked().contains_key(serial))
            || revocation.until_ms <= node.unix_ms()
        {
            continue;
        }
        let request = Request::new(v1::RevokeKeyRequest {
            expected_revision: 0,
            serial: serial.clone(),
            subject: revocation.holder.clone(),
            until_unix_ms: revocation.until_ms,
            comment: "revoked in an earlier group".to_owned(),
        });
        let here = |message| revoke_key(node, message);
        let Err(status) = relay::at_leader(node, request, remote!(revoke_key), here).await else {
            continue;
        };
        if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
            break;
        }
        let (name, why) = (&node.local.name, status.message());
        notice = Some(format!(
            "{name} cannot revoke the certificate {serial} again: {why}"
        ));
    }
    notice
}
