//! Parts of the configuration that programs own, and the example program (ADR-0041).

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, SETTLE_MAX, only_lines, pair_configuration, steady_configuration,
};
use chaos_tests::lab::{LINES_PORT, Lab, Signal, ready};
use chaos_tests::nemesis::Fault;
use serde_json::{Value, json};
use trust::{Authority, Role};

use crate::common::{
    assert_survived, assert_unbroken, issue_key, retry, run_script, wait_for_flow, wait_for_output,
};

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

/// A cluster with keys and two parts. atm1's directory contains the key for the part `web`, and the
/// example program.
struct Site {
    cluster: Cluster,
    /// The configuration without the parts.
    plain: String,
}

impl Site {
    fn start(atms: usize) -> Option<Self> {
        let authority = ready().then(Authority::create)?.unwrap();
        let (plain, lab) = match atms {
            2 => (pair_configuration(2).unwrap(), Lab::builder().gateway()),
            _ => (steady_configuration(atms, 2).unwrap(), Lab::builder()),
        };
        // The mail services have no programs here, and would make the status CRITICAL.
        let plain = only_lines(&plain).unwrap();
        let lab = lab.conf(format!("{plain}{PARTS}"));
        let cluster = Cluster::start_prepared(lab, |lab| lab.give_keys(&authority)).unwrap();
        let dir = cluster.lab().host("atm1").unwrap().dir();
        issue_key(&cluster, &authority, Role::Part, "web");
        std::fs::write(dir.join("discover.py"), EXAMPLE).unwrap();
        Some(Self { cluster, plain })
    }

    /// Repeats a script in the directory of atm1 until it prints `text`, and returns that output.
    #[track_caller]
    fn expect(&self, script: &str, text: &str) -> String {
        let script = format!("exec 2>&1; {script}");
        wait_for_output(text, || run_script(&self.cluster, "atm1", &script))
    }

    /// Waits until the client can connect to a port of the part's VIP.
    fn await_service(&self, port: u16) {
        let connect = || {
            let opened = self.cluster.connect(VIP, port, Duration::from_secs(1));
            opened.map_err(|error| error.to_string())
        };
        retry("the part's service", connect);
    }

    /// Applies [`shop`] through the ATM with this number.
    fn put_shop(&self, atm: u8, allow: &str) {
        self.expect(&curl(atm, "ChangePart", &shop(allow)), r#""unchanged""#);
    }
}

/// Returns a command that calls a method with the key of `web`, at the ATM with this number.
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
    let Some(site) = Site::start(3) else { return };
    let cluster = &site.cluster;
    site.expect(&discover("10.1.0.11"), "done");
    site.await_service(LINES_PORT);
    let lines = cluster.lines_to(VIP, 5).unwrap();
    site.expect(&discover("10.1.0.12"), "done");
    site.expect(&discover("10.9.0.1"), "in no ServerNetwork");
    site.expect(
        &format!("{} || echo failed", discover("nowhere.invalid")),
        "failed",
    );
    site.expect(
        "atmctl status --all | grep web/10.1.0.128/10.1.0.12",
        " up ",
    );
    site.expect("atmctl config show", "the part web owns 1 virtual host");
    site.expect("grep 'web (part) at' atmd.log", "put_pools");
    site.await_service(LINES_PORT);

    let injected = cluster.fail_over(Fault::KILL).unwrap();
    wait_for_flow(cluster, &lines);
    cluster.heal(&injected).unwrap();
    let saved = site.expect("atmctl -o json part show web | tee web.json", "10.1.0.12");
    for atm in cluster.atms() {
        let host = cluster.lab().host(&atm).unwrap();
        host.signal(Signal::KILL).unwrap();
    }
    for atm in cluster.atms() {
        cluster.lab().inject(Fault::RESTART, &atm).unwrap();
    }
    site.expect("atmctl -o json part show web", &saved);
    site.await_service(LINES_PORT);
    assert_survived(cluster, lines);

    site.expect("atmctl part clear web", "the part web");
    site.expect("atmctl part list | grep ^web", " 0/100 ");
    site.expect("atmctl part restore web.json", "the part web");
    site.await_service(LINES_PORT);
    assert_eq!(cluster.active().unwrap().1.config_version, 1);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_key_is_confined_to_its_part_and_a_version_cannot_take_the_part_away() {
    let Some(site) = Site::start(3) else { return };
    // At least two of the ATMs relay the calls.
    for atm in 1..=3 {
        site.put_shop(atm, "10.1.0.0/24");
        site.expect(&curl(atm, "GetPart", &json!({})), r#""name":"shop""#);
        for method in ["GetPart", "ChangePart"] {
            let other = curl(atm, method, &json!({ "part": "mail" }));
            site.expect(&other, "valid for no other part");
        }
        site.expect(&curl(atm, "GetConfig", &json!({})), "may not do that");
    }
    let token = "atmctl --key web.key --endpoint 10.1.0.1 console --token";
    let bearer = |method| {
        format!(
            "curl -sS --cacert web.key -H \"Authorization: Bearer $({token})\" \
             https://10.1.0.1:910/api/v1/{method}"
        )
    };
    site.expect(&bearer("GetPart"), r#""name":"shop""#);
    site.expect(&bearer("GetStatus"), "may not do that");

    let refused = site.cluster.apply("atm1", &site.plain, &["--dry-run"]);
    let refused = refused.unwrap();
    assert!(refused.stderr.contains("in part web"), "{refused:?}");
    site.expect("atmctl pki revoke web.key", "revoked");
    site.expect(&curl(2, "GetPart", &json!({})), "is revoked");
    site.await_service(80);
    site.expect("atmctl part clear web", "the part web");
    site.cluster.put_in_force(&site.plain).unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_service_without_a_server_is_critical_only_for_its_part() {
    let Some(site) = Site::start(3) else { return };
    let mut change = shop("10.1.0.0/24");
    change["put_virtual_hosts"][0]["services"][1]["server_port"] = json!(9);
    site.expect(&curl(1, "ChangePart", &change), r#""unchanged""#);
    site.expect("atmctl part list | grep ^web", "CRITICAL");
    let status = site.expect("atmctl status", "OK: any one ATM may fail, but a part");
    assert!(
        status.contains("no server of web/shop/http is up"),
        "{status}"
    );
    site.expect("atmctl wait serving --for 1s", "timed out");
    site.cluster.switchover("atm1").unwrap();
    site.expect(
        "curl -s 127.0.0.1:9410/metrics",
        "atm_part_status{part=\"web\"} 2",
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn narrower_ranges_keep_open_connections_and_admit_no_new_one() {
    let Some(site) = Site::start(3) else { return };
    let cluster = &site.cluster;
    site.put_shop(1, "10.1.0.200");
    site.await_service(LINES_PORT);
    let lines = cluster.lines_to(VIP, 5).unwrap();
    site.put_shop(1, "192.0.2.0/24");
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    wait_for_flow(cluster, &lines);
    site.await_service(80);
    assert!(
        cluster
            .connect(VIP, LINES_PORT, Duration::from_secs(2))
            .is_err()
    );
    let (active, _) = cluster.active().unwrap();
    assert!(cluster.counter(&active, "client-not-allowed").unwrap() > 0);
    cluster.heal(&injected).unwrap();
    assert_unbroken(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_serves_alone_keeps_a_part_and_refuses_to_change_it() {
    let Some(site) = Site::start(2) else { return };
    let cluster = &site.cluster;
    site.put_shop(1, "10.1.0.200");
    site.await_service(LINES_PORT);
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    cluster.lab().inject(Fault::KILL, "atm2").unwrap();
    site.expect("atmctl status", "(alone)");
    site.await_service(LINES_PORT);
    let lines = cluster.lines_to(VIP, 5).unwrap();
    let wider = curl(1, "ChangePart", &shop("10.1.0.0/24"));
    site.expect(&wider, "FAILED_PRECONDITION");
    cluster.lab().inject(Fault::RESTART, "atm2").unwrap();
    site.expect(&wider, r#""unchanged""#);
    assert_survived(cluster, lines);
}
