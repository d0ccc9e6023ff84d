//! Detects that this ATM cannot serve clients. The controller then looks for a successor.
//!
//! The lease only proves that the other ATMs can reach the active one. Its link to the clients and
//! servers may still be down.

use std::sync::Arc;
use std::time::Duration;

use dataplane_core::Loss;
use proto::peer::v1::HelloResponse;

use super::connections;
use super::disk::DiskCheck;
use super::silence::SilenceCheck;
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::raft::membership;
use crate::forwarding::dataplane::Dataplane;
use crate::forwarding::off_link;
use crate::timing::{TICK, next_poll};

/// The interval between self-checks, short enough to detect a lost link about as quickly as a dead
/// ATM. The rise of each condition counts in these intervals.
const CHECK_INTERVAL: Duration = TICK;

/// Checks this ATM until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>) {
    let disk = DiskCheck::default();
    tokio::join!(
        connections::run(&node),
        check_host(&node, &dataplane, &disk),
        disk.keep_probing(&node)
    );
}

async fn check_host(node: &Node, dataplane: &Dataplane, disk: &DiskCheck) {
    let mut silence = SilenceCheck::default();
    loop {
        check_loss(node, dataplane);
        disk.run(node);
        check_peer_port(node);
        silence.run(node, dataplane).await;
        check_interfaces(node, dataplane).await;
        check_forwarding(node, dataplane).await;
        next_poll(&*node.clock, CHECK_INTERVAL).await;
    }
}

fn check_loss(node: &Node, dataplane: &Dataplane) {
    let loss = match dataplane.worst_loss() {
        None | Some((_, Loss::Low)) => None,
        Some((_, Loss::Suspected)) => Some(Finding::suspected()),
        Some((interface, Loss::High)) => Some(Finding::new("", interface)),
    };
    node.local.peer_table.set_lossy(loss.is_some());
    node.local.monitor.observe(Kind::Loss, loss);
}

/// Checks that the other ATMs can call this one. If only its own calls worked, it would keep the
/// leader lease, but get no node lease renewals, no reports of servers and no relayed commands.
fn check_peer_port(node: &Node) {
    let voters = Vec::from_iter(membership(&node.raft).voter_ids());
    let is_closed = is_cut_off(node.id.0, &voters, &node.local.peer_table.statuses());
    let port = is_closed.then_some(node.peer_port);
    node.local.monitor.set(Kind::PeerPortClosed, port);
}

/// Returns true if a majority of the `voters` can each reach a majority, but not the ATM `me`.
fn is_cut_off(me: u64, voters: &[u64], peers: &[Arc<HelloResponse>]) -> bool {
    let is_majority = |count: usize| count > voters.len() / 2;
    let accuses = |peer: &HelloResponse| {
        let reached = peer.reached.iter().filter(|it| voters.contains(it));
        voters.contains(&peer.node)
            && !peer.reached.contains(&me)
            && is_majority(1 + reached.count())
    };
    is_majority(peers.iter().filter(|it| accuses(it)).count())
}

async fn check_interfaces(node: &Node, dataplane: &Dataplane) {
    let monitor = &node.local.monitor;
    monitor.set(Kind::AddressLost, dataplane.lost_address().await);
    let without = dataplane.without_link().await;
    let without = (!without.is_empty()).then(|| without.join(", "));
    monitor.set(Kind::NoCarrier, without);
    monitor.set_if(Kind::NoPacketPort, !dataplane.engine().stats().has_port());
    let ipv4 = dataplane.without_ipv4().await;
    monitor.observe(Kind::NoIpv4, ipv4.map(|(name, by)| Finding::new(name, by)));
}

async fn check_forwarding(node: &Node, dataplane: &Dataplane) {
    let (monitor, firewall) = (&node.local.monitor, dataplane.firewall());
    monitor.set(Kind::FirewallStuck, firewall.fault());
    let report = firewall.report().borrow().clone();
    monitor.set_if(Kind::FirewallLate, firewall.is_late() || report.lacks_table);
    monitor.set(Kind::FirewallBypassed, report.bypassed);
    monitor.set(Kind::NoOffload, dataplane.engine().offload_lack());
    let lost = dataplane.engine().lost_filters();
    let lost = (!lost.is_empty()).then(|| lost.join(", and "));
    monitor.set(Kind::FiltersLost, lost);
    let on_link = dataplane.routed_on_link().await;
    monitor.observe(Kind::BgpOnLink, on_link.map(|vip| Finding::new(vip, "")));
    monitor.observe(Kind::ArpOffLink, off_link::find(node, dataplane).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connected_majority_proves_that_the_peer_port_is_closed() {
        let peer = |node, reached: &[u64]| {
            let reached = reached.to_vec();
            Arc::new(HelloResponse {
                node,
                reached,
                ..HelloResponse::default()
            })
        };
        for (case, voters, peers, expected) in [
            ("closed", 3, vec![peer(2, &[3]), peer(3, &[2])], true),
            (
                "one bad path",
                3,
                vec![peer(2, &[3]), peer(3, &[1, 2])],
                false,
            ),
            (
                "they reach nobody",
                3,
                vec![peer(2, &[]), peer(3, &[])],
                false,
            ),
            ("one is down", 3, vec![peer(2, &[])], false),
            (
                "a pair and a learner",
                2,
                vec![peer(2, &[3]), peer(3, &[2])],
                false,
            ),
        ] {
            let voters = Vec::from_iter(1..=voters);
            assert_eq!(is_cut_off(1, &voters, &peers), expected, "{case}");
        }
    }
}
