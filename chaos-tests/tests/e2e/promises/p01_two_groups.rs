//! New hosts do not bootstrap a second cluster. If two clusters share a VIP, only the older cluster
//! serves it.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use chaos_tests::cluster::Status;
use chaos_tests::lab::GATEWAY_NAME;
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Kind, Observer, Prober};
use checkers::Checker;

use super::p08_members::{become_these, with};
use crate::common::{require_lab, retry};
use crate::fixture::{Spec, TestCluster, start};

/// Starts `hosts` with empty data directories and a file that lists `atms`.
fn start_anew(cluster: &TestCluster, hosts: &[&str], atms: &[&str]) {
    for host in hosts {
        let dir = cluster.host(host).dir();
        fs::remove_dir_all(dir.join("data")).unwrap();
        fs::write(dir.join("clusterserver.conf"), with(atms)).unwrap();
        cluster.inject(Fault::RESTART, host);
    }
}

/// Returns a cluster in which atm1 is the only member, and atm2 and atm3 are stopped.
fn one_atm() -> TestCluster {
    let cluster = Spec::new(3, 3).start();
    for host in cluster.atms() {
        cluster.inject(Fault::KILL, &host);
    }
    start_anew(&cluster, &["atm1"], &["1"]);
    cluster.active();
    cluster
}

fn wait_for_logged_notice(cluster: &TestCluster, host: &str, text: &str) {
    cluster.wait_for_notice(&[host], text);
    cluster.wait_for_log(host, text);
}

#[test]
fn new_hosts_wait_for_a_group_that_does_not_answer() {
    require_lab!();
    let cluster = one_atm();
    let (new, all) = (["atm2", "atm3"], ["1", "2", "3"]);
    let logged = new.map(|host| cluster.log(host).len());
    let logs = || {
        let logs = new.iter().zip(logged);
        logs.map(|(host, from)| cluster.log(host).split_off(from))
    };
    cluster.inject(Fault::STOP, "atm1");
    start_anew(&cluster, &new, &all);
    retry("they see each other", || {
        let seen = logs().all(|log| log.contains("have=2"));
        seen.then_some(()).ok_or_else(|| logs().collect())
    });
    // Wait long enough for either new host to have bootstrapped a cluster.
    thread::sleep(Duration::from_secs(4));
    for log in logs() {
        assert!(!log.contains("Raft started"), "{log}");
    }
    cluster.lab().resume("atm1").unwrap();
    become_these(&cluster, &all);
}

#[test]
fn the_younger_of_two_groups_yields_the_vip_and_both_say_so() {
    require_lab!();
    let cluster = one_atm();
    cluster.waive(Checker::SingleOwner);
    let (lab, young) = (cluster.lab(), ["atm2", "atm3"]);
    lab.inject(Fault::CUT, "atm1").unwrap();
    start_anew(&cluster, &young, &["2", "3"]);
    let is_active = |status: &Status| status.active.is_some();
    cluster.wait_for_status("a second group", &young, is_active);
    lab.heal_link("atm1").unwrap();
    wait_for_logged_notice(&cluster, "atm1", "another group of ATMs also has");
    for host in young {
        wait_for_logged_notice(&cluster, host, "to an older group of ATMs");
    }
    let is_yielded = |host: &&str| cluster.log(host).contains("has yielded");
    assert!(young.iter().all(is_yielded) && !is_yielded(&"atm1"));

    let observer = Observer::start(lab).unwrap();
    let _prober = Prober::start(lab, cluster.vip(), Duration::from_millis(10)).unwrap();
    let replies = retry("replies for the VIP", || {
        let mut events = observer.events_from(0);
        events.retain(|event| event.kind == Kind::ArpReply);
        (events.len() > 50)
            .then_some(events)
            .ok_or_else(String::new)
    });
    let senders: BTreeSet<_> = replies.iter().map(|event| event.source).collect();
    assert_eq!(senders, [lab.host("atm1").unwrap().mac()].into());

    // The older cluster cannot admit the other ATMs until the operator acts on the notice.
    let all = ["1", "2", "3"];
    cluster.apply("atm1", &with(&all), &[]);
    wait_for_logged_notice(&cluster, "atm1", "10.1.0.2 is a member of another group");
    for host in young {
        lab.inject(Fault::KILL, host).unwrap();
    }
    start_anew(&cluster, &young, &all);
    become_these(&cluster, &all);
}

/// Both ATMs see the VIP become free at the same time. This happens if keepalived is stopped after
/// the ATMs have started.
#[test]
#[ignore = "slow: make test-full"]
fn a_first_start_founds_one_group_once_the_vip_is_free() {
    let cluster = start!(Spec::new(2, 3).tie_breaker());
    let (lab, address) = (cluster.lab(), format!("{}/32", cluster.vip()));
    let change_address = |verb| {
        let command = format!("ip address {verb} {address} dev eth0");
        cluster.exec_line(GATEWAY_NAME, &command);
    };
    for atm in cluster.atms() {
        lab.inject(Fault::KILL, &atm).unwrap();
        fs::remove_dir_all(lab.host(&atm).unwrap().dir().join("data")).unwrap();
    }
    change_address("add");
    for atm in cluster.atms() {
        lab.inject(Fault::RESTART, &atm).unwrap();
    }
    for atm in cluster.atms() {
        cluster.wait_for_log(&atm, "answers for");
    }
    change_address("del");
    cluster.active();
    cluster.wait_until_whole();
}
