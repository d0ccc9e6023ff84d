//! Publishes what the engine finds by itself: servers that complete no handshakes
//! (`dataplane_core::Outlier`), the handshakes of each service, the clients that it has failed,
//! and other hosts that claim a VIP.
//!
//! The engine also acts on these. This module only observes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dataplane::{EngineSnapshot, Gone};
use dataplane_core::{Counters, DropReason, Event, Outlier, Verdict};
use model::state::State;
use tokio::time::timeout;

use super::evidence::Evidence;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::reconcile::{conflicts, foreign_clusters};
use crate::timing::{TICK, next_poll};

/// The interval at which the notices are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the notices and the `evidence` up to date until the engine stops.
pub(crate) async fn run(node: Arc<Node>, evidence: Evidence) {
    let (mut conflicts, mut losses) = (Vec::new(), [0; 6]);
    while let Ok(snapshot) = take_snapshot(&node).await {
        for (last, (kind, count)) in losses.iter_mut().zip(count_losses(&snapshot.verdicts)) {
            // A witness stores every connection, but has no routes and no clients.
            if std::mem::replace(last, count) < count && !node.is_portless {
                node.local.monitor.set_if(kind, true);
            }
        }
        conflicts::publish(&node, &conflicts, &snapshot.conflicts);
        foreign_clusters::publish(&node, &snapshot.foreign_clusters);
        let findings = node.read(|state| describe(state, &snapshot.outliers));
        node.local.monitor.observe(Kind::HandshakesFail, findings);
        evidence.set_activity(snapshot.activity, node.clock.now());
        conflicts = snapshot.conflicts;
        next_poll(&*node.clock, POLL_INTERVAL).await;
    }
}

/// Also checks that the engine responds. If it hung, Raft would keep renewing its lease.
async fn take_snapshot(node: &Node) -> Result<EngineSnapshot, Gone> {
    let mut response = pin!(node.engine.snapshot());
    loop {
        let result = timeout(TICK, &mut response).await;
        node.local
            .monitor
            .set_if(Kind::EngineStalled, result.is_err());
        if let Ok(snapshot) = result {
            return snapshot;
        }
    }
}

fn count_losses(counters: &Counters) -> [(Kind, u64); 6] {
    let dropped = |reason| counters.verdict(Verdict::Drop(reason));
    let unroutable = counters.event(Event::ClientUnroutable) + dropped(DropReason::NoRoute);
    [
        (Kind::ClientsUnroutable, unroutable),
        (Kind::TableFull, dropped(DropReason::TableFull)),
        (Kind::NoNatPort, dropped(DropReason::NatPortsExhausted)),
        (Kind::ServersFull, dropped(DropReason::ServersFull)),
        (Kind::Evicted, counters.event(Event::ConnectionEvicted)),
        (Kind::RecordsBehind, dropped(DropReason::PendingFull)),
    ]
}

fn describe(state: &State, outliers: &[Outlier]) -> Vec<Finding> {
    let finding = |outlier: &Outlier| {
        let server = &state.servers().get(&outlier.server)?.name;
        let service = state.services().get(&outlier.service)?;
        let effect = if outlier.is_kept {
            "it stays in rotation, because no more than half of the servers are taken out"
        } else {
            "it is taken out and tried again from time to time"
        };
        let subject = format!("{} on {server} at {}", service.name, service.vip);
        Some(Finding::new(subject, effect))
    };
    outliers.iter().filter_map(finding).collect()
}
