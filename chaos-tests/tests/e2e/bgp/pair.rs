//! Two ATMs on different networks, whose default tie-breakers are two different addresses.

use std::time::Duration;

use chaos_tests::cluster::{Cluster, only_lines, pair_configuration};
use chaos_tests::lab::{Lab, RoutingDaemon::Bird, has_ipv6, ready, skipped, with_routing};

use super::{next_hops, wait_for_no_routes, wait_for_routes_to_active};
use crate::common::wait_for_check;

/// How long to watch for an unwanted takeover: several times what a tie-breaker takeover needs.
const WATCHED_FOR: Duration = Duration::from_secs(6);

#[test]
#[ignore = "slow: make test-full"]
fn neither_serves_alone_because_no_beacon_crosses_the_router() {
    if !ready() {
        return;
    } else if Bird.require().is_err() || !has_ipv6() {
        return skipped("this needs BIRD and IPv6");
    }
    let text = with_routing(&only_lines(&pair_configuration(2).unwrap()).unwrap()).unwrap();
    let cluster = Cluster::start_with(Lab::builder().routed(Some(Bird)).conf(text)).unwrap();
    let active = wait_for_routes_to_active(&cluster);
    wait_for_check(&cluster, &active, "the remedy", |code, output| {
        code == 1 && output.contains("add a witness")
    });
    let host = cluster.lab().host(&active).unwrap();
    let block = "table inet blocked { chain input { type filter hook input priority 0; \
                 tcp dport 7410 drop; tcp sport 7410 drop; }; }";
    host.capture_stdout(["nft", block]).unwrap();
    wait_for_no_routes(&cluster);
    std::thread::sleep(WATCHED_FOR);
    let hops = next_hops(&cluster);
    assert!(hops.iter().all(Vec::is_empty), "{hops:?}");
    host.capture_stdout(["nft", "delete table inet blocked"])
        .unwrap();
    wait_for_routes_to_active(&cluster);
}
