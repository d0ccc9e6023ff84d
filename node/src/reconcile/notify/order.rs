//! Waits for the other ATMs to finish their demotions ([`failover::demotion`]).

use std::time::Duration;

use failover::demotion::{Decision, DemotionWait, Reply};
use futures_util::future::join_all;
use proto::peer::v1;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::{info, warn};

use super::scope::ScopeName;
use crate::cluster::Node;
use crate::cluster::peer::peers::PeerClient;

/// The interval between queries to a peer. On average, a promotion is delayed by half this time.
const ASK_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until this ATM may run its promotion in `scope`. `running` lists the ATMs that are known
/// to be up and may have handed over the role. All other peers are queried too, because an ATM in
/// `running` may itself have been waiting for one of them to finish a demotion.
pub(super) async fn await_demotions(node: &Node, scope: &ScopeName, running: &[String]) {
    let peers = node.peers.now();
    let mut waits = Vec::new();
    for peer in peers.iter() {
        waits.push(await_demotion(node, scope, peer, running));
    }
    join_all(waits).await;
}

async fn await_demotion(node: &Node, scope: &ScopeName, peer: &PeerClient, running: &[String]) {
    let has_switched_over = running.contains(&peer.name);
    let mut wait = DemotionWait::new(has_switched_over, node.clock.now());
    let mut is_logged = false;
    let is_promoted = |reply: &v1::HelloResponse| match scope {
        Some(host) => reply.promoted_hosts.contains(host),
        None => reply.promoted,
    };
    loop {
        let hello = node.query_peer(peer);
        let reply = match timeout(wait.reply_timeout(), hello).await {
            Ok(Ok(reply)) if is_promoted(&reply) && reply.group == node.group => Reply::Promoted,
            Ok(Ok(_)) => Reply::Demoted,
            Ok(Err(status)) if status.code() == Code::Unavailable => Reply::Exited,
            Ok(Err(_)) | Err(_) => Reply::Silent,
        };
        match wait.record(reply, node.clock.now()) {
            Decision::AskAgain => {}
            Decision::Promote => return,
            Decision::GiveUp => {
                let atm = &peer.name;
                warn!(atm, "promoting before the demotion is confirmed");
                return;
            }
        }
        if !std::mem::replace(&mut is_logged, true) {
            info!(atm = peer.name, "the promotion waits for a demotion");
        }
        sleep(ASK_INTERVAL).await;
    }
}
