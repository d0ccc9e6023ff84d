//! Revocations and keys last through restarts, lost files, wrong files and a new group.

use std::fs;
use std::time::Duration;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, Status, steady_configuration, wait_until};
use chaos_tests::lab::{ATMD, Condition, Lab, ready};
use chaos_tests::nemesis::{Fault, Nemesis, ProcessFault, Target};
use trust::{Authority, Issued, Role};

use super::with_key;

fn start() -> Option<(Cluster, Authority)> {
    let authority = ready().then(Authority::create)?.unwrap();
    let builder = Lab::builder().conf(steady_configuration(3, 1).unwrap());
    let cluster = Cluster::start_prepared(builder, |lab| lab.give_keys(&authority));
    Some((cluster.unwrap(), authority))
}

fn wait_for_notice(cluster: &Cluster, words: &str) {
    let has_it = |status: &Status| status.notices.iter().any(|it| it.contains(words));
    let seen = cluster.wait_for(words, &cluster.atms(), SETTLE_MAX, has_it);
    seen.unwrap();
}

fn wait_for_log(cluster: &Cluster, host: &str, words: &str) {
    let is_logged = || {
        let log = cluster.log(host).unwrap();
        log.contains(words).then_some(()).ok_or(log)
    };
    wait_until(words, SETTLE_MAX, is_logged).unwrap();
}

/// Waits until the daemon on `host` has exited with an error that contains `words`.
fn wait_for_exit(cluster: &Cluster, host: &str, words: &str) {
    wait_for_log(cluster, host, words);
    wait_until("its exit", SETTLE_MAX, || {
        let condition = cluster.lab().condition(host, ATMD).unwrap();
        let is_dead = condition == Condition::Dead;
        is_dead.then_some(()).ok_or(format!("{condition:?}"))
    })
    .unwrap();
}

#[test]
fn a_key_stays_revoked_without_a_leader_and_in_a_new_group() {
    let Some((cluster, authority)) = start() else {
        return;
    };
    let (lab, (active, _)) = (cluster.lab(), cluster.active().unwrap());
    let [backup, absent]: [String; 2] = cluster.others(&active).try_into().unwrap();
    let [revoked, valid] =
        ["eve", "ada"].map(|it| lab.key_of(&authority, Role::Admin, it).unwrap());
    // Each ATM lists the events itself, so no leader can refuse the call in its place.
    let wait_for_refusal = |atm: &str, words: &str| {
        wait_until(words, SETTLE_MAX, || {
            let (code, printed) = with_key(&cluster, atm, &revoked, &["events"]);
            assert_ne!(code, Some(0), "{atm} accepts the revoked key");
            printed.contains(words).then_some(()).ok_or(printed)
        })
        .unwrap();
    };
    lab.kill(&absent, ATMD).unwrap();
    let output = cluster.atmctl(&active, &["pki", "revoke", revoked.to_str().unwrap()]);
    assert_eq!(output.unwrap().code, Some(0));
    lab.kill(&backup, ATMD).unwrap();
    lab.kill(&active, ATMD).unwrap();

    for (atm, words) in [(&backup, "is revoked"), (&absent, "cannot check keys")] {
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
    // This ATM can learn of the revocation only from the new group.
    wait_until("the restored revocation", SETTLE_MAX, || {
        let events = cluster.atmctl(&absent, &["events"]).unwrap().stdout;
        events.contains("earlier group").then_some(()).ok_or(events)
    })
    .unwrap();
    wait_for_refusal(&absent, "is revoked");
    wait_until("a valid key to work", SETTLE_MAX, || {
        let (code, printed) =
            with_key(&cluster, &absent, &valid, &["client", "block", "192.0.2.1"]);
        (code == Some(0)).then_some(()).ok_or(printed)
    })
    .unwrap();
}

#[test]
fn hosts_that_lose_their_key_files_do_not_run_without_them() {
    let Some((cluster, _)) = start() else {
        return;
    };
    let (lab, nemesis) = (cluster.lab(), Nemesis::new(&cluster));
    // The cluster can be whole before the server has read its key.
    wait_for_log(&cluster, "serv1", "server agent connected to ATM");
    lab.hide_key("serv1").unwrap();
    wait_for_notice(&cluster, "cannot restart without its keys");
    lab.restart("serv1", ATMD).unwrap();
    wait_for_exit(&cluster, "serv1", "this host has had keys");
    lab.restore_key("serv1").unwrap();
    lab.restart("serv1", ATMD).unwrap();

    let lost = Fault::Process(ProcessFault::LostKeys);
    let (atms, mut undo) = nemesis.inject(Target::AllAtms, lost).unwrap();
    for atm in &atms {
        wait_for_exit(&cluster, atm, "this host has had keys");
    }
    undo.run(&nemesis).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}

#[test]
fn an_atm_does_not_use_a_key_of_another_authority() {
    let Some((cluster, authority)) = start() else {
        return;
    };
    let (lab, (active, _)) = (cluster.lab(), cluster.active().unwrap());
    let [wrong, other]: [String; 2] = cluster.others(&active).try_into().unwrap();
    let valid = Duration::from_hours(1);
    let give = |authority| lab.give_key(&wrong, authority, valid).unwrap();
    let foreign = Authority::create().unwrap();
    give(&foreign);
    wait_for_notice(&cluster, "does not use the new keys");
    // The restart replaces the connection between the backups, which the failover then needs.
    lab.restart(&other, ATMD).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    cluster.heal(&injected).unwrap();

    lab.restart(&wrong, ATMD).unwrap();
    wait_for_exit(&cluster, &wrong, "would cut this ATM off");
    give(&authority);
    lab.restart(&wrong, ATMD).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}

#[test]
fn a_witness_needs_no_authority_and_its_key_can_be_revoked() {
    if !ready() {
        return;
    }
    let text = steady_configuration(3, 1).unwrap();
    let builder = Lab::builder().conf(text.replace("AddAtm 10.1.0.3", "AddAtm 10.1.0.3 witness"));
    let authority = Authority::create().unwrap();
    let cluster = Cluster::start_prepared(builder, |lab| {
        lab.give_keys(&authority)?;
        let issued = lab.key_of(&authority, Role::Peer, "10.1.0.3")?;
        fs::rename(issued, lab.host("atm3")?.dir().join("cluster.key")).unwrap();
        Ok(())
    })
    .unwrap();
    let lab = cluster.lab();
    // The failover needs the witness's vote.
    let injected = cluster.fail_over(Fault::KILL).unwrap();
    cluster.heal(&injected).unwrap();

    let key = lab.host("atm3").unwrap().dir().join("cluster.key");
    let output = cluster.atmctl("atm1", &["pki", "revoke", key.to_str().unwrap()]);
    assert_eq!(output.unwrap().code, Some(0));
    let is_cut_off = |status: &Status| status.atms.iter().any(|atm| !atm.reachable);
    let cut_off = cluster.wait_for("an unreachable witness", &["atm1"], SETTLE_MAX, is_cut_off);
    cut_off.unwrap();
    let serial = &Issued::all_in(&key).unwrap()[0].serial;
    let known = lab.host("serv1").unwrap().dir();
    let known = known.join("data-keys/server-revoked.json");
    wait_until("the server to learn of it", SETTLE_MAX, || {
        let known = fs::read_to_string(&known).map_err(|error| error.to_string())?;
        known.contains(serial).then_some(()).ok_or(known)
    })
    .unwrap();

    let renewed = lab.key_of(&authority, Role::Peer, "10.1.0.3").unwrap();
    fs::rename(renewed, key).unwrap();
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}
