//! Faults in the BGP session between atmd and the routing daemon, and how `status` reports them.

use std::fs;
use std::net::IpAddr;

use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{ATMD, Signal};
use serde_json::{Value, json};

use super::{birdc, spec, wait_for_routes_to_active, wait_until_complete};
use crate::common::{assert_success, ensure, retry, wait};
use crate::fixture::{TestCluster, start};

#[test]
#[ignore = "slow: make test-full"]
fn status_shows_the_routes_and_names_an_atm_without_a_session() {
    let cluster = start!(spec(Bird));
    let active = wait_until_complete(&cluster);
    let name = cluster.name_of(&active);
    let status: Value = cluster.atmctl_json(&active, &["status"]);
    let atms = status["atms"].as_array().unwrap();
    assert_eq!(atms.len(), 3);
    for atm in atms {
        let routes = match atm["name"] == name {
            true => json!(["10.1.0.100/32", "fd00:10:1::100/128"]),
            false => json!([]),
        };
        assert_eq!(atm["bgp"]["state"], "established", "{atm}");
        assert_eq!(atm["bgp"]["routes"], routes, "{atm}");
    }

    let backup = &cluster.others(&active)[0];
    cluster.lab().kill(backup, Bird.name()).unwrap();
    wait_for_missing_session(&cluster, backup);
    cluster.lab().restart(backup, Bird.name()).unwrap();
    wait_until_complete(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn bird_passes_on_only_the_listed_networks_and_takes_a_new_list_without_a_new_session() {
    let cluster = start!(spec(Bird).patient());
    let active = wait_until_complete(&cluster);
    let dir = cluster.host(&active).dir();
    let unlisted: IpAddr = "10.7.0.100".parse().unwrap();
    let text = fs::read_to_string(dir.join("clusterserver.conf")).unwrap();
    let text = text.replace("EndVirtualHost", "  Address 10.7.0.100\nEndVirtualHost");
    assert_success(cluster.apply(&active, &text, &[]));
    let command = "show route import table atmd.ipv4";
    wait("the new route in BIRD", || {
        birdc(&cluster, &active, command).contains("10.7.0.100/32")
    });
    let exported = birdc(&cluster, &active, "show route export uplink4");
    assert!(exported.contains("10.1.0.100/32"), "{exported}");
    assert!(!exported.contains("10.7.0.100"), "{exported}");

    let count_sessions = || {
        let log = cluster.log(&active);
        log.matches("BGP session established").count()
    };
    let sessions = count_sessions();
    let file = dir.join("bird.conf");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("10.1.0.0/24{", "10.0.0.0/8{")).unwrap();
    birdc(&cluster, &active, "configure");
    wait("the new route in the router", || {
        cluster.lab().next_hops(unlisted).unwrap() == [active.as_str()]
    });
    cluster.lines_to(unlisted, 1);
    assert_eq!(count_sessions(), sessions);
}

/// metallb#181: existing routes were not announced again after a session was re-established.
#[test]
#[ignore = "slow: make test-full"]
fn the_routes_return_after_a_restart_of_bird() {
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    cluster.assert_serves();
    let active = wait_until_complete(&cluster);
    let everywhere = [cluster.atms(), vec!["router".to_owned()]].concat();
    for hosts in [vec![active], everywhere] {
        for host in hosts {
            cluster.lab().restart(&host, Bird.name()).unwrap();
        }
        wait_until_complete(&cluster);
        cluster.wait_for_all_flows();
    }
    cluster.close_all();
}

/// metallb#777: a session whose peer no longer answered stayed up for a quarter of an hour.
#[test]
#[ignore = "slow: make test-full"]
fn an_active_atm_whose_bird_hangs_or_dies_switches_over() {
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    cluster.assert_serves();
    for signal in [Signal::STOP, Signal::KILL] {
        let active = wait_until_complete(&cluster);
        cluster.lab().signal(&active, Bird.name(), signal).unwrap();
        wait_for_missing_session(&cluster, &active);
        assert_ne!(wait_for_routes_to_active(&cluster), active);
        cluster.wait_for_all_flows();
        cluster.lab().restart(&active, Bird.name()).unwrap();
    }
    wait_until_complete(&cluster);
    cluster.close_all();
}

/// metallb#1114: a wrong AS number flooded the log.
#[test]
#[ignore = "slow: make test-full"]
fn a_wrong_as_number_is_named_and_does_not_flood_the_log() {
    let cluster = start!(spec(Bird));
    let backup = &cluster.others(&wait_until_complete(&cluster))[0];
    let host = cluster.host(backup);
    let file = host.dir().join("atmd.toml");
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{settings}[bgp]\nasn = 64999\n")).unwrap();
    let earlier = cluster.log(backup).len();
    cluster.lab().restart(backup, ATMD).unwrap();

    cluster.wait_for_check(backup, "the wrong AS", |code, output| {
        code == 1 && output.contains("BGP") && output.contains(" AS")
    });
    retry("five refused sessions", || {
        let log = fs::read_to_string(host.log(Bird.name())).unwrap();
        let refusals = log.matches("Bad peer AS").count();
        ensure(refusals >= 5, log)
    });
    let log = cluster.log(backup);
    let lines = log[earlier..].lines().filter(|line| line.contains("BGP"));
    assert!(lines.count() < 5, "{log}");

    fs::write(&file, settings).unwrap();
    cluster.lab().restart(backup, ATMD).unwrap();
    wait_until_complete(&cluster);
}

/// kube-vip#1563: a host answered ARP for a BGP-announced VIP, even after the daemon exited.
#[test]
#[ignore = "slow: make test-full"]
fn no_atm_answers_arp_or_neighbour_discovery_for_a_bgp_address() {
    let cluster = start!(spec(Bird));
    let active = wait_until_complete(&cluster);
    let host = cluster.host(&active);
    let check = || {
        for own in [host.address().into(), host.address6().into()] {
            assert!(answers_for(&cluster, &active, own), "{own}");
        }
        for vip in cluster.lab().virtual_addresses() {
            assert!(!answers_for(&cluster, &active, vip), "{vip}");
        }
    };
    check();
    cluster.end(&active);
    check();
}

/// Makes the router resolve `address` on the network of `host`, and returns whether it succeeded.
fn answers_for(cluster: &TestCluster, host: &str, address: IpAddr) -> bool {
    // The ATMs are on the router's first interfaces, in order.
    let number = cluster.atms().iter().position(|atm| atm == host).unwrap();
    let entry = format!("{address} dev eth{number}");
    let router = cluster.host("router");
    let run = |script: String| router.capture_stdout(["sh", "-c", &script]).unwrap();
    run(format!(
        "ip neigh del {entry}; ip neigh replace {entry} use"
    ));
    retry("the end of the resolution", || {
        match run(format!("ip neigh show {entry}")) {
            // The kernel removes failed entries when all namespaces together have many.
            shown if shown.contains("FAILED") || shown.is_empty() => Ok(false),
            shown if shown.contains("lladdr") => Ok(true),
            shown => Err(shown),
        }
    })
}

/// Waits until `status --check` on another ATM warns about the session on `host`.
fn wait_for_missing_session(cluster: &TestCluster, host: &str) {
    let name = cluster.name_of(host);
    let other = &cluster.others(host)[0];
    cluster.wait_for_check(other, "a missing session", |code, output| {
        code == 1 && output.contains(&name) && output.contains("BGP")
    });
}
