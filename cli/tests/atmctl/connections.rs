use std::time::Instant;

use proto::admin::v1;
use serde_json::json;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, spawn_against, words};

fn connection(client: &str, service: &str) -> v1::Connection {
    v1::Connection {
        protocol: "tcp".into(),
        client: client.into(),
        vip: "10.0.0.100:25".into(),
        service: service.into(),
        server: "serv1".into(),
        atms: vec!["atm1".into()],
        ..Default::default()
    }
}

fn list(connections: Vec<v1::Connection>) -> v1::ListConnectionsResponse {
    v1::ListConnectionsResponse {
        connections,
        total: 5,
        atms: vec!["atm1".into()],
        ..Default::default()
    }
}

fn example() -> Script {
    Script {
        connections: vec![
            list(vec![v1::Connection {
                state: "established".into(),
                idle_ms: 1_500,
                age_ms: 3_720_000,
                ..connection("192.0.2.1:40000", "smtp")
            }]),
            list(vec![connection("[2001:db8::1]:40001", "submission")]),
        ],
        ..Script::default()
    }
}

#[test]
fn prints_the_table() {
    let double = Double::start(example());
    let outcome = atmctl_against(&double, &["connections"]).done();
    assert_eq!(
        outcome.stdout,
        "\
PROTOCOL  CLIENT               VIP            SERVICE     SERVER  STATE        IDLE   AGE
tcp       192.0.2.1:40000      10.0.0.100:25  smtp        serv1   established    1s  1h2m
tcp       [2001:db8::1]:40001  10.0.0.100:25  submission  serv1   -               -     -
"
    );
    assert_eq!(outcome.stderr, "2 shown, 5 in total\n");
    assert_eq!(
        double.calls(),
        [Call::Connections(v1::ListConnectionsRequest::default())]
    );
}

#[test]
fn prints_the_json() {
    let double = Double::start(example());
    let outcome = atmctl_against(&double, &["connections", "--output", "json"]).done();
    assert_eq!(
        outcome.json(),
        json!({
            "total": 5,
            "next_page_token": "",
            "atms": ["atm1"],
            "silent_atms": [],
            "connections": [
                {"protocol": "tcp", "client": "192.0.2.1:40000", "vip": "10.0.0.100:25",
                 "service": "smtp", "server": "serv1", "service_id": 0, "atms": ["atm1"],
                 "state": "established", "idle_ms": 1_500, "age_ms": 3_720_000, "server_port": 0,
                 "translated": ""},
                {"protocol": "tcp", "client": "[2001:db8::1]:40001", "vip": "10.0.0.100:25",
                 "service": "submission", "server": "serv1", "service_id": 0, "atms": ["atm1"],
                 "state": "", "idle_ms": 0, "age_ms": 0, "server_port": 0,
                 "translated": ""},
            ],
        })
    );
    assert_eq!(outcome.stderr, "");
}

#[test]
fn filters_are_passed_on_and_the_limit_holds_whatever_comes() {
    let double = Double::start(Script {
        endless: true,
        ..example()
    });
    let arguments =
        words("connections --service smtp --server serv1 --client 192.0.2.0/24 --limit 1 --local");
    let outcome = atmctl_against(&double, &arguments).done();
    assert_eq!(outcome.stdout.lines().count(), 2);
    assert_eq!(outcome.stderr, "1 shown, 5 in total\n");
    assert_eq!(
        double.calls(),
        [Call::Connections(v1::ListConnectionsRequest {
            service: "smtp".into(),
            server: "serv1".into(),
            limit: 1,
            client: "192.0.2.0/24".into(),
            local: true,
            ..Default::default()
        })]
    );
}

#[test]
fn sticky_clients_and_their_servers() {
    let page = |clients: &[&str]| v1::ListStickyClientsResponse {
        next_page_token: String::new(),
        clients: clients
            .iter()
            .map(|client| v1::StickyClient {
                client: (*client).into(),
                vip: "10.0.0.100:25".into(),
                service: "smtp".into(),
                server: "serv1".into(),
            })
            .collect(),
        total: 2,
    };
    let double = Double::start(Script {
        sticky: vec![page(&[]), page(&["192.0.2.0/24", "2001:db8::1"])],
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["client", "sticky", "--client", "192.0.2.7"]).done();
    assert_eq!(
        outcome.stdout,
        "\
CLIENT        VIP            SERVICE  SERVER
192.0.2.0/24  10.0.0.100:25  smtp     serv1
2001:db8::1   10.0.0.100:25  smtp     serv1
"
    );
    assert_eq!(
        double.calls(),
        [Call::Sticky(v1::ListStickyClientsRequest {
            client: "192.0.2.7".into(),
            ..Default::default()
        })]
    );
}

#[test]
fn a_list_longer_than_the_limit_is_cut() {
    let double = Double::start(Script {
        connections: vec![list(vec![connection("192.0.2.1:40000", "smtp"); 4])],
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["connections", "--limit", "3"]).done();
    assert_eq!(outcome.stderr, "3 shown, 5 in total\n");
    assert_eq!(outcome.stdout.lines().count(), 1 + 3);
}

#[test]
fn a_long_list_is_printed_while_it_arrives() {
    let page = list(vec![connection("192.0.2.1:40000", "smtp"); 1000]);
    let script = |endless| Script {
        connections: vec![page.clone(); 12],
        endless,
        ..Script::default()
    };
    let double = Double::start(script(false));
    let table = atmctl_against(&double, &["connections"]).done().stdout;
    assert_eq!(
        (table.matches("CLIENT").count(), table.lines().count()),
        (1, 12_001)
    );
    let json = atmctl_against(&double, &["connections", "--output", "json"])
        .done()
        .json();
    assert_eq!(json["connections"].as_array().unwrap().len(), 12_000);
    assert_eq!(json["total"], 5);

    let double = Double::start(script(true));
    let outcome = atmctl_against(&double, &["connections", "--timeout", "2"]);
    assert_eq!((outcome.code, outcome.stdout.lines().count()), (69, 10_001));
    outcome.assert_stderr_has("no answer within 2s");
}

#[test]
fn a_list_that_never_ends_meets_the_deadline() {
    let double = Double::start(Script {
        endless: true,
        ..example()
    });
    let start = Instant::now();
    let outcome = atmctl_against(&double, &["connections", "--timeout", "2"]).failed(69);
    assert!(start.elapsed().as_secs() < 10);
    outcome.assert_stderr_has("no answer within 2s");
}

#[test]
fn a_closed_stdout_is_no_error() {
    let many = vec![connection("192.0.2.1:40000", "smtp"); 10_000];
    let double = Double::start(Script {
        connections: vec![list(many)],
        ..Script::default()
    });
    for format in ["table", "json"] {
        let mut child = spawn_against(&double, &["connections", "--output", format]);
        drop(child.stdout.take());
        let outcome = crate::run::outcome(child.wait_with_output().unwrap()).done();
        assert!(!outcome.stderr.contains("panicked"), "{outcome:?}");
        assert!(!outcome.stderr.contains("error"), "{outcome:?}");
    }
}

#[test]
fn a_closed_stderr_is_no_error() {
    use std::process::Stdio;
    let mut child = crate::run::command(&["--endpoint", "127.0.0.1:1", "status"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stderr.take());
    let outcome = crate::run::outcome(child.wait_with_output().unwrap());
    assert_eq!(outcome.code, 69, "{outcome:?}");
}

#[test]
fn a_full_disk_is_an_error() {
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let double = Double::start(example());
    let endpoint = double.address.to_string();
    let output = crate::run::command(&["--endpoint", &endpoint, "connections"])
        .stdout(full)
        .output()
        .unwrap();
    let outcome = crate::run::outcome(output).failed(74);
    outcome.assert_stderr_starts("error: cannot write the output: ");
}
