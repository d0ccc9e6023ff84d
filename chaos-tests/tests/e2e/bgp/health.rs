//! Only an anycast VIP loses its route with its last healthy server.

use chaos_tests::cluster::{Cluster, patient_configuration};
use chaos_tests::lab::{LINES_PORT, RoutingDaemon::Bird};

use super::draining::replace;
use super::{
    Traffic, birdc, start_with, wait_for_no_routes, wait_for_routes_to_active, wait_until_complete,
};
use crate::common::{exec, retry, wait_for_check};

/// kube-vip#1397: the route was withdrawn during a rolling update, although another server was
/// ready. kube-vip#1145: the route stayed when the last server was down.
#[test]
#[ignore = "slow: make test-full"]
fn anycast_routes_go_with_the_last_healthy_server_and_return_with_the_first() {
    let Some(cluster) = start_with(Bird, &patient_configuration(3, 2).unwrap()) else {
        return;
    };
    let active = wait_until_complete(&cluster);
    replace(&cluster, "announce=bgp", "announce=anycast");
    let before = count_withdrawals(&cluster, &active);
    for server in ["serv1", "serv2"] {
        set_service(&cluster, server, false);
        wait_for_check(&cluster, &active, "a server down", |code, output| {
            code == 1 && output.contains(server)
        });
        wait_until_down(&cluster, &active, server);
        Traffic::start(&cluster).finish();
        set_service(&cluster, server, true);
        wait_until_complete(&cluster);
    }
    assert_eq!(count_withdrawals(&cluster, &active), before);

    set_service(&cluster, "serv1", false);
    set_service(&cluster, "serv2", false);
    wait_for_no_routes(&cluster);
    wait_for_check(&cluster, &active, "critical", |code, _| code == 2);
    assert_eq!(count_withdrawals(&cluster, &active), before + 2);

    set_service(&cluster, "serv2", true);
    wait_for_routes_to_active(&cluster);
    Traffic::start(&cluster).finish();
}

/// antrea#8347, exabgp#993: the servers stopped accepting but still served their open connections,
/// and the withdrawal of the route broke those.
#[test]
#[ignore = "slow: make test-full"]
fn open_connections_survive_when_all_servers_fail_their_checks() {
    let Some(cluster) = start_with(Bird, &patient_configuration(3, 2).unwrap()) else {
        return;
    };
    let active = wait_until_complete(&cluster);
    let before = count_withdrawals(&cluster, &active);
    let traffic = Traffic::start(&cluster);
    traffic.wait_until_it_flows();
    for server in ["serv1", "serv2"] {
        set_service(&cluster, server, false);
        wait_until_down(&cluster, &active, server);
    }
    wait_for_check(&cluster, &active, "critical", |code, _| code == 2);
    traffic.finish();
    assert_eq!(count_withdrawals(&cluster, &active), before);
}

/// Waits until `server` has failed its checks at all VIPs.
fn wait_until_down(cluster: &Cluster, active: &str, server: &str) {
    for vip in cluster.lab().virtual_addresses() {
        let down = format!(r#"server="{server}" service="lines" vip={vip} healthy=false"#);
        cluster.wait_for_log(active, &down).unwrap();
    }
}

/// Makes `server` accept or refuse new connections to `lines`.
fn set_service(cluster: &Cluster, server: &str, is_open: bool) {
    let command = match is_open {
        true => "delete table inet closed".to_owned(),
        false => format!(
            "table inet closed {{ chain input {{ type filter hook input priority 0; \
             tcp dport {LINES_PORT} tcp flags == syn reject with tcp reset; }}; }}"
        ),
    };
    exec(cluster, server, &["nft", &command]);
}

/// Returns how many routes atmd has withdrawn from BIRD on `host`.
fn count_withdrawals(cluster: &Cluster, host: &str) -> u64 {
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
