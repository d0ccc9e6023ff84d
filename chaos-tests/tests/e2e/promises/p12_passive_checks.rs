//! Tests a server that passes its health checks although its replies do not reach the client.

use std::time::Duration;

use chaos_tests::cluster::{SETTLE_MAX, wait_until};

use super::p02_hashing::{wait_for_kernel, while_busy};
use crate::common::slow_tests;
use crate::fixture::TestCluster;
use crate::forwarding::scenarios::{Family, Method, Path, Scenario, Vips};

/// Long enough for one retransmission of the SYN.
const CONNECT_MAX: Duration = Duration::from_millis(1_800);

const WARNING: &str = "clients cannot complete handshakes with http on serv1";

#[test]
fn a_tunnel_server_without_a_way_back_is_taken_out() {
    is_taken_out_and_returns(&[Method::Tunnel, Method::Direct], false);
}

slow_tests! {
    a_nat_server_without_a_way_back_is_taken_out_and_returns:
        is_taken_out_and_returns(&[Method::Nat, Method::Nat], true);
    a_direct_server_without_a_way_back_is_taken_out_and_returns:
        is_taken_out_and_returns(&[Method::Direct, Method::Tunnel], true);
}

/// The kernel forwards a busy service's SYNs, except those that must be rescheduled (ADR-0065).
#[test]
#[ignore = "slow: make test-full"]
fn a_server_of_a_busy_service_is_taken_out_and_returns() {
    let has_bpf = !dataplane_bpf::testing::lacks_fast_path();
    if has_bpf && let Some(cluster) = start(&[Method::Tunnel, Method::Direct]) {
        while_busy(&cluster, 80, || {
            wait_for_kernel(&cluster);
            cut_off_first_server(&cluster, true);
        });
    }
}

fn is_taken_out_and_returns(servers: &'static [Method], repair: bool) {
    if let Some(cluster) = start(servers) {
        cut_off_first_server(&cluster, repair);
    }
}

fn start(servers: &'static [Method]) -> Option<TestCluster> {
    let scenario = Scenario {
        servers,
        vips: Vips::V4,
        family: Family::V4,
        path: Path::Flat,
    };
    scenario.start()
}

/// Cuts the first server off from the client. With `repair`, also waits for it to recover.
fn cut_off_first_server(cluster: &TestCluster, repair: bool) {
    let client = cluster.host("client").address();
    let route = |verb| cluster.shell("serv1", &format!("ip route {verb} blackhole {client}"));
    let connect = || cluster.connect(cluster.target(), 80, CONNECT_MAX).is_ok();
    let until_warned = |expected: bool| {
        let poll = || {
            let _connected = [connect(), connect()];
            let output = cluster.atmctl("atm1", &["status", "--check"]);
            let warns = output.code != Some(0) && output.stdout.contains(WARNING);
            (warns == expected).then_some(()).ok_or(output.stdout)
        };
        wait_until(&format!("status warns: {expected}"), 3 * SETTLE_MAX, poll).unwrap();
    };

    route("add");
    until_warned(true);
    let patient = || cluster.connect(cluster.target(), 80, SETTLE_MAX).is_ok();
    assert!((0..10).all(|_| patient()));
    let explained = cluster
        .atmctl("atm1", &["server", "explain", "serv1"])
        .stdout;
    assert!(explained.contains("they do not complete"), "{explained}");
    if repair {
        route("del");
        until_warned(false);
    }
}
