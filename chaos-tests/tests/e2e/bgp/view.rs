//! The output of `atmctl` and the metrics in a cluster in which all ATMs forward.

use std::collections::BTreeSet;
use std::fs;

use chaos_tests::cluster::Status;
use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{ATMD, Signal, read_configuration, with_all_active};
use proto::admin::v1::{
    ExplainServerResponse, GetCountersResponse, ListConnectionsResponse, SetServerStateResponse,
    TracedFrame,
};

use super::{birdc, spec, wait_until_complete};
use crate::common::{assert_success, assert_unbroken, retry, wait};
use crate::fixture::{TestCluster, start};

/// With this many connections, the chance that one of three ATMs gets none is below 1e-10.
const CONNECTIONS: usize = 60;

fn configuration(cluster: &TestCluster) -> String {
    let dir = cluster.host("atm1").dir();
    fs::read_to_string(dir.join("clusterserver.conf")).unwrap()
}

fn start_all_active() -> Option<TestCluster> {
    let cluster = spec(Bird).try_start()?;
    wait_until_complete(&cluster);
    let status = cluster.status("atm1");
    assert_eq!(status.shares.len(), 1);
    assert_eq!(status.virtual_hosts[0].services[0].auto_mode, "wrr");
    let text = with_all_active(&configuration(&cluster));
    assert_success(cluster.apply("atm1", &text, &[]));
    wait_for_all_routes(&cluster);
    Some(cluster)
}

fn wait_for_all_routes(cluster: &TestCluster) {
    let has_all = || cluster.lab().next_hops(cluster.target()).unwrap().len() == 3;
    wait("routes to all ATMs", has_all);
    cluster.wait_until_ok("atm1");
}

fn until(cluster: &TestCluster, what: &str, holds: impl Fn(&Status) -> bool) -> Status {
    cluster.wait_for_status(what, &["atm2"], holds)
}

fn listed(cluster: &TestCluster, filter: &[&str]) -> ListConnectionsResponse {
    let output = cluster.atmctl("atm3", &[&["connections"], filter].concat());
    output.json().unwrap()
}

#[test]
#[ignore = "slow: make test-full"]
fn every_command_covers_all_atms_and_lists_a_moved_connection_once() {
    let Some(cluster) = start_all_active() else {
        return;
    };
    let client = cluster.lines(CONNECTIONS);
    let status = until(&cluster, "a share for each ATM", |status| {
        let mut shares = status.shares.iter();
        status.shares.len() == 3
            && status.connections == CONNECTIONS as u64
            && shares.all(|it| it.connections > 0 && it.packets_per_second > 0.0)
    });
    assert!(status.addresses.iter().all(|it| it.announced_by.len() == 3));
    assert_eq!(status.virtual_hosts[0].services[0].auto_mode, "maglev");
    let live = status.servers.iter().map(|it| it.services[0].connections);
    assert_eq!(live.sum::<u64>(), CONNECTIONS as u64);

    let in_metrics = cluster.atms().into_iter().map(|atm| {
        let (host, url) = (cluster.host(&atm), "127.0.0.1:9410/metrics");
        let text = host.capture_stdout(["curl", "-s", url]).unwrap();
        assert!(text.contains("atm_service_bytes_total{"), "{text}");
        let live = |line: &str| {
            line.strip_prefix("atm_connections{state=\"live\"} ")?
                .parse()
                .ok()
        };
        text.lines().find_map(live).unwrap_or(0_usize)
    });
    assert_eq!(in_metrics.sum::<usize>(), CONNECTIONS);

    let counters: GetCountersResponse = cluster.atmctl_json("atm2", &["counters"]);
    assert_eq!(counters.shares.len(), 3);
    assert!(counters.counters["connection-opened"] >= CONNECTIONS as u64);

    let explained = cluster.atmctl("atm2", &["server", "explain", "serv1"]);
    let explained: ExplainServerResponse = explained.json().unwrap();
    let routes = explained.facts.iter().filter(|fact| fact.topic == "route");
    assert_eq!(routes.count(), 3, "{explained:#?}");

    let all = listed(&cluster, &["--state", "established"]);
    assert_eq!((all.connections.len(), all.total), (CONNECTIONS, 60));
    cluster.lab().rehash().unwrap();
    let all = retry("a connection on two ATMs", || {
        let all = listed(&cluster, &["--state", "established"]);
        let has_moved = all.connections.iter().any(|it| it.atms.len() == 2);
        has_moved.then_some(all).ok_or_else(String::new)
    });
    let clients = BTreeSet::from_iter(all.connections.iter().map(|it| &it.client));
    assert_eq!((all.connections.len(), clients.len()), (60, 60));
    assert_eq!((all.total, all.silent_atms.len()), (60, 0));
    // These connections have been on their hashed servers for over a second, and have no record.
    assert_eq!(
        until(&cluster, "a status", |_| true).unreplicated_connections,
        0
    );

    let churn = cluster.churn(50, 1);
    let vip = cluster.target().to_string();
    let traced = cluster
        .atmctl("atm1", &["trace", "--vip", &vip, "--count", "300"])
        .stdout;
    let frames = traced.lines().map(serde_json::from_str::<TracedFrame>);
    let atms = BTreeSet::from_iter(frames.flatten().map(|frame| frame.atm));
    assert_eq!(atms.len(), 3, "{traced}");
    drop(churn);
    assert_unbroken(client);
}

#[test]
#[ignore = "slow: make test-full"]
fn the_unreplicated_connections_of_a_backup_are_counted() {
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    let owner = cluster.others(&cluster.active().0).remove(0);
    let name = cluster.name_of(&owner);
    let mut config = read_configuration("current", &configuration(&cluster)).unwrap();
    config.services[0].replication = conf::Replication::None;
    let text = conf::print(&config).replace("announce=bgp", &format!("announce=bgp prefer={name}"));
    assert_success(cluster.apply("atm1", &text, &[]));
    let is_routed = || cluster.lab().next_hops(cluster.target()).unwrap() == [owner.as_str()];
    wait("a route to the owner", is_routed);
    let _client = cluster.lines(5);
    until(&cluster, "five at risk", |it| {
        it.unreplicated_connections == 5
    });
    let metrics = ["curl", "-s", "127.0.0.1:9410/metrics"];
    for atm in cluster.atms() {
        let text = cluster.host(&atm).capture_stdout(metrics);
        let count = if atm == owner { 5 } else { 0 };
        let line = format!("\natm_unreplicated_connections {count}\n");
        assert!(text.unwrap().contains(&line), "{atm} lacks {line}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_failover_ends_without_a_gratuitous_arp() {
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    let switch_over = || {
        let successor = cluster.others(&cluster.active().0).remove(0);
        cluster.switchover(&successor);
        until(&cluster, "the end of the failover", |status| {
            let mut timeline = status.last_failover.iter();
            timeline.any(|it| it.announced_at_ns >= it.claimed_at_ns.max(1))
        });
        let host = cluster.host(&cluster.active().0);
        let metrics = host.capture_stdout(["curl", "-s", "127.0.0.1:9410/metrics"]);
        assert!(metrics.unwrap().contains("{phase=\"announcement\"}"));
    };
    switch_over();
    let text = with_all_active(&configuration(&cluster));
    assert_success(cluster.apply("atm1", &text, &[]));
    wait_for_all_routes(&cluster);
    switch_over();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_disabled_atm_drains_and_a_silent_one_keeps_a_drain_waiting() {
    let Some(cluster) = start_all_active() else {
        return;
    };
    let client = cluster.lines(CONNECTIONS);
    let (active, other) = cluster.active_and_backup();
    let name = cluster.name_of(&other);
    let atmctl = |args: &[&str]| cluster.atmctl(&active, args);

    assert_success(atmctl(&["atm", "disable", &name]));
    let forwarded = cluster.counter(&other, "transmit");
    cluster.wait_for_flow(&client);
    assert_eq!(cluster.counter(&other, "transmit"), forwarded);
    assert_eq!(atmctl(&["atm", "enable", &name]).code, Some(0));
    wait_for_all_routes(&cluster);
    assert_unbroken(client);

    // The drain must report either the paused ATM as silent or, if its lease was already closed,
    // the unsynced connections that it left.
    cluster.lab().signal(&other, ATMD, Signal::STOP).unwrap();
    let drained: SetServerStateResponse = atmctl(&["server", "drain", "serv1"]).json().unwrap();
    assert!(!drained.silent_atms.is_empty() || drained.orphans);
    let waited = atmctl(&["server", "drain", "serv1", "--wait", "--for", "3s"]);
    assert_eq!(waited.code, Some(1), "{waited:?}");
    cluster.lab().signal(&other, ATMD, Signal::CONT).unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_failed_session_gives_events_and_a_forgotten_option_a_warning() {
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    let has_event = |parts: &[&str]| {
        retry(parts[0], || {
            let events = cluster.events("atm1");
            let is_meant = |line: &str| parts.iter().all(|part| line.contains(part));
            events
                .lines()
                .any(is_meant)
                .then_some(())
                .ok_or(events.clone())
        });
    };
    let (active, backup) = cluster.active_and_backup();
    let name = cluster.name_of(&backup);
    birdc(&cluster, &backup, "disable atmd");
    has_event(&["bgp-down", &name, "enable this session there"]);
    birdc(&cluster, &backup, "enable atmd");
    cluster.wait_until_ok("atm1");
    has_event(&["bgp-up", &name]);

    let text = configuration(&cluster).replace(" announce=bgp", "");
    let applied = cluster.apply(&active, &text, &[]);
    assert!(applied.stdout.contains("vip-off-link"), "{applied:?}");
    cluster.wait_for_verdict("atm1", 1, "add announce=bgp");
}

/// The checks follow the rule and pass, but the dataplane uses only the main table.
#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_can_forward_to_no_server_withdraws_its_route() {
    let Some(cluster) = start_all_active() else {
        return;
    };
    let script = "ip route add default via 10.1.2.254 table 100; \
                  ip rule add pref 40000 lookup 100; ip route del default";
    cluster.run_script("atm2", script);
    let hops = || cluster.lab().next_hops(cluster.target()).unwrap();
    wait("no route to atm2", || {
        hops().len() == 2 && !hops().contains(&"atm2".to_owned())
    });
}
