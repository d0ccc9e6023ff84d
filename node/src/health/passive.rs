//! Reports servers that fail to complete client handshakes.
//!
//! The engine detects and ejects them (`dataplane_core::Outlier`). This module only observes.

use std::sync::Arc;
use std::time::Duration;

use dataplane::Handle;
use dataplane_core::Outlier;
use model::state::State;

use super::evidence::Evidence;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::timing::next_poll;

/// The interval at which the notices are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the notices and the `evidence` up to date until shutdown, or until the engine stops.
pub(crate) async fn run(node: Arc<Node>, engine: Handle, evidence: Evidence) {
    let reporting = async {
        while let Ok(snapshot) = engine.snapshot().await {
            let findings = node.read(|state| describe(state, &snapshot.outliers));
            node.local.monitor.observe(Kind::HandshakesFail, findings);
            evidence.set_activity(snapshot.activity, node.clock.now());
            next_poll(&*node.clock, POLL_INTERVAL).await;
        }
        // The engine has stopped. Another task reports this, so just wait for shutdown.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = node.stop.cancelled() => {}
        () = reporting => {}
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
