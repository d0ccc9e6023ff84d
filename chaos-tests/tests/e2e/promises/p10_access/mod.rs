//! Unknown hosts and unprivileged users can neither read nor change anything.

mod key_state;
mod keys;
mod privileges;
mod rotation;

use std::fs;
use std::path::Path;

use chaos_tests::cluster::{SETTLE_MAX, patient_configuration};
use chaos_tests::lab::{Host, PEER_PORT, default_configuration, program};
use chaos_tests::nemesis::Fault;
use futures_util::stream;
use proto::admin::v1 as admin;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::peer::v1 as peer;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use proto::server::v1 as server;
use proto::server::v1::plan_service_client::PlanServiceClient;
use serde_json::Value;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};
use trust::{Authority, Role};

use crate::bare_lab::block_on;
use crate::common::{assert_success, assert_unbroken, ensure, require_lab, retry, wait};
use crate::fixture::{Spec, TestCluster, start};

/// Makes every dangerous call from `from` to `atm` and returns the errors.
fn assert_attack_denied(
    from: &Host<'_>,
    atm: &Host<'_>,
    text: &str,
) -> Vec<(&'static str, Status)> {
    let address = format!("http://{}:{PEER_PORT}", atm.address());
    let text = text.to_owned();
    let calls = async move {
        let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
        let mut admins = AdminServiceClient::new(channel.clone());
        let mut peers = PeerServiceClient::new(channel.clone());
        let mut plans = PlanServiceClient::new(channel);
        let apply = admin::ApplyConfigRequest {
            source: text,
            ..Default::default()
        };
        let mut relayed = Request::new(apply.clone());
        relayed
            .metadata_mut()
            .insert("atm-relayed", "1".parse().unwrap());
        let vote = peer::VoteRequest {
            vote: Some(peer::RaftVote {
                term: u64::MAX,
                node: 1,
                committed: false,
            }),
            ..Default::default()
        };
        let follow = server::FollowRequest {
            names: Some(server::ServerNames {
                configured: "serv1".to_owned(),
                ..Default::default()
            }),
            leaving: true,
            ..Default::default()
        };
        let appends = stream::iter([peer::AppendRequest::default()]);
        let chunks = stream::iter([peer::SnapshotRequest::default()]);
        vec![
            (
                "status",
                admins
                    .get_status(admin::GetStatusRequest::default())
                    .await
                    .unwrap_err(),
            ),
            ("apply", admins.apply_config(apply).await.unwrap_err()),
            ("relayed", admins.apply_config(relayed).await.unwrap_err()),
            ("vote", peers.vote(vote).await.unwrap_err()),
            ("append", peers.append(appends).await.unwrap_err()),
            ("snapshot", peers.snapshot(chunks).await.unwrap_err()),
            (
                "follow",
                plans.follow(stream::iter([follow])).await.unwrap_err(),
            ),
        ]
    };
    let errors = from.in_netns(|| block_on(calls)).unwrap();
    for (call, error) in &errors {
        assert_eq!(error.code(), Code::PermissionDenied, "{call}: {error}");
    }
    errors
}

#[test]
fn unknown_hosts_and_unprivileged_users_are_refused() {
    let cluster = start!(Spec::new(3, 3).patient());
    let (active, before) = cluster.active();
    let atm = cluster.host(&active);
    let client = cluster.host("client");
    let evil = "Services\n  UserCheck evil\n    /bin/sh\n  EndUserCheck\nEndServices\n";
    for (call, response) in assert_attack_denied(&client, &atm, evil) {
        let who = client.address().to_string();
        assert!(response.message().contains(&who), "{call}: {response}");
    }

    // The cluster is unchanged, and its status reports the refused calls.
    let (_, after) = cluster.active();
    assert_eq!(after.epoch, before.epoch);
    assert_eq!(after.config_version, before.config_version);
    let told = after
        .notices
        .iter()
        .filter(|notice| notice.starts_with("refused: "));
    assert_eq!(told.count(), 1, "{:?}", after.notices);
    assert!(cluster.counter(&active, "calls-refused") >= 7);

    // The address of an ATM or a server is not enough: any user there can call from a high port.
    for from in [cluster.others(&active)[0].as_str(), "serv1"] {
        let from = cluster.host(from);
        let responses = assert_attack_denied(&from, &atm, evil);
        let (_, follow) = responses.last().unwrap();
        assert!(follow.message().contains("port above 1023"), "{follow}");
    }

    // Try as an unprivileged user on the ATM's own host.
    let atmctl = program("atmctl").unwrap();
    let atmctl = atmctl.to_str().unwrap();
    let output = atm
        .exec([
            "setpriv",
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
            atmctl,
            "status",
        ])
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(69), "{printed}");
    assert!(
        printed.contains("run as root or as a member of the group atm"),
        "{printed}"
    );
}

#[test]
fn atmd_toml_allows_and_denies_hosts() {
    require_lab!();
    let settings = "trust = [\"10.1.0.200\"]\naccess = [\"deny 10.1.0.13\"]\n";
    let cluster = Spec::file(default_configuration(3, 3, 1).unwrap())
        .lab(|lab| lab.settings(settings))
        .start();
    let (active, _) = cluster.active();
    let lab = cluster.lab();
    let address = lab.host(&active).unwrap().address().to_string();
    let atmctl = program("atmctl").unwrap();
    let ask = |from: &str| {
        let argv = [atmctl.to_str().unwrap(), "--endpoint", &address, "status"];
        lab.host(from).unwrap().exec(argv).unwrap()
    };
    assert_eq!(ask("client").status.code(), Some(0));
    let denied = ask("serv3");
    let printed = String::from_utf8_lossy(&denied.stderr).into_owned();
    assert_eq!(denied.status.code(), Some(69), "{printed}");
    let refused = ask("serv1");
    let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{printed}");
    assert!(printed.contains("trust = "), "{printed}");
    retry("its connections are counted", || {
        let refused = cluster.counter(&active, "connections-refused");
        ensure(refused > 0, refused.to_string())
    });
}

/// Runs `atmctl` on the client with the given certificate. Returns the exit code and stderr.
fn with_key(cluster: &TestCluster, atm: &str, key: &Path, args: &[&str]) -> (Option<i32>, String) {
    let atmctl = program("atmctl").unwrap();
    let address = cluster.host(atm).address().to_string();
    let mut argv = vec![atmctl.to_str().unwrap(), "--endpoint", &address];
    argv.extend(["--key", key.to_str().unwrap()]);
    argv.extend(args);
    let output = cluster.host("client").exec(argv).unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), printed)
}

#[test]
fn a_running_cluster_gets_its_first_keys_and_then_demands_them() {
    require_lab!();
    // Disable health checks, whose results would change the digest.
    let text = patient_configuration(3, 3)
        .unwrap()
        .replace(" connect", " none");
    let cluster = Spec::file(&text).start();
    let lines = cluster.flowing_lines(20);
    let authority = Authority::create().unwrap();
    cluster.lab().give_keys(&authority).unwrap();
    let hosts = cluster.lab().hosts();
    let daemons = hosts
        .iter()
        .filter(|host| host.is_atm() || host.is_server());
    let daemons: Vec<String> = daemons.map(|host| host.name().to_owned()).collect();
    for host in &daemons {
        cluster.wait_for_log(host, "new certificates");
    }
    for host in &daemons {
        cluster.inject(Fault::RESTART, host);
        cluster.wait_until_whole();
        cluster.wait_for_flow(&lines);
    }

    // With certificates, no source address grants access, not even the address of another ATM.
    let (active, _) = cluster.active();
    let atm = cluster.host(&active);
    let other = cluster.host(&cluster.others(&active)[0]);
    assert_attack_denied(&other, &atm, "");
    cluster.wait_for_status("reports with certificates", &[&active], |status| {
        status
            .servers
            .iter()
            .filter(|server| server.report.is_some())
            .count()
            == 3
    });

    // Every ATM enforces the role in a user's certificate.
    let key = |role, name| cluster.lab().key_of(&authority, role, name).unwrap();
    let foreign_authority = Authority::create().unwrap();
    let foreign_authority = cluster
        .lab()
        .key_of(&foreign_authority, Role::Admin, "eve")
        .unwrap();
    let (viewer, operator) = (key(Role::Viewer, "vic"), key(Role::Operator, "olga"));
    let admin = key(Role::Admin, "ada");
    let server = key(Role::Server, "10.1.0.12");
    let conf = cluster.lab().dir().join("changed.conf");
    fs::write(&conf, text + "# changed\n").unwrap();
    let apply = ["config", "apply", conf.to_str().unwrap()];
    let digest = |host: &str| {
        let digest: Value = cluster.atmctl_json(host, &["digest"]);
        digest["sha256"].clone()
    };
    let before = digest(&active);
    for (who, args, expected) in [
        (&viewer, &["status"][..], 0),
        (&viewer, &["switchover"], 1),
        (&viewer, &["client", "block", "192.0.2.1"], 1),
        (&viewer, &apply, 1),
        (&viewer, &[&apply[..], &["--dry-run"]].concat(), 0),
        (&operator, &apply, 1),
        (&server, &["status"], 1),
        (&foreign_authority, &["status"], 69),
    ] {
        for atm in cluster.atms() {
            let (code, printed) = with_key(&cluster, &atm, who, args);
            assert_eq!(code, Some(expected), "{who:?} {args:?}: {printed}");
        }
    }
    assert_eq!(digest(&active), before);
    let backup = &cluster.others(&active)[0];
    let blocks = ["client", "block", "192.0.2.1"];
    for (who, args) in [(&operator, &blocks[..]), (&admin, &apply)] {
        let (code, printed) = with_key(&cluster, backup, who, args);
        assert_eq!(code, Some(0), "{who:?} {args:?}: {printed}");
    }
    // Revoking a certificate also closes its open connections.
    let followed = cluster.lab().dir().join("followed");
    let watching = std::thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let script = format!(
                "{} --endpoint {} --key {} events --follow > {}",
                program("atmctl").unwrap().display(),
                cluster.host(&active).address(),
                viewer.display(),
                followed.display()
            );
            let client = cluster.host("client");
            client.exec(["sh", "-c", &script]).unwrap()
        });
        let is_open = || fs::read(&followed).is_ok_and(|events| !events.is_empty());
        wait("the first events", is_open);
        let revoked = cluster.atmctl(&active, &["pki", "revoke", viewer.to_str().unwrap()]);
        assert_success(revoked);
        watching.join().unwrap()
    });
    assert_eq!(watching.status.code(), Some(69), "{watching:?}");
    for atm in cluster.atms() {
        retry("the certificate is of no use", || {
            match with_key(&cluster, &atm, &viewer, &["status"]) {
                (Some(1), printed) if printed.contains("is revoked") => Ok(()),
                (_, printed) => Err(printed),
            }
        });
    }

    // The history and the audit log record the user and the address, even for a relayed call.
    let history = cluster.atmctl(&active, &["config", "history"]);
    let who = format!("ada (admin) at {}", cluster.host("client").address());
    assert!(history.stdout.contains(&who), "{history:?}");
    // This call was audited last, so the other calls are already in the log.
    let log = cluster.wait_for_log(backup, &who);
    let noted = log
        .lines()
        .filter(|line| line.contains("audit") && line.contains(&who));
    assert_eq!(noted.count(), 1, "{log}");
    for words in [
        ["audit: done", "olga (operator)", "192.0.2.1"],
        ["audit: refused", "vic (viewer)", "Switchover"],
    ] {
        let has_all = |line: &str| words.iter().all(|word| line.contains(word));
        assert!(log.lines().any(has_all), "{words:?}: {log}");
    }
    assert_unbroken(lines);
}

#[test]
fn a_server_whose_routes_choose_another_address_is_heard() {
    require_lab!();
    let script =
        "ip address add 10.1.0.77/32 dev eth0; ip route add 10.1.0.0/29 dev eth0 src 10.1.0.77";
    let cluster = Spec::new(1, 1).start_after(|lab| {
        lab.host("serv1")?
            .capture_stdout(["sh", "-ec", script])
            .map(drop)
    });
    let observed = cluster.wait_for("its report", &["atm1"], SETTLE_MAX, |status| {
        status.servers[0].report.is_some()
    });
    observed.unwrap();
}
