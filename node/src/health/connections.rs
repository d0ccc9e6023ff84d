//! Checks that new TCP connections to the other ATMs succeed (ADR-0046).
//!
//! A stateful firewall or a full conntrack table lets the open connections through, so Raft and
//! the status queries notice nothing. An election and a restart need new connections, and so do the
//! clients of a floating address.

use std::collections::BTreeMap;
use std::time::Duration;

use failover::members::PeerAddr;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::local_node::HelloPurpose;
use crate::cluster::peer_table::read_fitness;
use crate::timing::{TICK, next_poll};

/// The interval between two attempts after a failure or a change of the packet filter, and the
/// interval between the first retries.
const INTERVAL: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(500);

/// The interval between two attempts otherwise. It bounds the time to notice a change that this
/// host's kernel does not report, such as one in another firewall or by iptables-legacy.
const CALM_INTERVAL: Duration = Duration::from_secs(16);

/// The number of failures in a row after which Raft shares the connection that is still open.
const FAILURES_TO_SHARE: u32 = 2;

/// The number of failures in a row that are reported. By then the other ATMs share their open
/// connections too, which a switchover needs.
const FAILURES_TO_REPORT: u32 = 5;

/// This host is at fault only if an open connection replies within this time. A new connection
/// needs several round trips, so on an overloaded host it times out although nothing blocks it.
const PROMPT: Duration = Duration::from_millis(100);

/// Runs the check. Never returns.
pub(super) async fn run(node: &Node) {
    let mut failures = BTreeMap::<String, u32>::new();
    let (mut begun, mut is_own) = (Instant::now(), false);
    let (mut has_filter_changed, mut is_calm) = (node.host.watch_filter(), false);
    loop {
        let is_new = |count: &u32| *count < FAILURES_TO_REPORT;
        let pause = match failures.values().any(is_new) {
            true => RETRY,
            false => INTERVAL,
        };
        sleep_until(begun + pause).await;
        while !has_filter_changed() && is_calm && begun.elapsed() < CALM_INTERVAL {
            next_poll(&*node.clock, TICK).await;
        }
        begun = Instant::now();
        // An ATM that does not reply at all is reported elsewhere.
        let reached = node.local.peer_table.reached();
        let attempted = reached.len();
        let attempts = reached.into_values().map(|name| async move {
            let has_failed = !connects(node, &name).await;
            has_failed.then_some(name)
        });
        let failed = join_all(attempts).await.into_iter().flatten();
        let counted = failed.map(|name| {
            let count = failures.get(&name).map_or(1, |it| it.saturating_add(1));
            (name, count)
        });
        failures = counted.collect();
        let is_connected = failures.len() < attempted;
        is_calm = is_connected && failures.is_empty();

        // The open connection must still work, or else the ATM has just failed.
        let statuses = node.local.peer_table.statuses();
        let blocked = |least: u32| {
            let names = statuses.iter().map(|it| it.name.as_str());
            Vec::from_iter(names.filter(|name| failures.get(*name) >= Some(&least)))
        };
        node.peers.share_connections(&blocked(FAILURES_TO_SHARE));
        let (own, mut blocked) = (&node.local.name, blocked(FAILURES_TO_REPORT));
        // A lossy link fails many attempts too, and has a warning of its own.
        let lossy = statuses
            .iter()
            .filter(|it| !read_fitness(it).is_free_of(Kind::Loss));
        let lossy = Vec::from_iter(lossy.map(|it| it.name.as_str()));
        let monitor = &node.local.monitor;
        let is_lossless = monitor.conditions().fitness().is_free_of(Kind::Loss);
        blocked.retain(|name| is_lossless && !lossy.contains(name));
        // The fault is this host's own if it accepts no connection even from itself.
        let is_new = failures.values().any(is_new);
        let is_closed = (is_own || is_new || !blocked.is_empty())
            && !is_connected
            && !connects(node, own).await;
        is_own = is_closed
            && (is_own || !blocked.is_empty() && replies_promptly(node, blocked[0]).await);
        // If all ATMs have the fault, the first one to prove it must not give way to the others.
        let finding = match is_own {
            true => Some(Finding::new("", node.peer_port)),
            false => (is_closed && is_new).then(Finding::suspected),
        };
        monitor.observe(Kind::NoNewConnections, finding);
        let others = blocked.iter().filter(|_| !is_own);
        monitor.observe(
            Kind::PeerBlocked,
            others.map(|it| Finding::new(it, node.peer_port)),
        );
    }
}

/// Returns true if the ATM `name` replies over the open connection within [`PROMPT`].
async fn replies_promptly(node: &Node, name: &str) -> bool {
    match node.peers.named(name) {
        Some(peer) => matches!(timeout(PROMPT, node.query_peer(&peer)).await, Ok(Ok(_))),
        None => false,
    }
}

/// Returns true if the ATM `name` replies over a new connection.
async fn connects(node: &Node, name: &str) -> bool {
    let request = node.local.hello_request(HelloPurpose::Query);
    let atm = PeerAddr {
        name: name.to_owned(),
        address: node.channels.reach(name, ""),
    };
    node.peers.ask_at(atm, request).await.is_some()
}
