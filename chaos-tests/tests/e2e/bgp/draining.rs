//! With `active=all`, an ATM's routes depend on its health, and it can leave without losing
//! traffic.

use std::fs;

use chaos_tests::lab::RoutingDaemon::Bird;
use chaos_tests::lab::{with_all_active, write_program};
use chaos_tests::nemesis::Fault;

use super::{spec, wait_for_routes_to, wait_until_complete};
use crate::common::assert_success;
use crate::fixture::{TestCluster, start};

/// A check that fails while the file `fail-N` exists, where the host's address is 10.1.N.1.
const CHECK: &str = r#"#!/bin/sh
exec test ! -e "$0-fail-$(ip -brief address | sed -n 's|.* 10\.1\.\([123]\)\.1/.*|\1|p')"
"#;

pub(super) fn replace(cluster: &TestCluster, from: &str, to: &str) {
    assert_success(cluster.edit("atm1", |text| text.replace(from, to)).unwrap());
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_withdraws_a_shared_address_without_a_loss() {
    const ALL: [&str; 3] = ["atm1", "atm2", "atm3"];
    let cluster = start!(spec(Bird));
    wait_until_complete(&cluster);
    cluster.assert_serves();
    let check = cluster.lab().dir().join("check");
    write_program(&check, CHECK.as_bytes()).unwrap();
    let (plain, check) = (" announce=bgp\n", check.display());
    let shared = format!(
        "{} Track program {check} user=root timeout=20\n",
        with_all_active(plain)
    );
    replace(&cluster, plain, &shared);
    wait_for_routes_to(&cluster, &ALL);

    // Once the check fails on every ATM, all routes are restored: a failing ATM is better than
    // none.
    for (atm, left) in [(1, &ALL[1..]), (2, &ALL[2..]), (3, &ALL[..])] {
        fs::write(format!("{check}-fail-{atm}"), "").unwrap();
        wait_for_routes_to(&cluster, left);
        cluster.wait_for_all_flows();
    }
    for atm in 1..=3 {
        fs::remove_file(format!("{check}-fail-{atm}")).unwrap();
    }

    for atm in ALL {
        let others: Vec<&str> = ALL.into_iter().filter(|it| *it != atm).collect();
        let name = cluster.name_of(atm);
        for (verb, left) in [("disable", &others[..]), ("enable", &ALL[..])] {
            assert_success(cluster.atmctl(atm, &["atm", verb, &name]));
            wait_for_routes_to(&cluster, left);
            cluster.wait_for_all_flows();
        }
        let ongoing = cluster.begin(Fault::TERMINATE, atm);
        wait_for_routes_to(&cluster, &others);
        cluster.wait_for_all_flows();
        ongoing.end();
        wait_for_routes_to(&cluster, &ALL);
    }

    replace(&cluster, &shared, plain);
    wait_until_complete(&cluster);
    cluster.close_all();
}
