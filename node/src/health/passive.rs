//! Publishes what the engine finds by itself: servers that complete no handshakes
//! (`dataplane_core::Outlier`), the handshakes of each service, and other hosts that claim a VIP.
//!
//! The engine also acts on these. This module only observes.

use std::sync::Arc;
use std::time::Duration;

use dataplane_core::Outlier;
use model::state::State;

use super::evidence::Evidence;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::reconcile::publish_conflicts;
use crate::timing::next_poll;

/// The interval at which the notices are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the notices and the `evidence` up to date until the engine stops.
pub(crate) async fn run(node: Arc<Node>, evidence: Evidence) {
    let mut conflicts = Vec::new();
    while let Ok(snapshot) = node.engine.snapshot().await {
        publish_conflicts(&node, &conflicts, &snapshot);
        let findings = node.read(|state| describe(state, &snapshot.outliers));
        node.local.monitor.observe(Kind::HandshakesFail, findings);
        evidence.set_activity(snapshot.activity, node.clock.now());
        conflicts = snapshot.conflicts;
        next_poll(&*node.clock, POLL_INTERVAL).await;
    }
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
