//! Parts of the configuration that programs own, and the example program (ADR-0041).

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, Signal};
use chaos_tests::nemesis::Fault;
use serde_json::{Value, json};
use trust::Role;

use crate::common::{assert_unbroken, retry};
use crate::fixture::{Spec, TestCluster};

const PARTS: &str = "
Part web
  Addresses 10.1.0.128/28
  ServerNetwork 10.1.0.0/24 source=10.1.0.250
EndPart
Part mail
  Addresses 10.1.0.160/28
  ServerNetwork 10.1.0.0/24
EndPart
";
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 128));
const EXAMPLE: &str = include_str!("../../../../docs/examples/discover.py");

/// Starts a cluster with two parts. atm1 has the certificate of the part `web`, and the example
/// program.
fn start(atms: usize) -> Option<TestCluster> {
    let spec = Spec::healthy(atms, 2).map(|text| format!("{text}{PARTS}"));
    let cluster = spec.keys(&[(Role::Part, "web")]).try_start()?;
    std::fs::write(cluster.file("atm1", "discover.py"), EXAMPLE).unwrap();
    Some(cluster)
}

/// Waits until the client can connect to a port of the part's VIP.
fn await_service(cluster: &TestCluster, port: u16) {
    let connect = || {
        let opened = cluster.connect(VIP, port, Duration::from_secs(1));
        opened.map_err(|error| error.to_string())
    };
    retry("the part's service", connect);
}

/// Applies [`shop`] through the ATM with this number.
fn put_shop(cluster: &TestCluster, atm: u8, allow: &str) {
    cluster.expect(&curl(atm, "ChangePart", &shop(allow)), r#""unchanged""#);
}

/// Returns a command that calls a method with the certificate of `web`, at the ATM with this
/// number.
fn curl(atm: u8, method: &str, request: &Value) -> String {
    let url = format!("https://10.1.0.{atm}:910/api/v1/{method}");
    format!("curl -sS -m 30 --cert web.key --cacert web.key {url} --json '{request}'")
}

/// Returns a command that runs the example once.
fn discover(servers: &str) -> String {
    format!(
        "python3 discover.py --once --key web.key --atm 10.1.0.1:9 --atm 10.1.0.1:910 --vip {VIP} \
         --port {LINES_PORT} --method tunnel {servers} && echo done"
    )
}

/// Returns a change that offers the `lines` service through NAT on two ports. Port 80 is open to
/// all clients, and `LINES_PORT` only to `allow`.
fn shop(allow: &str) -> Value {
    let server = json!({ "name": "one", "addresses": ["10.1.0.11"], "method": "nat" });
    let service = json!({
        "name": "lines", "protocol": "tcp", "port": LINES_PORT, "pool": "nodes", "allow": [allow],
    });
    let translated = json!({
        "name": "http", "protocol": "tcp", "port": 80, "pool": "nodes", "server_port": LINES_PORT,
        "check": { "kind": "connect" },
    });
    let services = [service, translated];
    json!({
        "put_pools": [{ "name": "nodes", "servers": [server] }],
        "put_virtual_hosts": [{ "name": "shop", "addresses": [VIP], "services": services }],
    })
}

#[test]
#[ignore = "slow: make test-full"]
fn the_example_program_keeps_a_service_through_changes_and_restarts() {
    let Some(cluster) = start(3) else { return };
    cluster.expect(&discover("10.1.0.11"), "done");
    await_service(&cluster, LINES_PORT);
    let lines = cluster.lines_to(VIP, 5);
    cluster.expect(&discover("10.1.0.12"), "done");
    cluster.expect(&discover("10.9.0.1"), "in no ServerNetwork");
    cluster.expect(
        &format!("{} || echo failed", discover("nowhere.invalid")),
        "failed",
    );
    cluster.expect(
        "atmctl status --all | grep web/10.1.0.128/10.1.0.12",
        " up ",
    );
    cluster.expect("atmctl config show", "the part web owns 1 virtual host");
    cluster.expect("grep 'web (part) at' atmd.log", "put_pools");
    await_service(&cluster, LINES_PORT);

    let injected = cluster.fail_over(Fault::KILL);
    cluster.wait_for_flow(&lines);
    cluster.heal(&injected);
    let saved = cluster.expect("atmctl -o json part show web | tee web.json", "10.1.0.12");
    for atm in cluster.atms() {
        let host = cluster.host(&atm);
        host.signal(Signal::KILL).unwrap();
    }
    for atm in cluster.atms() {
        cluster.inject(Fault::RESTART, &atm);
    }
    cluster.expect("atmctl -o json part show web", &saved);
    await_service(&cluster, LINES_PORT);
    cluster.assert_survived(lines);

    cluster.expect("atmctl part clear web", "the part web");
    cluster.expect("atmctl part list | grep ^web", " 0/100 ");
    cluster.expect("atmctl part restore web.json", "the part web");
    await_service(&cluster, LINES_PORT);
    assert_eq!(cluster.active().1.config_version, 1);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_key_is_confined_to_its_part_and_a_version_cannot_take_the_part_away() {
    let Some(cluster) = start(3) else { return };
    // At least two of the ATMs relay the calls.
    for atm in 1..=3 {
        put_shop(&cluster, atm, "10.1.0.0/24");
        cluster.expect(&curl(atm, "GetPart", &json!({})), r#""name":"shop""#);
        for method in ["GetPart", "ChangePart"] {
            let other = curl(atm, method, &json!({ "part": "mail" }));
            cluster.expect(&other, "valid for no other part");
        }
        cluster.expect(&curl(atm, "GetConfig", &json!({})), "may not do that");
    }
    let token = "atmctl --key web.key --endpoint 10.1.0.1 console --token";
    let bearer = |method| {
        format!(
            "curl -sS --cacert web.key -H \"Authorization: Bearer $({token})\" \
             https://10.1.0.1:910/api/v1/{method}"
        )
    };
    cluster.expect(&bearer("GetPart"), r#""name":"shop""#);
    cluster.expect(&bearer("GetStatus"), "may not do that");

    let plain = cluster.text.replace(PARTS, "");
    let refused = cluster.apply("atm1", &plain, &["--dry-run"]);
    assert!(refused.stderr.contains("in part web"), "{refused:?}");
    cluster.expect("atmctl pki revoke web.key", "revoked");
    cluster.expect(&curl(2, "GetPart", &json!({})), "is revoked");
    await_service(&cluster, 80);
    cluster.expect("atmctl part clear web", "the part web");
    cluster.put_in_force(&plain);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_service_without_a_server_is_critical_only_for_its_part() {
    let Some(cluster) = start(3) else { return };
    let mut change = shop("10.1.0.0/24");
    change["put_virtual_hosts"][0]["services"][1]["server_port"] = json!(9);
    cluster.expect(&curl(1, "ChangePart", &change), r#""unchanged""#);
    cluster.expect("atmctl part list | grep ^web", "CRITICAL");
    let status = cluster.expect("atmctl status", "OK: any one ATM may fail, but a part");
    assert!(
        status.contains("no server of web/shop/http is up"),
        "{status}"
    );
    cluster.expect("atmctl wait serving --for 1s", "timed out");
    cluster.switchover("atm1");
    cluster.expect(
        "curl -s 127.0.0.1:9410/metrics",
        "atm_part_status{part=\"web\"} 2",
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn narrower_ranges_keep_open_connections_and_admit_no_new_one() {
    let Some(cluster) = start(3) else { return };
    put_shop(&cluster, 1, "10.1.0.200");
    await_service(&cluster, LINES_PORT);
    let lines = cluster.lines_to(VIP, 5);
    put_shop(&cluster, 1, "192.0.2.0/24");
    let injected = cluster.fail_over(Fault::KILL);
    cluster.wait_for_flow(&lines);
    await_service(&cluster, 80);
    assert!(
        cluster
            .connect(VIP, LINES_PORT, Duration::from_secs(2))
            .is_err()
    );
    let (active, _) = cluster.active();
    assert!(cluster.counter(&active, "client-not-allowed") > 0);
    cluster.heal(&injected);
    assert_unbroken(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_serves_alone_keeps_a_part_and_refuses_to_change_it() {
    let Some(cluster) = start(2) else { return };
    put_shop(&cluster, 1, "10.1.0.200");
    await_service(&cluster, LINES_PORT);
    cluster.wait_until_whole();
    cluster.inject(Fault::KILL, "atm2");
    cluster.expect("atmctl status", "(alone)");
    await_service(&cluster, LINES_PORT);
    let lines = cluster.lines_to(VIP, 5);
    let wider = curl(1, "ChangePart", &shop("10.1.0.0/24"));
    cluster.expect(&wider, "FAILED_PRECONDITION");
    cluster.inject(Fault::RESTART, "atm2");
    cluster.expect(&wider, r#""unchanged""#);
    cluster.assert_survived(lines);
}
