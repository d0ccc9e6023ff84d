//! Confirmed commits: a new configuration is reverted unless an operator confirms it in time.

use std::sync::Arc;
use std::time::Duration;

use model::command::Control;
use model::ids::ConfigNumber;
use model::state::State;
use proto::admin::v1;
use tokio::time::sleep;
use tonic::Status;

use super::commit::{author, commit_change};
use crate::cluster::Node;

/// The pause between attempts to revert. Every ATM tries, but only the leader succeeds.
const RETRY: Duration = Duration::from_millis(500);

pub(super) async fn confirm_config(
    node: &Node,
    request: v1::ConfirmConfigRequest,
) -> Result<v1::ConfirmConfigResponse, Status> {
    let by = author(node, "")?;
    let changed = end_confirmed_commit(node, ConfigNumber(request.version), Some(by)).await?;
    Ok(v1::ConfirmConfigResponse { changed })
}

pub(super) fn unconfirmed(node: &Node, state: &State) -> Option<v1::PendingConfirmation> {
    let (confirmed_commit, (number, version)) = (
        state.confirmed_commit()?,
        state.versions().last_key_value()?,
    );
    // A slow clock must not extend the time allowed for confirmation.
    let now = node.unix_ms().max(version.at_ms);
    Some(v1::PendingConfirmation {
        version: number.0,
        reverts_to: confirmed_commit.reverts_to.0,
        left_ms: confirmed_commit.until_ms.saturating_sub(now),
    })
}

/// Reverts every version that is not confirmed in time. Never returns.
pub(crate) async fn revert_unconfirmed(node: Arc<Node>) {
    let mut state_watches = node.state_machine.watch();
    loop {
        let version = state_watches.borrow_and_update().config;
        let confirmed_commit = || node.read(|state| unconfirmed(&node, state));
        let revert = async {
            sleep(Duration::from_millis(
                confirmed_commit().map_or(0, |confirmed_commit| confirmed_commit.left_ms),
            ))
            .await;
            while confirmed_commit().is_some() {
                let _tried_again = end_confirmed_commit(&node, version, None).await;
                sleep(RETRY).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = revert => {}
            _ = state_watches.wait_for(|state_watch| state_watch.config != version) => {}
        }
    }
}

async fn end_confirmed_commit(
    node: &Node,
    version: ConfigNumber,
    confirmed_by: Option<String>,
) -> Result<bool, Status> {
    let end = Control::EndConfirmedCommit {
        version,
        confirmed_by,
        at_ms: node.unix_ms(),
    };
    let late = "no quorum committed it in time; it may still be committed: see atmctl status";
    Ok(commit_change(node, end, late).await?.0)
}
