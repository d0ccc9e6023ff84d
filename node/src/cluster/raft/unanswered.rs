//! A leader that no quorum answers pauses its heartbeats (ADR-0007).
//!
//! It can commit nothing and has no lease. But a backup that still hears it helps no other ATM to
//! take over. openraft has such a pause too (`quorum_loss_probe_interval`), and begins it well
//! before MaxLostHeartbeats are lost: a short delay would end in a failover.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use model::ids::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use openraft::{RaftMetrics, ServerState};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Metrics, TypeConfig, Vote};
use crate::timing::Timing;

type Instant = InstantOf<TypeConfig>;

/// Whether heartbeats are held back. Clones share it.
///
/// The network asks it, because openraft's switch misses the heartbeats that reads cause.
#[derive(Clone, Default)]
pub(crate) struct HeartbeatPause(Arc<AtomicBool>);

impl HeartbeatPause {
    pub(super) fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Pauses whenever no quorum has answered this ATM for the detection time, until `stop`.
    pub(crate) async fn run(
        self,
        me: NodeId,
        mut metrics: Metrics,
        timing: Timing,
        stop: CancellationToken,
    ) {
        let watching = async {
            let mut resumed = TypeConfig::now();
            loop {
                let before = last_answer(me, &metrics.borrow_watched());
                let Some((_, sent)) = before else {
                    sleep(timing.heartbeat).await;
                    continue;
                };
                let since = sent.map_or_else(TypeConfig::now, |sent| sent.max(resumed));
                TypeConfig::sleep_until(since + timing.detection).await;
                let has_news = |now: &RaftMetrics<TypeConfig>| last_answer(me, now) != before;
                if has_news(&metrics.borrow_watched()) {
                    continue;
                }
                self.0.store(true, Ordering::Relaxed);
                // openraft's own election may take this long, if the suspicions get lost.
                let _ = timeout(2 * timing.election_max, metrics.wait_until(has_news)).await;
                self.0.store(false, Ordering::Relaxed);
                resumed = TypeConfig::now();
            }
        };
        stop.run_until_cancelled(watching).await;
    }
}

/// Returns the leader's vote, and when it sent the last round that a quorum has answered.
/// `None`: this ATM does not lead, or needs no answer.
fn last_answer(me: NodeId, metrics: &RaftMetrics<TypeConfig>) -> Option<(Vote, Option<Instant>)> {
    let has_others = metrics.membership_config.voter_ids().any(|id| id != me.0);
    let sent = metrics.last_quorum_acked.map(|sent| sent.into_inner());
    (metrics.state == ServerState::Leader && has_others).then_some((metrics.vote, sent))
}
