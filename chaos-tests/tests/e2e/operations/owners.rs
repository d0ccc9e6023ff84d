//! Tests placing addresses on different ATMs, with real programs (docs/design/addresses.md).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use chaos_tests::cluster::{SETTLE_MAX, only_lines};
use chaos_tests::lab::{LINES_PORT, read_configuration, write_program};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::Kind;

use crate::common::{slow_tests, wait};
use crate::fixture::{Spec, TestCluster, floating_addresses};

/// The balanced VIP of the virtual host `web`.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
/// The floating address of the virtual host `api`.
const API: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 80);

/// A balanced VIP that has no options of its own.
const PLAIN: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);

/// Serves as both the check and the notify script. It fails while the file `fail-NAME-HOST` exists,
/// and blocks while `hold-STATE-HOST` exists.
const SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
host=atm$(ip -brief address | sed -n 's|.* 10\.1\.0\.\([123]\)/.*|\1|p')
[ "$1" = check ] && exec test ! -e "fail-$2-$host"
echo "$host $2 $3 begins $ATM_EPOCH" >> calls
while [ -e "hold-$3-$host" ]; do sleep 0.05; done
echo "$host $2 $3 ends" >> calls
"#;

/// Replaces the virtual hosts of a lab's configuration. The comments `#web` and `#api` are
/// placeholders for options.
fn configuration(text: &str) -> String {
    let mut config = read_configuration("generated", &only_lines(text).unwrap()).unwrap();
    let pool = config.server_pools[0].name.clone();
    config.virtual_hosts.clear();
    let address = |it: IpAddr| format!(" Address {it}/{}\n", if it.is_ipv4() { 24 } else { 64 });
    format!(
        "{}VirtualHost web #web\n Address {WEB}\n AddServerPool {pool}\nEndVirtualHost\n\
         VirtualHost api #api\n{} Route blackhole 192.0.2.0/24\nEndVirtualHost\n\
         VirtualHost plain\n Address {PLAIN}\n AddServerPool {pool}\nEndVirtualHost\n",
        conf::print(&config),
        floating_addresses()
            .into_iter()
            .map(address)
            .collect::<String>()
    )
}

fn start(atms: usize) -> Option<TestCluster> {
    start_with(Spec::healthy(atms, 2))
}

/// Starts a cluster in which atm1 is preferred for `web`, and atm2 for `api`.
fn start_with(spec: Spec) -> Option<TestCluster> {
    let cluster = spec.gateway().floating().map(configuration).try_start()?;
    cluster.watch();
    write_program(&cluster.path("script"), SCRIPT.as_bytes()).unwrap();
    cluster.assert_serves();
    let script = cluster.path("script").display().to_string();
    let own = |name: &str, atm: u8| {
        format!(
            "prefer=10.1.0.{atm}\n Notify {script}\n \
             Track program {script} args=\"check {name}\" user=root interval=500ms timeout=20"
        )
    };
    let text = cluster.text.replace("#web", &own("web", 1));
    cluster.put_in_force(&text.replace("#api", &own("api", 2)));
    expect(&cluster, "atm1", "atm2");
    Some(cluster)
}

/// Waits until these hosts serve `web` and `api`.
#[track_caller]
fn expect(cluster: &TestCluster, web: &str, api: &str) {
    cluster.wait_for_frame(web, WEB, Kind::ArpReply);
    cluster.assert_floats_on(api);
    let has_route = || cluster.exec_line(api, "ip route").contains("192.0.2.0/24");
    wait(&format!("the route on {api}"), has_route);
    cluster.assert_serves();
}

/// Waits until `atmctl status --check` succeeds (`is_ok`) or fails. Returns its output.
#[track_caller]
fn expect_ok(cluster: &TestCluster, is_ok: bool) -> String {
    let holds = |code, _: &str| (code == 0) == is_ok;
    cluster.wait_for_check("atm1", &format!("OK is {is_ok}"), holds)
}

/// Checks that the tokens of successive promotions never decreased.
fn finish(cluster: &TestCluster) {
    expect_ok(cluster, true);
    let calls = cluster.calls();
    for name in ["web", "api"] {
        let marker = format!("{name} MASTER begins ");
        let tokens = calls.lines().filter_map(|line| line.split_once(&marker));
        let tokens: Vec<u64> = tokens.map(|(_, token)| token.parse().unwrap()).collect();
        assert!(!tokens.is_empty() && tokens.is_sorted(), "{calls}");
    }
}

/// kube-vip#1579: with one election per service, the old owner kept its address.
#[test]
#[ignore = "slow: make test-full"]
fn each_address_follows_its_own_check() {
    let Some(cluster) = start(3) else { return };
    expect_ok(&cluster, true);
    cluster.set("fail-web-atm1", true);
    expect(&cluster, "atm2", "atm2");
    assert!(expect_ok(&cluster, false).contains("10.1.0.100"));
    cluster.set("fail-api-atm2", true);
    expect(&cluster, "atm2", "atm1");
    let kernel = cluster.exec_line("atm2", "ip address") + &cluster.exec_line("atm2", "ip route");
    assert!(
        !kernel.contains("10.1.0.80/") && !kernel.contains("192.0.2.0"),
        "{kernel}"
    );
    // Each host reaches the VIPs, whichever ATM owns them.
    for host in cluster.atms() {
        for vip in [WEB, PLAIN] {
            let to = SocketAddr::from((vip, LINES_PORT));
            let connect = || std::net::TcpStream::connect_timeout(&to, SETTLE_MAX / 4);
            let connected = cluster.inside(&host, connect);
            assert!(connected.is_ok(), "{host} to {vip}: {connected:?}");
        }
    }
    cluster.set("fail-web-atm1", false);
    cluster.set("fail-api-atm2", false);
    expect(&cluster, "atm1", "atm2");
    // Without the options, all addresses return to the active ATM.
    cluster.switchover("atm3");
    cluster.wait_for_frame("atm3", PLAIN, Kind::ArpReply);
    cluster.put_in_force(&cluster.text);
    expect(&cluster, "atm3", "atm3");
    finish(&cluster);
}

/// keepalived#996: notify scripts ran in any order.
#[test]
#[ignore = "slow: make test-full"]
fn a_promotion_waits_for_the_demotion_of_its_virtual_host_only() {
    let Some(cluster) = start(3) else { return };
    cluster.expect_call("atm1 web MASTER ends");
    cluster.expect_call("atm2 api MASTER ends");
    cluster.set("hold-FAULT-atm2", true);
    cluster.set("calls", true);
    cluster.set("fail-api-atm2", true);
    cluster.expect_call("atm2 api FAULT begins");
    cluster.set("fail-web-atm1", true);
    expect(&cluster, "atm2", "atm1");
    cluster.expect_call("atm2 web MASTER ends");
    assert!(
        !cluster.calls().contains("atm1 api MASTER"),
        "{}",
        cluster.calls()
    );
    cluster.set("hold-FAULT-atm2", false);
    cluster.expect_call("atm1 api MASTER ends");
    cluster.set("fail-web-atm1", false);
    cluster.set("fail-api-atm2", false);
    expect(&cluster, "atm1", "atm2");
    finish(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn the_crash_of_a_pairs_active_atm_does_not_demote_the_survivor() {
    let Some(cluster) = start(2) else { return };
    cluster.switchover("atm1");
    expect_ok(&cluster, true);
    cluster.expect_call("atm2 api MASTER ends");
    cluster.set("calls", true);
    cluster.inject(Fault::KILL, "atm1");
    cluster.expect_call("atm2 web MASTER ends");
    expect(&cluster, "atm2", "atm2");
    assert!(!cluster.calls().contains("atm2 api"), "{}", cluster.calls());
}

/// Injects `fault` into each of the two owners in turn. The surviving owner must take over the
/// addresses, and give them back after recovery.
fn the_survivor_takes_over(atms: usize, fault: &Fault) {
    let Some(cluster) = start(atms) else {
        return;
    };
    // The fault strikes a backup, and then the active ATM.
    cluster.switchover("atm1");
    for (struck, survivor) in [("atm2", "atm1"), ("atm1", "atm2")] {
        expect_ok(&cluster, true);
        let ongoing = cluster.begin(fault.clone(), struck);
        expect(&cluster, survivor, survivor);
        ongoing.end();
        expect(&cluster, "atm1", "atm2");
    }
    finish(&cluster);
}

slow_tests! {
    // kube-vip#996: a partitioned owner kept its address.
    the_addresses_of_an_owner_that_loses_the_others_move:
        the_survivor_takes_over(3, &Fault::CUT_PEERS);
    the_addresses_of_a_killed_owner_move: the_survivor_takes_over(3, &Fault::KILL);
    the_addresses_of_a_paused_owner_move: the_survivor_takes_over(3, &Fault::STOP);
    the_addresses_of_an_owner_that_is_stopped_move: the_survivor_takes_over(3, &Fault::TERMINATE);
    in_a_pair_the_survivor_of_a_crash_takes_all: the_survivor_takes_over(2, &Fault::KILL);
    in_a_pair_the_survivor_of_a_pause_takes_all: the_survivor_takes_over(2, &Fault::STOP);
    in_a_pair_the_survivor_of_a_planned_stop_takes_all:
        the_survivor_takes_over(2, &Fault::TERMINATE);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_disabled_atm_holds_nothing_once_the_command_has_returned() {
    let Some(cluster) = start(3) else { return };
    cluster.switchover("atm1");
    for (atm, name, other) in [("atm2", "10.1.0.2", "atm1"), ("atm1", "10.1.0.1", "atm2")] {
        let order = |verb: &str| {
            let output = cluster.atmctl("atm3", &["atm", verb, name]);
            assert_eq!(output.code, Some(0), "{output:?}");
        };
        order("disable");
        assert!(!cluster.exec_line(atm, "ip address").contains("10.1.0.80/"));
        cluster.wait_for_frame(other, WEB, Kind::ArpReply);
        cluster.wait_for_frame(other, API, Kind::ArpReply);
        order("enable");
        expect(&cluster, "atm1", "atm2");
    }
    finish(&cluster);
}

#[test]
#[ignore = "slow: make test-full"]
fn addresses_that_share_a_gateway_move_together() {
    let Some(cluster) = start_with(Spec::on_networks(2, 3, 2)) else {
        return;
    };
    cluster.switchover("atm3");
    cluster.wait_for_frame("atm1", PLAIN, Kind::ArpReply);
    cluster.set("fail-web-atm1", true);
    expect(&cluster, "atm2", "atm2");
    cluster.wait_for_frame("atm2", PLAIN, Kind::ArpReply);
    cluster.set("fail-web-atm1", false);
    expect(&cluster, "atm1", "atm2");
    cluster.wait_for_frame("atm1", PLAIN, Kind::ArpReply);
    finish(&cluster);
}
