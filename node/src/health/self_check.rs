//! Detects that this ATM cannot serve clients. The controller then looks for a successor.
//!
//! The lease only proves that the other ATMs can reach the active one. Its link to the clients and
//! servers may still be down.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dataplane_core::Loss;
use openraft::async_runtime::WatchReceiver;
use proto::peer::v1::HelloResponse;
use tokio::time::timeout;

use super::connections;
use super::silence::SilenceCheck;
use crate::cluster::Node;
use crate::cluster::peer_table::read_fitness;
use crate::cluster::readiness::{Need, Quality};
use crate::cluster::survey::{DISK_HANGS, WRITE_MAX};
use crate::cluster::sync_latency::SLOW;
use crate::forwarding::dataplane::Dataplane;
use crate::timing::next_poll;

/// The interval between self-checks, short enough to detect a lost link about as quickly as a dead
/// ATM.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of consecutive self-checks for which an address may be missing. Network managers
/// sometimes remove addresses briefly.
const CHECKS_WITHOUT_ADDRESS: u32 = 6;

/// The number of consecutive self-checks for which the other ATMs may fail to reach this one. After
/// a start or a partition, their next query and then ours can each take a second.
const CHECKS_UNREACHED: u32 = 5;

/// The number of consecutive self-checks for which the packet engine may fail to respond.
const CHECKS_STALLED: u32 = 5;

/// Checks this ATM until the task is aborted.
pub(crate) async fn run(node: Arc<Node>, dataplane: Arc<Dataplane>) {
    let refuses_connections = AtomicBool::new(false);
    // The other checks may wait for a lock that is held until the engine responds.
    tokio::join!(
        check_engine(&node, &dataplane),
        connections::run(&node, &refuses_connections),
        check_host(&node, &dataplane, &refuses_connections)
    );
}

/// Sets a fault while the packet engine does not respond. Raft would keep renewing its lease.
async fn check_engine(node: &Node, dataplane: &Dataplane) {
    loop {
        next_poll(&*node.clock, CHECK_INTERVAL).await;
        let mut response = pin!(dataplane.engine().barrier());
        // Count timeouts instead of the time, so that a pause of the whole process is no fault.
        for missed in 1_u32.. {
            if timeout(CHECK_INTERVAL, &mut response).await.is_ok() {
                break;
            } else if missed == CHECKS_STALLED {
                let why = "its packet engine does not respond: check its CPU, or restart atmd";
                node.local
                    .readiness
                    .set_fault(Need::Engine, Some(why.to_owned()));
            }
        }
        node.local.readiness.set_fault(Need::Engine, None);
    }
}

async fn check_host(node: &Node, dataplane: &Dataplane, refuses_connections: &AtomicBool) {
    let (mut without_address, mut silence) = (0, SilenceCheck::default());
    let mut unreached = 0;
    loop {
        check_loss(node, dataplane);
        check_disk(node);
        let refusal = refuses_connections.load(Ordering::Relaxed).then(|| {
            format!("it accepts no new TCP connections, even from itself: allow port {} in its firewall, \
             and see whether its conntrack table is full or atmd has no file descriptors left", node.peer_port)
        });
        let fault = refusal.or(check_peer_port(node, &mut unreached));
        node.local.readiness.set_fault(Need::PeerPort, fault);
        update_readiness(node, dataplane, &mut without_address, &mut silence).await;
        next_poll(&*node.clock, CHECK_INTERVAL).await;
    }
}

fn check_disk(node: &Node) {
    let (pending, latency) = (node.store.busy_for(), *node.store.latency());
    let readiness = &node.local.readiness;
    let error = node
        .store
        .error()
        .map(|it| format!("it cannot write to its data_dir: {it}"));
    let hang = (pending > WRITE_MAX).then(|| DISK_HANGS.to_owned());
    let fault = error.or(hang).or(node.local.survey.disk_fault());
    let is_writable = fault.is_none();
    let fault = fault.map(|why| format!("{} cannot vote: {why}", node.local.name));
    readiness.set_quality(
        Need::Disk,
        "disk-fault",
        fault.map_or(Quality::Good, Quality::Degraded),
    );
    let quality = if latency.is_slow(pending) && is_writable {
        Quality::Degraded(format!(
            "the disk of {} is slow: its syncs take over {} ms",
            node.local.name,
            SLOW.as_millis()
        ))
    } else if latency.has_backlog() || pending >= SLOW {
        Quality::Doubtful
    } else {
        Quality::Good
    };
    readiness.set_quality(Need::FastDisk, "disk", quality);
    node.local.note("election", find_slow_election(node));
}

/// Returns a warning on the active ATM if the election of its successor would need a bad disk. A
/// vote must be stored, and only a tie-breaker can replace it (ADR-0051).
fn find_slow_election(node: &Node) -> Option<String> {
    let statuses = node.local.peer_table.statuses();
    let is_bad = |need: &Need| matches!(need, Need::Disk | Need::FastDisk);
    let (bad, good): (Vec<_>, Vec<_>) = statuses
        .iter()
        .partition(|it| read_fitness(it).faults.keys().any(is_bad));
    let is_needed = !bad.is_empty()
        && node.has_leader_lease()
        && good.len() <= node.state_machine.members().len() / 2
        && !statuses.iter().any(|it| it.hears_tie_breaker);
    let names = Vec::from_iter(bad.iter().map(|it| it.name.as_str())).join(" and ");
    is_needed.then(|| {
        format!(
            "another ATM would not take over from {} in time, because its election needs the disk \
             of {names}",
            node.local.name
        )
    })
}

fn check_loss(node: &Node, dataplane: &Dataplane) {
    let quality = match dataplane.worst_loss() {
        None | Some((_, Loss::Low)) => Quality::Good,
        Some((_, Loss::Suspected)) => Quality::Doubtful,
        Some((interface, Loss::High)) => Quality::Degraded(format!(
            "{interface} of {} loses many frames: check its cable and switch port",
            node.local.name
        )),
    };
    node.local.peer_table.set_lossy(quality != Quality::Good);
    node.local
        .readiness
        .set_quality(Need::LowLoss, "loss", quality);
}

/// Returns a fault if this ATM's calls work, but those to it do not. It would keep the leader lease
/// although it gets no node lease renewals, no reports of servers and no relayed commands.
fn check_peer_port(node: &Node, unreached: &mut u32) -> Option<String> {
    let metrics = node.raft.server_metrics();
    let voters = Vec::from_iter(metrics.borrow_watched().membership_config.voter_ids());
    let peers = node.local.peer_table.statuses();
    *unreached = match is_cut_off(node.id.0, &voters, &peers) {
        true => unreached.saturating_add(1),
        false => 0,
    };
    (*unreached > CHECKS_UNREACHED).then(|| {
        let port = node.peer_port;
        format!("the other ATMs cannot call it: allow TCP port {port} in its firewall")
    })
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

async fn update_readiness(
    node: &Node,
    dataplane: &Dataplane,
    without_address: &mut u32,
    silence: &mut SilenceCheck,
) {
    let readiness = &node.local.readiness;
    let without = dataplane.without_link().await;
    let link = (!without.is_empty()).then(|| format!("{} has no carrier", without.join(", ")));
    let (deaf, unheard) = silence.run(node, dataplane).await;
    readiness.notice("neighbours", unheard);
    let lost = dataplane.lost_address().await;
    *without_address = lost.map_or(0, |_| without_address.saturating_add(1));
    let lost = lost.filter(|_| *without_address > CHECKS_WITHOUT_ADDRESS);
    let lost = lost.map(|lost| format!("it has lost {lost}: restore that, or restart atmd"));
    readiness.set_fault(Need::Link, link.or(lost).or(deaf));
    let port = (!dataplane.engine().stats().has_port())
        .then(|| "its interface is missing or down".to_owned());
    readiness.set_fault(Need::Port, port);
    let ipv4 = dataplane.without_ipv4().await.map(|(name, by)| {
        format!("{by} needs IPv4 on {name}: give it an IPv4 address, and restart atmd")
    });
    readiness.set_fault(Need::Ipv4, ipv4);
    let firewall = dataplane.firewall();
    readiness.set_fault(Need::Firewall, firewall.fault());
    let late = firewall.is_late().then(|| {
        let name = &node.local.name;
        format!("the firewall or the routes of {name} are out of date: see whether nft hangs")
    });
    readiness.notice("firewall", late.into_iter().collect());
    let slow = dataplane.engine().offload_lack().into_iter();
    let slow = slow.map(|why| format!("{} {why}", node.local.name));
    readiness.advise("offload", slow.collect());
    let lost = dataplane.engine().lost_filters().into_iter();
    let lost = lost.map(|why| format!("{} {why}", node.local.name));
    readiness.notice("tc-filters", lost.collect());
    let on_link = dataplane.routed_on_link().await.map(|vip| {
        format!(
            "{vip} has announce=bgp, but is on a network of the ATMs, whose hosts ask for it \
             by ARP and get no reply: use announce=arp, or an address outside that network"
        )
    });
    readiness.advise("bgp-on-link", on_link.into_iter().collect());
    let off_link = crate::forwarding::off_link::notice(node, dataplane).await;
    readiness.notice("arp-off-link", off_link.into_iter().collect());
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
