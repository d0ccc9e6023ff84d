//! An ATM is blamed only if another one gets a reply, and it gets none.

use std::time::{Duration, Instant};

use chaos_tests::lab::LINES_PORT;
use chaos_tests::nemesis::Fault;

use crate::fixture::{Spec, TestCluster, start};

const SERVERS: [&str; 2] = ["serv1", "serv2"];

/// Longer than an ATM needs to compare its results and to raise a condition.
const BLAMED_WITHIN: Duration = Duration::from_secs(8);

fn spec() -> Spec {
    let spec = Spec::healthy(3, 2).patient();
    spec.checks_every(Duration::from_secs(1))
}

fn assert_no_blame(cluster: &TestCluster) {
    let until = Instant::now() + BLAMED_WITHIN;
    while Instant::now() < until {
        for atm in cluster.atms() {
            let log = cluster.log(&atm);
            let blames = ["no server answers it", "to other ATMs, but not"];
            assert!(!blames.iter().any(|it| log.contains(it)), "{log}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_has_just_started_is_no_evidence_that_a_vip_replies() {
    let cluster = start!(spec().checks_every(Duration::from_secs(4)));
    let (active, backup) = cluster.active_and_backup();
    cluster.end(&backup);
    cluster.filter(&SERVERS, "input", "ip protocol 4 drop");
    cluster.wait_for_log(&active, "but none does at");
    cluster.inject(Fault::RESTART, &backup);
    assert_no_blame(&cluster);
    assert_eq!(cluster.active().0, active);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_gives_way_if_a_vip_replies_only_to_the_others() {
    let cluster = start!(spec());
    let (active, _) = cluster.active();
    let rule = format!("ip saddr {} ip protocol 4 drop", cluster.name_of(&active));
    cluster.filter(&SERVERS, "prerouting", &rule);
    cluster.wait_for_log(&active, "to other ATMs, but not");
    cluster.wait_for_successor(&active);
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_that_fail_for_all_atms_are_no_fault_of_an_atm() {
    let spec = spec().edit(|config| config.servers.iter_mut().for_each(|it| it.noping = true));
    let cluster = start!(spec);
    for verdict in ["reject with tcp reset", "drop"] {
        let rule = format!("tcp dport {LINES_PORT} {verdict}");
        cluster.filter(&SERVERS, "input", &rule);
        cluster.wait_for_verdict("atm1", 2, "no server of lines is up");
        assert_no_blame(&cluster);
        cluster.unfilter(&SERVERS);
    }
}

/// With the default times, the ATMs see each outage begin and end at different moments.
#[test]
#[ignore = "slow: make test-full"]
fn servers_that_are_silent_for_some_seconds_are_no_fault_of_an_atm() {
    let spec = spec().checks_every(Duration::from_secs(2));
    let cluster = start!(spec.edit(|config| {
        config.server_pools.iter_mut().for_each(|it| it.fall = 2);
    }));
    let (active, _) = cluster.active();
    for seconds in [9, 5, 7, 6] {
        cluster.filter(&SERVERS, "input", "meta nfproto ipv4 drop");
        std::thread::sleep(Duration::from_secs(seconds));
        cluster.unfilter(&SERVERS);
        assert_no_blame(&cluster);
    }
    assert_eq!(cluster.active().0, active);
}
