use proto::admin::v1;
use serde_json::json;
use tonic::Code;

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from};

fn by_service(vip: &str, server: &str, verdict: &str, value: u64) -> v1::ServiceCounter {
    v1::ServiceCounter {
        service: if vip.is_empty() { "" } else { "web" }.into(),
        vip: vip.into(),
        server: server.into(),
        verdict: verdict.into(),
        value,
    }
}

fn example(rows: Vec<v1::ServiceCounter>) -> Double {
    let counter = |name: &str, value| (name.to_owned(), value);
    Double::start(Script {
        counters: v1::GetCountersResponse {
            atm: "atm1".into(),
            counters: [
                counter("transmit", 18_446_744_073_709_551_615),
                counter("drop_lease_expired", 7),
                counter("never", 0),
            ]
            .into(),
            by_interface: if rows.is_empty() {
                Vec::new()
            } else {
                vec![v1::InterfaceCounters {
                    atm: "atm1".into(),
                    interface: "eth1".into(),
                    received: 15,
                    sent: 12,
                    missed: 1,
                }]
            },
            by_service: rows,
            ..Default::default()
        },
        ..Script::default()
    })
}

fn rows() -> Vec<v1::ServiceCounter> {
    vec![
        by_service("10.0.0.100:80", "serv1", "transmit", 12),
        by_service("10.0.0.100:80", "", "no-connection", 3),
        by_service("", "serv1", "no-neighbour", 1),
    ]
}

#[test]
fn prints_the_tables() {
    let double = example(rows());
    let outcome = atmctl_against(&double, &["counters"]).done();
    assert_eq!(
        outcome.stdout,
        "\
COUNTER                            VALUE
drop_lease_expired                     7
transmit            18446744073709551615

INTERFACE  RECEIVED  SENT  MISSED
eth1             15    12       1

SERVICE  VIP            SERVER  OUTCOME        VALUE
web      10.0.0.100:80  serv1   transmit          12
web      10.0.0.100:80  -       no-connection      3
-        -              serv1   no-neighbour       1
"
    );
    assert_eq!(outcome.stderr, "counters of atm1\n");
    assert_eq!(
        double.calls(),
        [Call::Counters(v1::GetCountersRequest {
            all_atms: true,
            ..Default::default()
        })]
    );
}

#[test]
fn omits_the_empty_service_table() {
    let outcome = atmctl_against(&example(Vec::new()), &["counters"]).done();
    assert!(outcome.stdout.starts_with("COUNTER "), "{outcome:?}");
    assert_eq!(outcome.stdout.lines().count(), 3, "{outcome:?}");
}

#[test]
fn filters_are_passed_on_and_leave_out_the_sums() {
    let double = example(vec![by_service("10.0.0.100:80", "serv1", "transmit", 12)]);
    let arguments = ["counters", "--service", "web", "--server", "serv1"];
    let outcome = atmctl_against(&double, &arguments).done();
    assert_eq!(
        outcome.stdout,
        "\
SERVICE  VIP            SERVER  OUTCOME   VALUE
web      10.0.0.100:80  serv1   transmit     12
"
    );
    assert_eq!(
        double.calls(),
        [Call::Counters(v1::GetCountersRequest {
            service: "web".into(),
            server: "serv1".into(),
            all_atms: true,
            ..Default::default()
        })]
    );
}

#[test]
fn an_unknown_name_is_refused() {
    let why = "no service named ftp in version 3";
    let double = Double::start(Script::refusing(Code::NotFound, why));
    let outcome = atmctl_against(&double, &["counters", "--service", "ftp"]).failed(1);
    assert_eq!(outcome.stderr, format!("error: refused: {why}\n"));
}

#[test]
fn prints_the_json() {
    assert_eq!(
        json_from(&example(rows()), &["counters"]),
        json!({
            "atm": "atm1",
            "by_path": [],
            "shares": [],
            "floating": {},
            "hashing_service_ids": [],
            "counters": {"drop_lease_expired": 7, "never": 0, "transmit": u64::MAX},
            "by_interface": [
                {"atm": "atm1", "interface": "eth1", "received": 15, "sent": 12, "missed": 1},
            ],
            "by_service": [
                {"service": "web", "vip": "10.0.0.100:80", "server": "serv1",
                 "verdict": "transmit", "value": 12},
                {"service": "web", "vip": "10.0.0.100:80", "server": "",
                 "verdict": "no-connection", "value": 3},
                {"service": "", "vip": "", "server": "serv1",
                 "verdict": "no-neighbour", "value": 1},
            ],
        })
    );
}

#[test]
fn zeros_are_shown_on_demand() {
    let outcome = atmctl_against(&example(Vec::new()), &["counters", "--all"]).done();
    outcome.assert_stdout_has("never  ");
}

#[test]
fn sums_show_each_atm_and_say_where_replies_bypass() {
    let traffic = Some(v1::Traffic {
        packets_in: 7,
        bytes_in: 9000,
        replies_bypass: true,
        ..Default::default()
    });
    let share = |atm: &str, traffic, error: &str| v1::AtmShare {
        atm: atm.into(),
        error: error.into(),
        traffic,
        ..Default::default()
    };
    let double = Double::start(Script {
        counters: v1::GetCountersResponse {
            by_path: vec![v1::PathCounters {
                service: "web".into(),
                vip: "10.0.0.100:80".into(),
                server: "serv1".into(),
                traffic,
                ..Default::default()
            }],
            shares: vec![share("atm1", traffic, ""), share("atm2", None, "refused")],
            ..Default::default()
        },
        ..Script::default()
    });
    let outcome = atmctl_against(&double, &["counters"]).done();
    let tables = "
SERVICE  VIP            SERVER  PACKETS IN  BYTES IN  PACKETS OUT  BYTES OUT
web      10.0.0.100:80  serv1            7      9000       bypass     bypass

ATM   PACKETS IN  BYTES IN  PACKETS OUT  BYTES OUT
atm1           7      9000       bypass     bypass
atm2           ?         ?            ?          ?
";
    assert!(outcome.stdout.ends_with(tables), "{}", outcome.stdout);
    assert!(outcome.stderr.contains("lacks the ATM atm2 (refused)"));
}
