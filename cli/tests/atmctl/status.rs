use proto::admin::v1;
use proto::admin::v1::assessment::Level;
use proto::admin::v1::atm_status::Role;
use proto::admin::v1::conflict::Claimant;
use proto::admin::v1::health::{Severity, State};
use proto::admin::v1::problem::Kind;
use serde_json::{Value, json};

use crate::double::{Call, Double, Script};
use crate::run::{atmctl_against, json_from};

pub(crate) fn health(state: State, severity: Severity) -> Option<v1::Health> {
    Some(v1::Health {
        state: state.into(),
        severity: severity.into(),
        reason: String::new(),
    })
}

fn iface(interface: &str, addresses: &[&str], virtual_addresses: &[&str]) -> v1::InterfaceStatus {
    let owned = |all: &[&str]| all.iter().map(|&one| one.to_owned()).collect();
    v1::InterfaceStatus {
        interface: interface.into(),
        addresses: owned(addresses),
        virtual_addresses: owned(virtual_addresses),
    }
}

fn atm(name: &str, node: u64, role: i32, applied_index: u64, reachable: bool) -> v1::AtmStatus {
    v1::AtmStatus {
        name: name.into(),
        role,
        applied_index,
        lag: 1200 - applied_index,
        reachable,
        node,
        address: format!("10.0.0.{node}"),
        suspected: node == 4,
        health: match node {
            4 => health(State::Suspected, Severity::Limited),
            5 => health(State::Fault, Severity::Failed),
            _ => None,
        },
        fault: if node == 5 {
            "no carrier".into()
        } else {
            String::new()
        },
        software: "0.1.0".into(),
        format_level: 1,
        interfaces: if node == 1 {
            vec![
                iface("eth0", &["10.0.0.1"], &["10.0.0.100"]),
                iface("eth1", &["172.16.0.241", "fd00::1"], &[]),
            ]
        } else {
            vec![iface("eth0", &["10.0.0.9"], &[])]
        },
        disabled_by: if node == 2 {
            "atm1 (kernel)".into()
        } else {
            String::new()
        },
        ..Default::default()
    }
}

/// Returns an assessment with one problem, or with none if `level` is OK.
fn assessment(level: Level, kind: Kind) -> v1::Assessment {
    let problem = v1::Problem {
        level: level.into(),
        kind: kind.into(),
        text: "the problem".into(),
        ..Default::default()
    };
    v1::Assessment {
        level: level.into(),
        summary: "the summary".into(),
        problems: Vec::from_iter((level != Level::Ok).then_some(problem)),
        headline: "the headline".into(),
        cut_off: false,
    }
}

fn example() -> v1::GetStatusResponse {
    v1::GetStatusResponse {
        membership_change: "atm6 learns".into(),
        assessment: Some(assessment(Level::Warning, Kind::AtmUnreachable)),
        revision: 7,
        shares: vec![v1::AtmShare::default()],
        addresses: vec![v1::AddressStatus {
            address: "10.0.0.100".into(),
            health: health(State::Conflict, Severity::Failed),
            leader_owned: true,
            ..Default::default()
        }],
        answered_by: "atm2".into(),
        active: Some("atm1".into()),
        epoch: 7,
        lease_left_ms: 143,
        config_version: 3,
        applied_index: 1199,
        format_level: 1,
        atms: vec![
            atm("atm1", 1, Role::Active.into(), 1200, true),
            atm("atm2", 2, Role::Backup.into(), 1199, true),
            atm("atm3", 3, Role::Witness.into(), 0, false),
            atm("atm4", 4, Role::Claiming.into(), 1200, true),
            atm("atm5", 5, 99, 1200, true),
        ],
        virtual_hosts: vec![
            v1::VirtualHostStatus {
                name: "mail".into(),
                addresses: vec!["10.0.0.100".into(), "fd00::100".into()],
                services: vec![v1::VirtualServiceStatus {
                    name: "smtp".into(),
                    protocol: "tcp".into(),
                    port: 25,
                    ports: "25,587".into(),
                    connections: 12,
                    scheduler: "wrr".into(),
                    replication: "quorum".into(),
                    fallback: "idle".into(),
                    on_down: "reset".into(),
                    per_packet: true,
                    idle_connections: 3,
                    vip: "10.0.0.100".into(),
                    servers_up: 1,
                    servers_accepting: 1,
                    servers_configured: 1,
                    only_server: "serv1".into(),
                    health: health(State::Up, Severity::Good),
                    members: vec![v1::Member {
                        server: "serv1".into(),
                        up: true,
                        health: health(State::Draining, Severity::Limited),
                        weight: 10,
                        connections: 12,
                        idle_connections: 3,
                        ..Default::default()
                    }],
                    homes: Some(v1::HomesStatus {
                        orphans: true,
                        ..Default::default()
                    }),
                    ..Default::default()
                }],
                ..Default::default()
            },
            v1::VirtualHostStatus {
                name: "empty".into(),
                addresses: vec!["10.0.0.101".into()],
                ..Default::default()
            },
        ],
        servers: vec![
            v1::ServerStatus {
                name: "serv1".into(),
                address: "10.0.0.11".into(),
                method: "tunnel".into(),
                services: vec![
                    v1::ServerServiceStatus {
                        name: "smtp".into(),
                        healthy: true,
                        health: health(State::Draining, Severity::Limited),
                        weight: 10,
                        connections: 12,
                        idle_connections: 3,
                        mode: "draining".into(),
                        weight_configured: 2,
                        ..Default::default()
                    },
                    v1::ServerServiceStatus {
                        name: "imap".into(),
                        healthy: false,
                        health: health(State::Down, Severity::Failed),
                        outages: vec![v1::Outage::default()],
                        weight: 1,
                        mode: "draining".into(),
                        weight_configured: 1,
                        down: Some(v1::CheckFailure {
                            since_unix_ms: 1_700_000_000_123,
                            reason: "connection refused (2 of 3 ATMs)".into(),
                            changed_unix_ms: 1_700_000_060_000,
                        }),
                        ..Default::default()
                    },
                ],
                admin_state: Some(v1::AdminState {
                    deadline_unix_ms: 0,
                    mode: "draining".into(),
                    weight: Some(10),
                    by: "atm2".into(),
                    at_unix_ms: 1_700_000_000_000,
                }),
                report: Some(v1::ServerReport {
                    age_ms: 2_100,
                    config_version: 3,
                    load_1m: Some(0.4249),
                    connections: Some(11),
                    counters: [("delivered".into(), 99)].into(),
                    ..v1::ServerReport::default()
                }),
                ..Default::default()
            },
            v1::ServerStatus {
                name: "idle".into(),
                address: "10.0.0.12".into(),
                method: "direct".into(),
                health: health(State::Unused, Severity::Spare),
                ..Default::default()
            },
        ],
        connections: 12,
        idle_connections: 3,
        connections_max: 100_000,
        unreplicated_connections: 2,
        unrecorded_connections: 5,
        notices: vec!["atm3 has \x1b[2Janother file".into()],
        last_failover: Some(v1::FailoverTimeline {
            epoch: 7,
            elected_at_ns: 1,
            committed_at_ns: 2,
            table_at_ns: 3,
            wait_until_ns: 4,
            claimed_at_ns: 5,
            first_arp_at_ns: 6,
            announced_at_ns: 6,
            first_forward_at_ns: 0,
            now_ns: 8,
            now_unix_ns: 9,
            last_contact_at_ns: 10,
            ..Default::default()
        }),
        history: Some(v1::History::default()),
        conflicts: vec![
            v1::Conflict {
                vip: "10.0.0.100".into(),
                mac: "02:00:00:00:09:09".into(),
                claimant: Claimant::Foreign.into(),
                atm: String::new(),
                first_ms_ago: 200_000,
                last_ms_ago: 4_000,
                claims: 17,
                reported_by: "atm1".into(),
            },
            v1::Conflict {
                vip: "10.0.0.101".into(),
                mac: "02:00:00:00:00:02".into(),
                claimant: Claimant::Atm.into(),
                atm: "10.0.0.2".into(),
                first_ms_ago: 1_000,
                last_ms_ago: 1_000,
                claims: 1,
                reported_by: "atm2".into(),
            },
        ],
        blocked: vec![v1::BlockedClients {
            clients: "203.0.113.0/24".into(),
            until_unix_ms: 1_700_000_000_000,
            by: "atm2".into(),
            at_unix_ms: 1_699_999_999_000,
        }],
        ..Default::default()
    }
}

fn double(status: v1::GetStatusResponse) -> Double {
    Double::start(Script {
        status,
        ..Script::default()
    })
}

#[test]
fn prints_the_table() {
    let double = double(example());
    let outcome = atmctl_against(&double, &["status"]).done();
    assert_eq!(
        outcome.stdout,
        "\
WARNING: the headline
  the problem
  note: atm3 has \u{fffd}[2Janother file

Active:           atm1
Configuration:    version 3
Connections:      12 of 100000, and 3 idle

VIP/SERVICE/SERVER  ADDRESS     METHOD  STATE     WEIGHT  CONNS  IDLE  NEW/S  PKT/S  BIT/S-IN     OUT
mail                10.0.0.100  -       conflict       -     12     3      0      0         0  bypass
  smtp              tcp:25,587  wrr     1/1 up         -     12     3      0      0         0  bypass
    serv1           10.0.0.11   tunnel  draining      10     12     3      0      0         0  bypass

ATM   ROLE      REACHABLE  ADDRESS   PROBLEM
atm1  active    yes        10.0.0.1
atm2  disabled  yes        10.0.0.2
atm3  witness   no         10.0.0.3
atm4  claiming  yes        10.0.0.4  suspected
atm5  unknown   yes        10.0.0.5  fault

ATM   INTERFACE  ADDRESSES             ANNOUNCES
atm1  eth0       10.0.0.1              10.0.0.100
atm1  eth1       172.16.0.241,fd00::1  -

BLOCKED         UNTIL                     SINCE                     BY
203.0.113.0/24  2023-11-14T22:13:20.000Z  2023-11-14T22:13:19.000Z  atm2

OVERRIDE  SERVICE  MODE      WEIGHT  SINCE                     BY
serv1     -        draining  10      2023-11-14T22:13:20.000Z  atm2

CLAIMED     BY                 WHO           SINCE  LAST  CLAIMS  SEEN-BY
10.0.0.100  02:00:00:00:09:09  foreign-host  3m20s  4s        17  atm1
10.0.0.101  02:00:00:00:00:02  atm:10.0.0.2  1s     1s         1  atm2
"
    );
    assert_eq!(outcome.stderr, "");
    assert_eq!(double.calls(), [Call::Status]);
}

#[test]
fn verbose_shows_the_mode_of_the_scheduler_auto() {
    let mut status = example();
    let service = &mut status.virtual_hosts[0].services[0];
    (service.scheduler, service.auto_mode) = ("auto".into(), "maglev".into());
    let shown = atmctl_against(&double(status), &["status", "-v"]).done();
    shown.assert_stdout_has("  auto:maglev  quorum");
}

#[test]
fn the_details_are_behind_verbose() {
    let shown = atmctl_against(&double(example()), &["status", "-v"])
        .done()
        .stdout;
    for part in [
        "\
Epoch:            7
Lease left:       143 ms
Unreplicated:     2
Answered by:      atm2
",
        "\
ATM   ROLE      APPLIED  LAG  REACHABLE  ADDRESS   PROBLEM
atm1  active       1200    0  yes        10.0.0.1
atm2  disabled     1199    1  yes        10.0.0.2
atm3  witness         -    -  no         10.0.0.3
atm4  claiming     1200    0  yes        10.0.0.4  suspected
atm5  unknown      1200    0  yes        10.0.0.5  fault
",
        "\
VIRTUAL HOST  ADDRESS     SERVICE  PORT        SCHEDULER  REPLICATION  CONNECTIONS  IDLE
mail          10.0.0.100  smtp     tcp:25,587  wrr        quorum                12     3
empty         10.0.0.101  -        -           -          -                      -     -
",
        "\
DOWN   SERVICE  SINCE                     REASON
serv1  imap     2023-11-14T22:13:20.123Z  connection refused (2 of 3 ATMs) (since 2023-11-14T22:14:20.000Z)
",
        "\
AGENT  REPORTED   VERSION  LOAD  CONNECTIONS  STATE
serv1  2s         3        0.42           11  in-force
idle   no-report  -           -            -  -
",
    ] {
        assert!(shown.contains(part), "{part}\n{shown}");
    }
    assert_eq!(
        atmctl_against(&double(example()), &["server", "list"])
            .done()
            .stdout,
        "\
SERVER  ADDRESS    METHOD  SERVICE  STATE     WEIGHT  CONNECTIONS  IDLE  TOTAL  RETRIES  DROPS  CHECK  FAILED
serv1   10.0.0.11  tunnel  smtp     draining      10           12     3      0        0      0      -       -
serv1   10.0.0.11  tunnel  imap     down           1            0     0      0        0      0      -       -
idle    10.0.0.12  direct  -        unused         -            -     -      -        -      -      -       -
"
    );
}

#[test]
fn the_table_of_a_cluster_without_an_active_atm() {
    let double = double(v1::GetStatusResponse {
        active: None,
        lease_left_ms: 0,
        ..v1::GetStatusResponse::default()
    });
    let outcome = atmctl_against(&double, &["status"]).done();
    assert!(outcome.stdout.contains("Active:           none\n"));
    assert!(outcome.stdout.starts_with("UNKNOWN: "));
    assert_eq!(outcome.stdout.lines().count(), 6);
    let outcome = atmctl_against(&double, &["status", "-v"]).done();
    assert!(outcome.stdout.contains("Lease left:       none\n"));
}

#[test]
fn a_service_is_listed_while_its_hash_table_waits_to_change() {
    let mut status = example();
    status.virtual_hosts[0].services[0].homes = Some(v1::HomesStatus {
        moving: true,
        orphans: true,
        leaving: vec!["serv1".into(), "serv2".into()],
        ..Default::default()
    });
    let output = atmctl_against(&double(status), &["status", "-v"]).done();
    let table = "
REHASHING  ADDRESS     LEAVING      WAITING FOR
smtp       10.0.0.100  serv1,serv2  unsynced connections
";
    output.assert_stdout_has(table);
}

#[test]
fn tracked_checks_are_listed_with_their_reason() {
    let mut status = example();
    status.atms[1].tracked = vec![v1::TrackedCheckStatus {
        name: "process haproxy".into(),
        state: "down".into(),
        reason: "it is not running".into(),
        ..Default::default()
    }];
    let output = atmctl_against(&double(status), &["status"]).done();
    let row = "process haproxy  down   it is not running\n";
    output.assert_stdout_has(row);
}

#[test]
fn the_json_is_the_api_message_with_enums_by_name() {
    let json = json_from(&double(example()), &["status"]);
    let column = |list: &str, field: &str| -> Value {
        let rows = json[list].as_array().unwrap().iter();
        rows.map(|row| row[field].clone()).collect()
    };
    let roles = json!(["active", "backup", "witness", "claiming", "unknown"]);
    assert_eq!(column("atms", "role"), roles);
    assert_eq!(
        column("atms", "fault"),
        json!(["", "", "", "", "no carrier"])
    );
    assert_eq!(column("conflicts", "claimant"), json!(["foreign", "atm"]));
    assert_eq!(
        json["servers"][0]["report"]["counters"],
        json!({"delivered": 99})
    );
    assert_eq!(json["servers"][1]["report"], json!(null));

    let mut expected = example();
    expected.atms[4].set_role(Role::Unspecified);
    assert_eq!(serde_json::from_value(json).ok(), Some(expected));
}

#[test]
fn the_manual_names_every_field() {
    fn missing(json: &Value, manual: &str, fields: &mut Vec<String>) {
        match json {
            Value::Array(elements) => {
                for element in elements {
                    missing(element, manual, fields);
                }
            }
            Value::Object(object) => {
                for (name, value) in object {
                    if !manual.contains(&format!("`{name}`")) {
                        fields.push(name.clone());
                    }
                    // The keys of `counters` are counter names, not fields.
                    if name != "counters" {
                        missing(value, manual, fields);
                    }
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/man/atmctl.md");
    let manual = std::fs::read_to_string(path).unwrap();
    let (_, rows) = manual.split_once("\n### JSON of `status`\n").unwrap();
    let (rows, _) = rows.split_once("\n### ").unwrap();
    let double = double(example());
    let json = atmctl_against(&double, &["status", "--output", "json"]).json();
    let mut fields = Vec::new();
    missing(&json, rows, &mut fields);
    assert_eq!(fields, Vec::<String>::new());
}

#[test]
fn the_json_of_a_cluster_without_an_active_atm_has_nulls() {
    let double = double(v1::GetStatusResponse::default());
    let json = atmctl_against(&double, &["--output", "json", "status"])
        .done()
        .json();
    assert_eq!(
        (&json["active"], &json["last_failover"]),
        (&json!(null), &json!(null))
    );
    assert_eq!((&json["atms"], &json["notices"]), (&json!([]), &json!([])));
}

#[test]
fn shows_stale_failed_and_outdated_agents() {
    let server = |name: &str, config_version, change: fn(&mut v1::ServerReport)| {
        let mut report = v1::ServerReport {
            age_ms: 100,
            config_version,
            ..Default::default()
        };
        change(&mut report);
        v1::ServerStatus {
            name: name.into(),
            report: Some(report),
            ..Default::default()
        }
    };
    let double = double(v1::GetStatusResponse {
        config_version: 5,
        servers: vec![
            server("gone", 5, |report| report.stale = true),
            server("stuck", 4, |report| report.error = "no room".into()),
            server("late", 4, |_| {}),
            server("fresh", 0, |report| report.from_file = true),
        ],
        ..v1::GetStatusResponse::default()
    });
    let outcome = atmctl_against(&double, &["status", "-v"]).done();
    assert!(
        outcome.stdout.ends_with(
            "\
AGENT  REPORTED  VERSION  LOAD  CONNECTIONS  STATE
gone   0s        5           -            -  silent
stuck  0s        4           -            -  failed
late   0s        4           -            -  other-version
fresh  0s        file        -            -  other-version
"
        ),
        "{}",
        outcome.stdout
    );
    let json = json_from(&double, &["status"]);
    assert_eq!(json["servers"][1]["report"]["error"], json!("no room"));
    assert_eq!(json["servers"][3]["report"]["from_file"], json!(true));
}

#[test]
fn colours_only_when_wanted() {
    let double = double(example());
    for (choice, coloured) in [("always", true), ("never", false), ("auto", false)] {
        let outcome = atmctl_against(&double, &["status", "--color", choice]).done();
        assert_eq!(outcome.stdout.contains('\x1b'), coloured, "{choice}");
    }
    let json = atmctl_against(
        &double,
        &["status", "--color", "always", "--output", "json"],
    );
    assert!(!json.stdout.contains('\x1b'));
}

fn assessed(level: Level, kind: Kind) -> Double {
    double(v1::GetStatusResponse {
        assessment: Some(assessment(level, kind)),
        ..example()
    })
}

#[test]
fn a_monitor_gets_one_line_and_its_exit_code() {
    for (level, code, line) in [
        (Level::Ok, 0, "OK: the summary\n"),
        (Level::Warning, 1, "WARNING: the summary\n"),
        (Level::Critical, 2, "CRITICAL: the summary\n"),
    ] {
        let outcome = atmctl_against(&assessed(level, Kind::Notice), &["status", "--check"]);
        assert_eq!((outcome.code, outcome.stdout.as_str()), (code, line));
        assert_eq!(outcome.stderr, "");
    }
    let arguments = ["status", "--check", "-ojson"];
    let json = atmctl_against(&assessed(Level::Critical, Kind::NoServer), &arguments).json();
    assert_eq!(json["state"], "critical");
    assert_eq!(json["problems"][0]["kind"], "no-server");

    let refusing = Double::start(Script::refusing(tonic::Code::Unavailable, "no leader"));
    for unknown in [refusing, double(v1::GetStatusResponse::default())] {
        let outcome = atmctl_against(&unknown, &arguments);
        assert_eq!(outcome.code, 3);
        assert_eq!(outcome.json()["state"], "unknown");
    }
}

#[test]
fn each_state_waits_for_its_problems_and_no_longer_than_asked() {
    let states = ["active", "serving", "whole", "ok"];
    for (level, kind, reached) in [
        (Level::Ok, Kind::Unspecified, &states[..]),
        (Level::Warning, Kind::Notice, &states[..3]),
        (Level::Warning, Kind::TooFewAtms, &states[..3]),
        (Level::Warning, Kind::TieBreakerSilent, &states[..3]),
        (Level::Warning, Kind::Alone, &states[..2]),
        (Level::Warning, Kind::OneVoter, &states[..2]),
        (Level::Warning, Kind::BeaconOnly, &states[..1]),
        (Level::Warning, Kind::AtmCutOff, &states[..2]),
        (Level::Warning, Kind::NoSuccessor, &states[..2]),
        (Level::Warning, Kind::ServerDown, &["active", "whole"]),
        (Level::Critical, Kind::NoServer, &["active", "whole"]),
        (Level::Critical, Kind::NoActiveAtm, &[]),
        (Level::Unspecified, Kind::Notice, &[]),
    ] {
        let double = assessed(level, kind);
        for state in states {
            let outcome = atmctl_against(&double, &["wait", state, "--for", "0s"]);
            let code = if reached.contains(&state) { 0 } else { 1 };
            assert_eq!(outcome.code, code, "{state} with {kind:?}: {outcome:?}");
        }
    }
    let outcome = atmctl_against(&double(example()), &["wait", "whole", "--for", "1s"]).failed(1);
    assert_eq!(outcome.stderr, "error: timed out after 1s: the problem\n");
}

#[test]
fn a_server_whose_method_has_changed_has_a_row_for_each() {
    let mut status = example();
    let mut former = status.servers[0].clone();
    (former.method, former.removed) = ("nat".into(), true);
    status.servers.push(former);
    let members = &mut status.virtual_hosts[0].services[0].members;
    members.push(v1::Member {
        removed: true,
        health: health(State::Removed, Severity::Limited),
        ..members[0].clone()
    });
    let shown = atmctl_against(&double(status), &["status"]).done();
    shown.assert_stdout_has("tunnel  draining");
    shown.assert_stdout_has("nat     removed");
    assert_eq!(shown.stdout.matches("\nserv1 ").count(), 1);
}

#[test]
fn an_atm_that_is_cut_off_shows_no_count() {
    let mut status = example();
    (status.active, status.assessment.as_mut().unwrap().cut_off) = (None, true);
    let shown = atmctl_against(&double(status), &["status"]).done();
    shown.assert_stdout_has("Active:           unknown\n");
    shown.assert_stdout_has("Connections:      unknown\n");
}

#[test]
fn a_pair_shows_its_tie_breaker_and_that_it_serves_alone() {
    let double = double(v1::GetStatusResponse {
        alone: true,
        tie_breaker: Some(v1::TieBreakerStatus {
            address: "10.0.0.254".into(),
            promise: "the promise".into(),
        }),
        ..example()
    });
    let shown = atmctl_against(&double, &["status"]).done().stdout;
    for line in [
        "Active:           atm1 (alone)\n",
        "Tie-breaker:      10.0.0.254; the promise\n",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
}

#[test]
fn the_lists_are_parts_of_the_status() {
    let double = double(example());
    let atms = atmctl_against(&double, &["atm", "list"]).done();
    assert!(atms.stdout.starts_with("ATM "), "{atms:?}");
    let servers = atmctl_against(&double, &["server", "list", "-o", "json"]).done();
    assert_eq!(servers.json()[0]["name"], "serv1");
}
