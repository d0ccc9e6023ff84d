//! Two ATMs on different networks, whose default tie-breakers are two different addresses.

use std::time::Duration;

use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::with_tie_breaker;

use super::{next_hops, wait_for_no_routes, wait_for_routes_to_active};
use crate::fixture::{Spec, start};

/// How long to watch for an unwanted takeover: several times what a tie-breaker takeover needs.
const WATCHED_FOR: Duration = Duration::from_secs(6);

#[test]
#[ignore = "slow: make test-full"]
fn neither_serves_alone_because_no_beacon_crosses_the_router() {
    let text = with_tie_breaker(&Spec::new(2, 2).only_lines().text).unwrap();
    let cluster = start!(Spec::file(text).routed(Bird));
    let active = wait_for_routes_to_active(&cluster);
    cluster.wait_for_verdict(&active, 1, "add a witness");
    cluster.filter(
        &[&active],
        "input",
        "tcp dport 7410 drop; tcp sport 7410 drop",
    );
    wait_for_no_routes(&cluster);
    std::thread::sleep(WATCHED_FOR);
    let hops = next_hops(&cluster);
    assert!(hops.iter().all(Vec::is_empty), "{hops:?}");
    cluster.unfilter(&[&active]);
    wait_for_routes_to_active(&cluster);
}
