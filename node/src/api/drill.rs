//! Stops the active ATM for a failover drill.
//!
//! To the other ATMs, a stopped process looks like a crashed one, and it fences itself first. So
//! the takeover that follows has no code of its own.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use model::command::Control;
use model::health::EventKind;
use proto::DRILL_SILENCE;
use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use tonic::Status;
use tracing::{info, warn};

use super::commit::{author, commit};
use super::{Api, errors};

/// The time for the response to leave, and for the backups to learn that the event is committed.
const DELAY_MS: u64 = 500;

pub(super) async fn start(
    api: &Api,
    request: v1::StartDrillRequest,
) -> Result<v1::StartDrillResponse, Status> {
    let (node, name) = (&api.node, &api.node.local.name);
    let by = author(node, &request.comment)?;
    let silence = Duration::from_millis(request.silence_ms);
    if !DRILL_SILENCE.contains(&silence) {
        let (least, most) = DRILL_SILENCE.into_inner();
        let bounds = format!("from {} to {}", least.as_millis(), most.as_millis());
        return Err(errors::invalid_field("silence_ms", &bounds));
    }
    let turn = Arc::clone(&api.drill_turn).try_lock_owned();
    let turn = turn.map_err(|_busy| Status::aborted("another drill is about to begin"))?;
    let assessment = api.status().await.assessment.unwrap_or_default();
    if assessment.level() != Level::Ok {
        let why = format!(
            "a drill needs a cluster that is OK; it is {}",
            assessment.line()
        );
        return Err(Status::failed_precondition(why));
    } else if request.atm != *name {
        return Err(Status::aborted(format!(
            "another ATM is active now: {name}"
        )));
    }
    let event = Control::Note {
        at_ms: node.unix_ms(),
        kind: EventKind::Drill,
        text: format!("{name} falls silent for {silence:?}, by {by}"),
    };
    commit(
        node,
        event,
        "no quorum committed the event in time; no ATM was stopped",
    )
    .await?;
    warn!(?silence, by, "drill: this ATM falls silent");
    let (node, host) = (Arc::clone(node), Arc::clone(&api.node.host));
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(DELAY_MS)).await;
        // After a switchover, another drill could stop the new active ATM at the same time.
        let paused = match node.has_leader_lease() {
            // Otherwise the kernel would serve until the lease ends, and hide the detection time.
            true => node.lease.while_fenced(|| host.pause(silence)),
            false => Err(io::Error::other("it is no longer active")),
        };
        match paused {
            Ok(()) => info!("drill: this ATM is back"),
            Err(error) => warn!(%error, "drill: this ATM could not stop itself"),
        }
        drop(turn);
    });
    Ok(v1::StartDrillResponse {
        starts_in_ms: DELAY_MS,
    })
}
