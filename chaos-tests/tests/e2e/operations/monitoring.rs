//! Metrics, notifications and the console. `make acceptance` also tests them with a browser and
//! Prometheus.

use std::fs;
use std::net::TcpListener;

use chaos_tests::cluster::patient_configuration;
use chaos_tests::lab::write_program;
use chaos_tests::nemesis::Fault;
use serde_json::Value;
use trust::{Authority, Role};

use crate::common::{assert_success, issue_key, require_lab, wait_for_output};
use crate::fixture::{Spec, TestCluster, start};

fn configuration() -> String {
    patient_configuration(3, 2).unwrap()
}

/// Waits until a script prints `text`.
pub(super) fn expect(cluster: &TestCluster, host: &str, script: &str, text: &str) {
    wait_for_output(text, || cluster.run_script(host, script));
}

/// As in etcd-io/etcd#7593, where a watch on a partitioned member stayed silent.
#[test]
fn following_the_events_fails_on_an_atm_that_is_cut_off() {
    let cluster = start!(Spec::file(configuration()));
    let (_, backup) = cluster.active_and_backup();
    cluster.inject(Fault::CUT_PEERS, &backup);
    let follow = "timeout 60 atmctl events --follow 2>&1; echo exit $?";
    let output = cluster.run_script(&backup, follow);
    assert!(output.contains("it hears no leader"), "{output}");
    assert!(output.contains("exit 69"), "{output}");
}

#[test]
fn an_unconfirmed_version_is_reverted_although_its_atm_has_died() {
    let cluster = start!(Spec::file(configuration()));
    let (active, _) = cluster.active();
    let apply = |mark, time| {
        cluster
            .apply(
                &active,
                &(configuration() + mark),
                &["--confirm-within", time],
            )
            .code
    };
    assert_ne!(apply("# too short", "0s"), Some(0));
    assert_eq!(apply("# kept", "1h"), Some(0));
    expect(
        &cluster,
        &active,
        "atmctl config confirm",
        "version 2 is confirmed",
    );
    assert_eq!(apply("# mistake", "4s"), Some(0));
    let successor = cluster.fail_over(Fault::KILL).after;
    let sees = |script, text| expect(&cluster, &successor, script, text);
    sees("atmctl config show", "# kept");
    sees("atmctl config confirm 3 2>&1", "version 4 is current");
}

#[test]
fn a_notify_program_hears_of_roles_and_events_while_another_one_hangs() {
    let cluster = start!(Spec::file(configuration()));
    let (active, _) = cluster.active();
    let [notify_script, hang] = ["tell", "hang"].map(|name| cluster.lab().dir().join(name));
    write_program(
        &notify_script,
        b"#!/bin/sh\necho \"$1 $3 $4 $(cat)\" >>$0.log\n",
    )
    .unwrap();
    write_program(&hang, b"#!/bin/sh\nsleep 50\n").unwrap();
    let lines = format!(
        "Notify {}\nNotify {} events=admin-state-set\n",
        hang.display(),
        notify_script.display()
    );
    assert_success(cluster.apply(&active, &(lines + &configuration()), &[]));
    let is_reported = |host: &str, state| {
        let line = format!(
            r#"INSTANCE {state} 100 {{"atm":"{}""#,
            cluster.name_of(host)
        );
        expect(&cluster, "client", "cat ../tell.log", &line);
    };
    is_reported(&active, "MASTER");
    cluster.run_script(&active, "atmctl server disable serv1 --force");
    is_reported(&active, "EVENT");
    // Let the backups catch up, or the successor would report the event again.
    cluster.wait_until_whole();
    let injected = cluster.fail_over(Fault::KILL);
    is_reported(&injected.after, "MASTER");
    cluster.heal(&injected);
    is_reported(&active, "BACKUP");
    cluster.end(&active);
    is_reported(&active, "STOP");
    let notifications = fs::read_to_string(notify_script.with_extension("log")).unwrap();
    assert_eq!(
        notifications.matches("INSTANCE EVENT").count(),
        1,
        "{notifications}"
    );
}

#[test]
fn metrics_probes_top_and_the_report_follow_the_cluster() {
    let cluster = start!(Spec::file(configuration()));
    let (active, _) = cluster.active();
    let sees = |script, text| expect(&cluster, &active, script, text);
    let small = configuration().replace("NumConnections", "NumConnections 100 #");
    assert_success(cluster.apply(&active, &small, &[]));
    let _lines: Vec<_> = (0..6).map(|_| cluster.lines(15)).collect();
    sees(
        "curl -s 127.0.0.1:9410/metrics",
        "atm_connections{state=\"live\"} 90\n",
    );
    sees(
        "atmctl status",
        "80 % of its limit for connections: make room with `NumConnections`",
    );
    sees("curl -s 127.0.0.1:9410/metrics", "subject=\"limits\"} 1\n");
    sees(
        "(sleep 1; echo q) | script -qc 'stty rows 40 cols 100; atmctl top' /dev/null",
        "serv2",
    );
    let report = "rm -f *.tar; atmctl report >/dev/null; tar -tf atm-report.tar | grep -c atmd.log";
    sees(report, "3");
    for other in cluster.others(&active) {
        cluster.inject(Fault::KILL, &other);
    }
    sees("curl -s 127.0.0.1:9410/metrics", "atm_active 0\n");
    sees("curl -si 127.0.0.1:9410/readyz", "503 Service");
    sees("curl -sf 127.0.0.1:9410/livez", "ok");
    sees(report, "1");
}

#[test]
fn the_console_gives_the_role_of_a_key_until_it_is_revoked() {
    require_lab!();
    let (authority, mut squatter) = (Authority::create().unwrap(), None);
    let cluster = Spec::file(configuration()).start_after(|lab| {
        squatter = lab.in_netns("atm1", || TcpListener::bind("0.0.0.0:910").ok())?;
        lab.give_keys(&authority)
    });
    let sees = |script: &str, text| expect(&cluster, "atm1", script, text);
    sees("atmctl status", "see `console_listen`");
    drop(squatter);
    sees("atmctl console", "https://");

    issue_key(cluster.lab(), &authority, Role::Viewer, "eve");
    let link = cluster.run_script(
        "atm1",
        "atmctl --endpoint 10.1.0.1:7410 --key eve.key console",
    );
    let (site, ticket) = link.trim().split_once("/#ticket=").unwrap();
    let log_in = format!(r#"curl -sk {site}/session -d '{{"ticket":"{ticket}"}}'"#);
    let session: Value = serde_json::from_str(&cluster.run_script("atm1", &log_in)).unwrap();
    let token = format!(
        "-H 'Authorization: Bearer {}'",
        session["token"].as_str().unwrap()
    );
    let code = |path, further: &str| {
        let curl =
            format!("curl -sk -o /dev/null -w '%{{http_code}}' {site}/{path} -d {{}} {further}");
        cluster.run_script("atm1", &curl)
    };
    sees(&log_in, "each works once");
    assert_eq!(code("api/v1/GetStatus", &token), "200");
    assert_eq!(code("api/v1/Switchover", &token), "403");
    assert_eq!(code("api/v1/GetStatus", "--cert eve.key"), "415");
    assert_eq!(code("session", ""), "401");
    assert_eq!(code("session", "--cert eve.key"), "200");
    assert_eq!(
        code("session", "--cert eve.key -H 'Origin: https://example.org'"),
        "403"
    );
    assert_eq!(code("session", "--cert eve.key -H Host:example.org"), "401");
    cluster.run_script("atm1", "atmctl pki revoke eve.key");
    sees("atmctl events", "key-revoked");
    assert_eq!(code("api/v1/GetStatus", &token), "401");
    assert_eq!(code("session", "--cert eve.key"), "401");
}
