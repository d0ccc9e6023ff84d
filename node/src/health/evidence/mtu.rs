//! Checks that full-sized packets pass between the ATMs, on each of their networks (ADR-0046).
//!
//! Probes and heartbeats are small, so they cross a link whose MTU is too small for any download.

use std::net::IpAddr;
use std::time::Duration;

use model::ids::NodeId;

use super::Evidence;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::forwarding::dataplane::{Dataplane, ServerRoute};
use crate::health::ping::Pinger;
use crate::timing::next_poll;

/// The pause between two rounds, and the pause while there is a warning.
const INTERVAL: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(2);

/// The timeout of one ping, which is repeated within that time.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the check until the task is aborted.
pub(super) async fn run(node: &Node, dataplane: &Dataplane, pinger: &Pinger, evidence: &Evidence) {
    let mut pause = INTERVAL;
    loop {
        next_poll(&*node.clock, pause).await;
        let mut finding = None;
        let is_wanted = evidence.plan().verifies_any();
        for (atm, address) in find_neighbours(node).into_iter().filter(|_| is_wanted) {
            if dataplane.route_to(address).await == ServerRoute::Via(address)
                && drops_large_packets(pinger, address).await
            {
                finding = Some(Finding::new(format!("{atm} at {address}"), ""));
                break;
            }
        }
        pause = finding.as_ref().map_or(INTERVAL, |_| RETRY);
        node.local.monitor.observe(Kind::Mtu, finding);
    }
}

/// Returns the name and the addresses of each other ATM that runs.
fn find_neighbours(node: &Node) -> Vec<(String, IpAddr)> {
    let reached = node.local.peer_table.reached();
    node.read(|state| {
        let others = reached
            .keys()
            .filter_map(|id| state.members().get(&NodeId(*id)));
        let addresses = others.flat_map(|atm| atm.addresses().map(|it| (atm.name.clone(), it)));
        addresses.collect()
    })
}

/// Alternates large and small pings, so that neither a firewall nor a short outage is taken for an
/// MTU problem.
async fn drops_large_packets(pinger: &Pinger, address: IpAddr) -> bool {
    for _ in 0..3 {
        if pinger.ping_full_sized(address, TIMEOUT).await.is_ok()
            || pinger.ping(address, TIMEOUT).await.is_err()
        {
            return false;
        }
    }
    true
}
