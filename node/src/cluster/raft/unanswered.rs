//! Pauses the heartbeats of a leader that gets no response from a quorum (docs/design/failover.md).
//!
//! Such a leader can commit nothing and has no lease, but a backup that still receives its
//! heartbeats will not help to elect another. openraft has a similar pause
//! (`quorum_loss_probe_interval`), but starts it well before `MaxLostHeartbeats` is reached, so a
//! short delay would cause a failover.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use openraft::{RaftMetrics, ServerState};
use tokio::time::timeout;

use super::{LogStore, Metrics, TypeConfig, Vote};
use crate::timing::Timing;

type RaftInstant = InstantOf<TypeConfig>;

/// A shared flag that pauses heartbeats.
///
/// The network layer checks it, because openraft's own switch does not stop the heartbeats that
/// reads trigger.
#[derive(Clone, Default)]
pub(crate) struct HeartbeatPause(Arc<AtomicBool>);

impl HeartbeatPause {
    pub(super) fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Pauses heartbeats whenever no quorum has responded for the detection time.
    pub(crate) async fn run(
        self,
        me: NodeId,
        mut metrics: Metrics,
        timing: Timing,
        store: LogStore,
    ) {
        let mut resumed = TypeConfig::now();
        loop {
            let before = last_response(me, &metrics.borrow_watched());
            let Some((_, sent)) = before else {
                let leads = |now: &RaftMetrics<TypeConfig>| last_response(me, now).is_some();
                if metrics.wait_until(leads).await.is_err() {
                    return;
                }
                continue;
            };
            let since = sent.map_or_else(TypeConfig::now, |sent| sent.max(resumed));
            let has_news = |now: &RaftMetrics<TypeConfig>| last_response(me, now) != before;
            // Each response cancels the timer, which would wake an idle leader.
            let silent =
                TypeConfig::timeout_at(since + timing.detection, metrics.wait_until(has_news));
            if let Ok(Err(_)) = silent.await {
                return;
            }
            if has_news(&metrics.borrow_watched()) {
                continue;
            }
            if store.awaits_syncs() {
                resumed = TypeConfig::now();
                continue;
            }
            self.0.store(true, Ordering::Relaxed);
            // Pause long enough for openraft's own election timeout to fire, in case the
            // followers' suspicion messages are lost.
            let _ = timeout(2 * timing.election_max, metrics.wait_until(has_news)).await;
            self.0.store(false, Ordering::Relaxed);
            resumed = TypeConfig::now();
        }
    }
}

/// Returns the leader's vote and the send time of the last round that a quorum acknowledged.
/// Returns `None` if this ATM is not the leader or is the only voter.
fn last_response(
    me: NodeId,
    metrics: &RaftMetrics<TypeConfig>,
) -> Option<(Vote, Option<RaftInstant>)> {
    let has_others = metrics.membership_config.voter_ids().any(|id| id != me.0);
    let sent = metrics.last_quorum_acked.map(|sent| sent.into_inner());
    (metrics.state == ServerState::Leader && has_others).then_some((metrics.vote, sent))
}
