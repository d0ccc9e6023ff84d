//! P7 and P8: a configuration is committed at one index on all ATMs or rejected whole, and live
//! connections stay untouched.

use chaos_tests::cluster::{Applied, patient_configuration, with_scheduler};
use conf::Scheduler;
use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::bare_lab::block_on;
use crate::common::{assert_unbroken, require_lab, retry, without_lines};
use crate::fixture::{Spec, TestCluster, start};

/// Returns the current configuration version and text on `host`.
fn shown(cluster: &TestCluster, host: &str) -> (u64, String) {
    let shown: v1::GetConfigResponse = cluster.atmctl_json(host, &["config", "show"]);
    (shown.version, shown.source)
}

/// Sends `text` directly over gRPC, bypassing the checks of `atmctl`, and returns the error.
fn refusal(cluster: &TestCluster, host: &str, text: &str) -> Status {
    let request = v1::ApplyConfigRequest {
        source: text.to_owned(),
        expected_version: 0,
        ..Default::default()
    };
    let socket = cluster.host(host).admin_socket();
    let call = async {
        let address = format!("unix:{}", socket.display());
        let mut admin = AdminServiceClient::connect(address).await.unwrap();
        admin.apply_config(request).await.unwrap_err()
    };
    block_on(call)
}

#[test]
fn a_version_is_in_force_everywhere_and_live_connections_stay_where_they_are() {
    require_lab!();
    // The first version lists three of the four servers. The test relies on round robin, but the
    // default scheduler uses hashing while the log is slow.
    let four = with_scheduler(&patient_configuration(3, 4).unwrap(), Scheduler::Wrr).unwrap();
    let cluster = Spec::file(&four).start();
    let (active, status) = cluster.active();
    let three = without_lines(&four, "serv4");
    let applied: Applied = cluster.apply(&active, &three, &[]).json().unwrap();
    assert_eq!(
        (applied.version, applied.unchanged),
        (Some(status.config_version + 1), false)
    );
    let lines = cluster.lines(30);
    let before = cluster.wait_for_records(&active, 30);
    assert!(before.values().any(|server| server == "serv1"));
    assert!(!before.values().any(|server| server == "serv4"));

    // Replace one server with another, sending the change through a backup.
    let backup = cluster.others(&active).remove(0);
    let changed = without_lines(&four, "serv1");
    let applied: Applied = cluster.apply(&backup, &changed, &[]).json().unwrap();
    let version = status.config_version + 2;
    assert_eq!(applied.version, Some(version));
    assert!(applied.index.is_some());
    for atm in cluster.atms() {
        retry("the version on every ATM", || match shown(&cluster, &atm) {
            (number, text) if number == version && text == changed => Ok(()),
            (number, _) => Err(format!("version {number} on {atm}")),
        });
    }
    cluster.wait_for_flow(&lines);
    assert_eq!(
        cluster.connections(&active).unwrap(),
        before,
        "moved or lost"
    );

    // A server that joins a service gets no clients until its first checks have passed.
    cluster.wait_for_status("the checks of serv4", &[&active], |status| {
        let lines = status.server("serv4").and_then(|it| it.service("lines"));
        lines.is_some_and(|it| it.healthy && !it.unchecked)
    });
    let newer = cluster.lines(30);
    let servers = newer.snapshot().servers;
    assert_eq!(servers.get("serv1"), None, "{servers:?}");
    assert_eq!(servers.get("serv4"), Some(&10), "{servers:?}");
    for client in [lines, newer] {
        assert_unbroken(client);
    }
}

#[test]
fn a_rejected_configuration_changes_nothing() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, status) = cluster.active();
    let backup = cluster.others(&active).remove(0);
    let sound = patient_configuration(3, 3).unwrap();
    let before = shown(&cluster, &active);

    // All errors are reported at once, each with its line number.
    let broken =
        format!("{sound}\nNonsense\nServers\n  Server serv9 10.1.0.19 teleport\nEndServers\n");
    let line = |word: &str| broken.lines().position(|l| l.contains(word)).unwrap() as u64 + 1;
    for host in [&active, &backup] {
        let response = cluster.apply(host, &broken, &[]);
        assert_eq!(response.code, Some(1), "{response:?}");
        let refused: Applied = response.json_of_any().unwrap();
        assert_eq!((refused.version, refused.index), (None, None));
        for word in ["Nonsense", "teleport"] {
            let named = refused
                .problems
                .iter()
                .any(|p| p.line == Some(line(word)) && p.severity == "error");
            assert!(named, "{word}: {refused:#?}");
            assert!(response.stderr.contains(word), "{}", response.stderr);
        }
        // A backup relays the leader's error, including its details.
        let status = refusal(&cluster, host, &broken);
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        let details = status.get_details_bad_request().unwrap();
        for word in ["Nonsense", "teleport"] {
            let place = format!("source:{}:", line(word));
            let mut violations = details.field_violations.iter();
            let named = violations.any(|found| found.field.starts_with(&place));
            assert!(named, "{word}: {details:#?}");
        }
    }

    // Only the cluster can detect a host name that does not resolve.
    let unknown = sound.replace("10.1.0.13", "nobody.example.invalid");
    let response = cluster.apply(&active, &unknown, &[]);
    assert_eq!(response.code, Some(1), "{response:?}");
    assert!(
        response.stderr.contains("nobody.example.invalid"),
        "{}",
        response.stderr
    );

    // The expected version does not match, as after a concurrent change.
    let commented = format!("# mine\n{sound}");
    let wrong = (status.config_version + 1).to_string();
    for host in [&active, &backup] {
        let response = cluster.apply(host, &commented, &["--expect-version", &wrong]);
        assert_eq!(response.code, Some(1), "{response:?}");
        assert!(response.stderr.contains(&wrong), "{}", response.stderr);
    }
    for atm in cluster.atms() {
        assert_eq!(shown(&cluster, &atm), before, "{atm}");
    }

    let right = status.config_version.to_string();
    let applied: Applied = cluster
        .apply(&backup, &commented, &["--expect-version", &right])
        .json()
        .unwrap();
    assert_eq!(applied.version, Some(status.config_version + 1));
    // The first of these records that a file has caught up with the edit.
    for _ in 0..2 {
        let again: Applied = cluster.apply(&backup, &commented, &[]).json().unwrap();
        assert!(again.unchanged && again.index.is_none(), "{again:?}");
        assert_eq!(again.version, Some(status.config_version + 2));
    }
}
