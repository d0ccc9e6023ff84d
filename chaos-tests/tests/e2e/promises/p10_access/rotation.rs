//! `atmctl pki rotate` replaces the CA under traffic, and locks out only the old CA's holders.

use std::fs;
use std::path::PathBuf;

use chaos_tests::cluster::{SETTLE_MAX, Status};
use chaos_tests::lab::{ATMD, program, ready};
use chaos_tests::nemesis::Fault;
use trust::{Authority, Role, Stage};

use super::keys::{AccessOutcome, YEAR, call, key, with_channel};
use crate::common::{assert_unbroken, ensure, retry, wait_for_output};
use crate::fixture::{Spec, TestCluster};

const READ: &str = "/atm.admin.v1.AdminService/GetDigest";

/// Starts three ATMs and a server. The third ATM has an issued certificate, as a witness does.
fn start() -> Option<(TestCluster, Authority)> {
    start_with(Spec::new(3, 1).patient())
}

pub(super) fn start_with(spec: Spec) -> Option<(TestCluster, Authority)> {
    let authority = ready().then(Authority::create)?.unwrap();
    let cluster = spec.start_after(|lab| {
        lab.give_keys(&authority)?;
        let issued = lab.key_of(&authority, Role::Peer, "10.1.0.3")?;
        fs::rename(issued, lab.host("atm3")?.dir().join("cluster.key")).unwrap();
        Ok(())
    });
    wait_for_agent(&cluster);
    Some((cluster, authority))
}

fn key_file(cluster: &TestCluster, host: &str) -> PathBuf {
    cluster.file(host, "cluster.key")
}

fn wait_for_agent(cluster: &TestCluster) {
    let follows = |status: &Status| status.servers[0].report.is_some();
    cluster.wait_for_status("the server's report", &cluster.atms(), follows);
}

/// Returns the output of a rotation, or its error.
fn rotate(cluster: &TestCluster, atm: &str, options: &[&str]) -> Result<String, String> {
    let atmctl = program("atmctl").unwrap().display().to_string();
    let command = [&[&atmctl, "pki", "rotate"], options].concat();
    let host = cluster.host(atm);
    let output = host.exec_within(4 * SETTLE_MAX, command).unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    match output.status.success() {
        true => Ok(text(output.stdout)),
        false => Err(text(output.stderr)),
    }
}

#[test]
fn a_rotation_breaks_no_connection_and_ends_the_old_authority() {
    let Some((cluster, old)) = start() else {
        return;
    };
    let (lines, (active, _)) = (cluster.lines(10), cluster.active());
    assert!(
        rotate(&cluster, "atm3", &[])
            .unwrap_err()
            .contains("does not have the certificate authority")
    );
    let tokens = |command| cluster.run_script("atm1", &format!("atmctl -o json token {command}"));
    assert!(tokens("create --role server").contains("ATM1-server-"));
    let thief = key(&old, Role::Admin, "thief", YEAR);
    with_channel(&cluster, "atm1", Some(&thief), async |channel| {
        assert_eq!(call(&channel, READ, false).await, AccessOutcome::Admitted);
        rotate(&cluster, "atm2", &[]).unwrap();
        assert_eq!(
            call(&channel, READ, false).await,
            AccessOutcome::NoConnection
        );
    });
    assert_eq!(cluster.active().0, active);
    assert_unbroken(lines);
    let left = tokens("list");
    assert!(left.contains("[]"), "{left}");

    let new = Authority::read(&key_file(&cluster, "atm1")).unwrap();
    assert_eq!(new.stage(), Stage(3));
    let other = Authority::read(&key_file(&cluster, "atm2")).unwrap();
    assert!(new.to_pem() == other.to_pem());
    assert!(Authority::read(&key_file(&cluster, "atm3")).is_err());
    let user = key(&new, Role::Viewer, "vic", YEAR);
    let ask = async |channel| call(&channel, READ, false).await;
    let outcome = with_channel(&cluster, "atm3", Some(&user), ask);
    assert_eq!(outcome, AccessOutcome::Admitted);

    // These two hosts have the new CA only in their key state. A second rotation needs them both.
    for host in ["atm3", "serv1"] {
        cluster.inject(Fault::RESTART, host);
    }
    cluster.wait_until_whole();
    wait_for_agent(&cluster);
    retry("a second rotation", || rotate(&cluster, "atm1", &[]));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_rotation_waits_for_absent_hosts_and_continues_on_another_atm() {
    let Some((cluster, old)) = start() else {
        return;
    };
    let lab = cluster.lab();
    let stage = |atm| Authority::read(&key_file(&cluster, atm)).unwrap().stage();
    for absent in ["serv1", "atm3"] {
        lab.kill(absent, ATMD).unwrap();
    }
    cluster.active();
    let error = rotate(&cluster, "atm1", &[]).unwrap_err();
    let (_, absent) = error.split_once("These hosts are absent:").expect(&error);
    assert!(
        absent.contains("serv1: no agent") && absent.contains("10.1.0.3: "),
        "{error}"
    );
    assert_eq!(["atm1", "atm2"].map(stage), [old.stage(); 2]);
    for absent in ["serv1", "atm3"] {
        lab.restart(absent, ATMD).unwrap();
    }
    cluster.wait_until_whole();
    wait_for_agent(&cluster);

    // A directory in the place of the file keeps the server from saving its new certificate.
    let saved = lab
        .host("serv1")
        .unwrap()
        .dir()
        .join("data-keys/server.crt");
    fs::remove_file(&saved).unwrap();
    fs::create_dir(&saved).unwrap();
    let error = rotate(&cluster, "atm1", &["--timeout", "15"]).unwrap_err();
    assert!(error.contains("serv1: serv1 cannot save"), "{error}");
    assert_eq!(["atm1", "atm2"].map(stage), [Stage(1); 2]);
    cluster.wait_for_notice(&cluster.atms(), "trusts two certificate authorities");
    fs::remove_dir(&saved).unwrap();

    lab.inject(Fault::RESTART, "atm1").unwrap();
    cluster.wait_until_whole();
    retry("the rest of the rotation", || rotate(&cluster, "atm2", &[]));
    assert_eq!(["atm1", "atm2"].map(stage), [Stage(3); 2]);

    lab.kill("serv1", ATMD).unwrap();
    let output = rotate(&cluster, "atm2", &["--skip-absent"]).unwrap();
    assert!(output.contains("run atmd: serv1"), "{output}");
    assert_eq!(["atm1", "atm2"].map(stage), [Stage(6); 2]);
}

/// Begins a rotation while the server's agent is disconnected, and then lets the agent return.
fn assert_waits_for_the_server(option: &str) {
    let Some((cluster, _)) = start() else {
        return;
    };
    let (lab, atmctl) = (cluster.lab(), program("atmctl").unwrap());
    let atm = lab.host("atm2").unwrap();
    lab.kill("serv1", ATMD).unwrap();
    let script = format!("{} pki rotate {option}; echo exit $?", atmctl.display());
    atm.spawn("rotate", ["sh", "-c", &script], &[]).unwrap();
    let read = || fs::read_to_string(atm.log("rotate")).unwrap();
    wait_for_output("serv1", read);
    lab.restart("serv1", ATMD).unwrap();
    let output = wait_for_output("exit ", read);
    assert!(output.contains("exit 0"), "{output}");
    assert!(!output.contains("Skipped"), "{output}");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_server_that_is_reconnecting_does_not_prevent_a_rotation() {
    assert_waits_for_the_server("");
}

#[test]
fn a_server_that_is_reconnecting_is_not_skipped() {
    assert_waits_for_the_server("--skip-absent");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_step_reaches_all_hosts_without_the_command() {
    let Some((cluster, mut authority)) = start() else {
        return;
    };
    let saved = |host: &str, role: &str| {
        let file = format!("data-keys/{role}.crt");
        let text = fs::read_to_string(cluster.host(host).dir().join(file)).unwrap();
        text.split_once("-----END").unwrap().1.to_owned()
    };
    for _ in 0..3 {
        authority = authority.next_step().unwrap();
        let before = saved("atm1", "peer");
        authority.replace(&key_file(&cluster, "atm1")).unwrap();
        retry("the step on all hosts", || {
            let own = saved("atm1", "peer");
            let others = [("atm2", "peer"), ("atm3", "peer"), ("serv1", "server")];
            let behind = others.iter().find(|(host, role)| saved(host, role) != own);
            ensure(own != before && behind.is_none(), format!("{behind:?}"))
        });
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_minority_cannot_rotate() {
    let Some((cluster, old)) = start() else {
        return;
    };
    for absent in ["atm2", "atm3"] {
        cluster.lab().kill(absent, ATMD).unwrap();
    }
    let error = rotate(&cluster, "atm1", &["--skip-absent"]).unwrap_err();
    assert!(error.contains("majority"), "{error}");
    let own = Authority::read(&key_file(&cluster, "atm1")).unwrap();
    assert_eq!(own.stage(), old.stage());
}
