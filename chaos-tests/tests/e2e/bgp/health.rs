//! Only an anycast VIP loses its route with its last healthy server.

use chaos_tests::lab::LINES_PORT;
use chaos_tests::lab::RoutingDaemon::Bird;

use super::draining::replace;
use super::{birdc, spec, wait_for_no_routes, wait_for_routes_to_active, wait_until_complete};
use crate::common::retry;
use crate::fixture::{TestCluster, start};

/// kube-vip#1397: the route was withdrawn during a rolling update, although another server was
/// ready. kube-vip#1145: the route stayed when the last server was down.
#[test]
#[ignore = "slow: make test-full"]
fn anycast_routes_go_with_the_last_healthy_server_and_return_with_the_first() {
    let cluster = start!(spec(Bird).patient());
    let active = wait_until_complete(&cluster);
    replace(&cluster, "announce=bgp", "announce=anycast");
    let before = count_withdrawals(&cluster, &active);
    for server in ["serv1", "serv2"] {
        set_service(&cluster, server, false);
        cluster.wait_for_verdict(&active, 1, server);
        wait_until_down(&cluster, &active, server);
        cluster.assert_serves();
        cluster.close_all();
        set_service(&cluster, server, true);
        wait_until_complete(&cluster);
    }
    assert_eq!(count_withdrawals(&cluster, &active), before);

    set_service(&cluster, "serv1", false);
    set_service(&cluster, "serv2", false);
    wait_for_no_routes(&cluster);
    cluster.wait_for_check(&active, "critical", |code, _| code == 2);
    assert_eq!(count_withdrawals(&cluster, &active), before + 2);

    set_service(&cluster, "serv2", true);
    wait_for_routes_to_active(&cluster);
    cluster.assert_serves();
    cluster.close_all();
}

/// antrea#8347, exabgp#993: the servers stopped accepting but still served their open connections,
/// and the withdrawal of the route broke those.
#[test]
#[ignore = "slow: make test-full"]
fn open_connections_survive_when_all_servers_fail_their_checks() {
    let cluster = start!(spec(Bird).patient());
    let active = wait_until_complete(&cluster);
    let before = count_withdrawals(&cluster, &active);
    cluster.assert_serves();
    cluster.wait_for_all_flows();
    for server in ["serv1", "serv2"] {
        set_service(&cluster, server, false);
        wait_until_down(&cluster, &active, server);
    }
    cluster.wait_for_check(&active, "critical", |code, _| code == 2);
    cluster.close_all();
    assert_eq!(count_withdrawals(&cluster, &active), before);
}

/// Waits until `server` has failed its checks at all VIPs.
fn wait_until_down(cluster: &TestCluster, active: &str, server: &str) {
    for vip in cluster.lab().virtual_addresses() {
        let down = format!(r#"server="{server}" service="lines" vip={vip} healthy=false"#);
        cluster.wait_for_log(active, &down);
    }
}

/// Makes `server` accept or refuse new connections to `lines`.
fn set_service(cluster: &TestCluster, server: &str, is_open: bool) {
    let command = match is_open {
        true => "delete table inet closed".to_owned(),
        false => format!(
            "table inet closed {{ chain input {{ type filter hook input priority 0; \
             tcp dport {LINES_PORT} tcp flags == syn reject with tcp reset; }}; }}"
        ),
    };
    cluster.exec(server, &["nft", &command]);
}

/// Returns how many routes atmd has withdrawn from BIRD on `host`.
fn count_withdrawals(cluster: &TestCluster, host: &str) -> u64 {
    retry("BIRD's statistics", || {
        let shown = birdc(cluster, host, "show protocols all atmd");
        let counts = shown.split("Import withdraws:").skip(1);
        let counts = counts.filter_map(|rest| rest.split_whitespace().next()?.parse().ok());
        match counts.collect::<Vec<u64>>()[..] {
            [ipv4, ipv6] => Ok(ipv4 + ipv6),
            _ => Err(shown),
        }
    })
}
