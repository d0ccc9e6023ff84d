//! Lets the owners repair the neighbours' caches after this ATM's lease was cut short (ADR-0057).
//!
//! Its late ARP replies went only to those who had asked, so no owner has seen them.

use std::time::Duration;

use futures_util::future::join_all;
use proto::peer::v1;
use tokio::time::sleep;
use tracing::warn;

use crate::cluster::Node;

/// A peer may have closed the connection during the pause, which only the first attempt shows. The
/// attempts are few, because the owners also announce periodically, and this ATM relays until then.
const ATTEMPTS_MAX: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Runs until the task is dropped.
pub(super) async fn run(node: &Node) {
    loop {
        node.lease.cut_short.notified().await;
        warn!("lease ended before its deadline: asking the other ATMs to announce their addresses");
        let members = node.state_machine.members();
        join_all(members.iter().map(|(id, atm)| ask(node, *id, &atm.name))).await;
    }
}

async fn ask(node: &Node, target: u64, name: &str) {
    let Some(peer) = node.peers.named(name) else {
        return;
    };
    for _ in 0..ATTEMPTS_MAX {
        let request = v1::AnnounceRequest {
            group: node.group.clone(),
            target,
            from: node.id.0,
        };
        if peer.announce(request).await.is_ok() {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
