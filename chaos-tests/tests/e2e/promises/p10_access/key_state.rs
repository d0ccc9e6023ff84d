//! Revocations and certificates survive restarts, lost files, wrong files and a rebuilt cluster.

use std::fs;
use std::time::Duration;

use chaos_tests::cluster::{Status, steady_configuration};
use chaos_tests::lab::{ATMD, Condition};
use chaos_tests::nemesis::{Fault, ProcessFault, Target};
use trust::{Authority, Issued, Role};

use super::with_key;
use crate::common::{assert_success, ensure, retry, wait_for_output};
use crate::fixture::{Spec, TestCluster};

fn start() -> Option<(TestCluster, Authority)> {
    super::keys::start_with(&steady_configuration(3, 1).unwrap())
}

/// Waits until the daemon on `host` has exited with an error that contains `words`.
fn wait_for_exit(cluster: &TestCluster, host: &str, words: &str) {
    cluster.wait_for_log(host, words);
    retry("its exit", || {
        let condition = cluster.lab().condition(host, ATMD).unwrap();
        let is_dead = condition == Condition::Dead;
        ensure(is_dead, format!("{condition:?}"))
    });
}

#[test]
fn a_key_stays_revoked_without_a_leader_and_in_a_new_group() {
    let Some((cluster, authority)) = start() else {
        return;
    };
    let (lab, (active, _)) = (cluster.lab(), cluster.active());
    let [backup, absent]: [String; 2] = cluster.others(&active).try_into().unwrap();
    let [revoked, valid] =
        ["eve", "ada"].map(|it| lab.key_of(&authority, Role::Admin, it).unwrap());
    // `events` is served locally, so a refusal comes from this ATM and not from the leader.
    let wait_for_refusal = |atm: &str, words: &str| {
        retry(words, || {
            let (code, printed) = with_key(&cluster, atm, &revoked, &["events"]);
            assert_ne!(code, Some(0), "{atm} accepts the revoked certificate");
            ensure(printed.contains(words), printed)
        });
    };
    lab.kill(&absent, ATMD).unwrap();
    let output = cluster.atmctl(&active, &["pki", "revoke", revoked.to_str().unwrap()]);
    assert_success(output);
    lab.kill(&backup, ATMD).unwrap();
    lab.kill(&active, ATMD).unwrap();

    for (atm, words) in [
        (&backup, "is revoked"),
        (&absent, "cannot check certificates"),
    ] {
        lab.restart(atm, ATMD).unwrap();
        wait_for_refusal(atm, words);
        lab.kill(atm, ATMD).unwrap();
    }

    for atm in cluster.atms() {
        fs::remove_dir_all(lab.host(&atm).unwrap().dir().join("data")).unwrap();
        lab.restart(&atm, ATMD).unwrap();
    }
    for atm in [&active, &backup] {
        wait_for_refusal(atm, "is revoked");
    }
    // This ATM can get the revocation only from the new cluster.
    let events = || cluster.events(&absent);
    wait_for_output("earlier group", events);
    wait_for_refusal(&absent, "is revoked");
    retry("a valid certificate to work", || {
        let (code, printed) =
            with_key(&cluster, &absent, &valid, &["client", "block", "192.0.2.1"]);
        ensure(code == Some(0), printed)
    });
}

#[test]
fn hosts_that_lose_their_key_files_do_not_run_without_them() {
    let Some((cluster, _)) = start() else {
        return;
    };
    let lab = cluster.lab();
    // The cluster can be ready before the server has read its certificate.
    cluster.wait_for_log("serv1", "server agent connected to ATM");
    lab.hide_key("serv1").unwrap();
    cluster.wait_for_notice(&cluster.atms(), "cannot restart without its certificates");
    lab.restart("serv1", ATMD).unwrap();
    wait_for_exit(&cluster, "serv1", "this host has had certificates");
    lab.restore_key("serv1").unwrap();
    lab.restart("serv1", ATMD).unwrap();

    let lost = Fault::Process(ProcessFault::LostKeys);
    let ongoing = cluster.begin(lost, Target::AllAtms);
    let atms = ongoing.hosts.clone();
    for atm in &atms {
        wait_for_exit(&cluster, atm, "this host has had certificates");
    }
    ongoing.end();
    cluster.wait_until_whole();
}

#[test]
fn an_atm_does_not_use_a_key_of_another_authority() {
    let Some((cluster, authority)) = start() else {
        return;
    };
    let (lab, (active, _)) = (cluster.lab(), cluster.active());
    let [wrong, other]: [String; 2] = cluster.others(&active).try_into().unwrap();
    let valid = Duration::from_hours(1);
    let give = |authority| lab.give_key(&wrong, authority, valid).unwrap();
    let foreign = Authority::create().unwrap();
    give(&foreign);
    cluster.wait_for_notice(&cluster.atms(), "does not use the new certificates");
    // The restart makes the backups reconnect to each other, which the failover depends on.
    lab.restart(&other, ATMD).unwrap();
    cluster.wait_until_whole();
    let injected = cluster.fail_over(Fault::KILL);
    cluster.heal(&injected);

    lab.restart(&wrong, ATMD).unwrap();
    wait_for_exit(&cluster, &wrong, "would cut this ATM off");
    give(&authority);
    lab.restart(&wrong, ATMD).unwrap();
    cluster.wait_until_whole();
}

#[test]
fn a_witness_needs_no_authority_and_its_key_can_be_revoked() {
    let Some((cluster, authority)) = super::rotation::start_with(Spec::new(3, 1).witness()) else {
        return;
    };
    let lab = cluster.lab();
    // The failover needs the witness's vote.
    let injected = cluster.fail_over(Fault::KILL);
    cluster.heal(&injected);

    let key = lab.host("atm3").unwrap().dir().join("cluster.key");
    let output = cluster.atmctl("atm1", &["pki", "revoke", key.to_str().unwrap()]);
    assert_success(output);
    let is_cut_off = |status: &Status| status.atms.iter().any(|atm| !atm.reachable);
    cluster.wait_for_status("an unreachable witness", &["atm1"], is_cut_off);
    let serial = &Issued::all_in(&key).unwrap()[0].serial;
    let known = lab.host("serv1").unwrap().dir();
    let known = known.join("data-keys/server-revoked.json");
    retry("the server to learn of it", || {
        let known = fs::read_to_string(&known).map_err(|error| error.to_string())?;
        ensure(known.contains(serial), known)
    });

    let renewed = lab.key_of(&authority, Role::Peer, "10.1.0.3").unwrap();
    fs::rename(renewed, key).unwrap();
    cluster.wait_until_whole();
}
