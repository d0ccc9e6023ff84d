//! Reports servers that fail to complete client handshakes.
//!
//! The engine detects and ejects them (`dataplane_core::Outlier`). This module only observes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dataplane::Handle;
use dataplane_core::Outlier;
use model::state::State;

use super::evidence::Evidence;
use crate::cluster::Node;
use crate::timing::next_poll;

/// The interval at which the notices are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of outliers that are reported individually.
const NOTICES_MAX: usize = 16;

/// Keeps the notices and the `evidence` up to date until shutdown, or until the engine stops.
pub(crate) async fn run(node: Arc<Node>, engine: Handle, evidence: Evidence) {
    let reporting = async {
        while let Ok(snapshot) = engine.snapshot().await {
            let notices = node.read(|state| notices(state, &snapshot.outliers));
            node.local.readiness.notice("handshakes", notices);
            evidence.set_activity(snapshot.activity);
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

fn notices(state: &State, outliers: &[Outlier]) -> BTreeSet<String> {
    let notice = |outlier: &Outlier| {
        let server = &state.servers().get(&outlier.server)?.name;
        let service = state.services().get(&outlier.service)?;
        let effect = if outlier.is_kept {
            "it stays in rotation, because no more than half of the servers are taken out"
        } else {
            "it is taken out and tried again from time to time"
        };
        Some(format!(
            "clients cannot complete handshakes with {} on {server} at {}, but can with other \
             servers; {effect}: check its route to the clients and its firewall",
            service.name, service.vip
        ))
    };
    let listed = outliers.iter().take(NOTICES_MAX).filter_map(notice);
    let more = (outliers.len() > NOTICES_MAX)
        .then(|| "clients cannot complete handshakes with more servers than are listed".to_owned());
    listed.chain(more).collect()
}
