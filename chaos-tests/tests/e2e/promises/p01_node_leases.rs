//! P1 with node leases (ADR-0036): an ATM keeps its lease whatever happens to another one, and
//! loses it when it is cut off itself.

use std::time::Duration;

use chaos_tests::cluster::Status;
use chaos_tests::nemesis::Fault;

use crate::common::with_host_option;
use crate::fixture::{Spec, TestCluster};

#[test]
#[ignore = "slow: make test-full"]
fn the_loss_of_another_atm_interrupts_no_lease() {
    let Some(cluster) = start(3) else { return };
    prefer(&cluster, "atm3");
    for fault in [Fault::KILL, Fault::STOP, Fault::CUT, Fault::TERMINATE] {
        for victim in ["atm1", "atm2"] {
            // The first victim is the leader, and the second a follower.
            cluster.switchover("atm1");
            let others = cluster.others(victim);
            let lapses = || {
                others
                    .iter()
                    .map(|it| lapses(&cluster, it))
                    .collect::<Vec<_>>()
            };
            let before = lapses();
            let ongoing = cluster.begin(fault.clone(), victim);
            wait_for(&cluster, &others, "atm3");
            ongoing.end();
            wait_for(&cluster, &cluster.atms(), "atm3");
            assert_eq!(lapses(), before, "{fault:?} of {victim}");
        }
    }
    assert_eq!(lapses(&cluster, "atm3"), 0);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_is_cut_off_or_paused_loses_its_lease_and_gets_another() {
    let Some(cluster) = start(3) else { return };
    cluster.switchover("atm1");
    prefer(&cluster, "atm3");
    for fault in [Fault::CUT_PEERS, Fault::STOP] {
        let before = lapses(&cluster, "atm3");
        let ongoing = cluster.begin(fault, "atm3");
        wait_for(&cluster, &cluster.others("atm3"), "atm1");
        ongoing.end();
        wait_for(&cluster, &cluster.atms(), "atm3");
        assert!(lapses(&cluster, "atm3") > before);
    }
    let events = cluster.atmctl("atm1", &["events"]);
    assert!(events.stdout.contains("lease-revoked"), "{events:?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn hung_disks_of_a_majority_interrupt_no_lease() {
    let Some(cluster) = start(3) else { return };
    cluster.switchover("atm1");
    prefer(&cluster, "atm3");

    let faults = ["atm2", "atm3"].map(|host| cluster.begin(Fault::HUNG_DISK, host));
    // The ATMs write to their disks only if there is something to commit.
    let _timed_out = cluster
        .fallible()
        .atmctl("atm1", &["server", "drain", "serv1"]);
    std::thread::sleep(Duration::from_secs(4));
    cluster.wait_for_all_flows();
    for ongoing in faults {
        ongoing.end();
    }
    wait_for(&cluster, &cluster.atms(), "atm3");
    assert_eq!(lapses(&cluster, "atm3"), 0);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_owner_whose_disk_hangs_loses_its_lease() {
    let Some(cluster) = start(3) else { return };
    cluster.switchover("atm1");
    prefer(&cluster, "atm3");
    let ongoing = cluster.begin(Fault::HUNG_DISK, "atm3");
    // Open connections to generate sync records. Without log writes, the owner's hung disk would go
    // unnoticed.
    let churn = cluster.churn(10, 2);
    wait_for(&cluster, &cluster.others("atm3"), "atm1");
    drop(churn);
    ongoing.end();
    wait_for(&cluster, &cluster.atms(), "atm3");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_cluster_gets_node_leases_and_becomes_plain_again() {
    let Some(cluster) = start(3) else { return };
    for (active, owner) in [("atm1", "atm1"), ("atm1", "atm2"), ("atm2", "atm2")] {
        prefer(&cluster, owner);
        cluster.switchover(active);
        cluster.put_in_force(&cluster.text);
        let is_plain =
            |status: &Status| status.active.is_some() && status.placed_addresses().count() == 0;
        cluster.wait_for_status("a plain cluster", &[active], is_plain);
        cluster.wait_for_all_flows();
        drop(cluster.lines(5));
        assert_eq!(lapses(&cluster, active), 0);
    }
    cluster.fail_over(Fault::KILL);
}

#[test]
#[ignore = "slow: make test-full"]
fn the_survivor_of_a_pair_takes_the_address_and_gives_it_back() {
    let Some(cluster) = start(2) else { return };
    prefer(&cluster, "atm2");
    for (active, fault) in [
        ("atm1", Fault::KILL),
        ("atm2", Fault::STOP),
        ("atm1", Fault::BLOCK_PEER_PORT),
    ] {
        cluster.switchover(active);
        let ongoing = cluster.begin(fault, "atm2");
        let is_alone = |status: &Status| status.alone && status.placed_addresses().count() == 0;
        cluster.wait_for_status("alone", &["atm1"], is_alone);
        cluster.wait_for_all_flows();
        let opened_alone = cluster.lines(5);
        ongoing.end();
        wait_for(&cluster, &cluster.atms(), "atm2");
        cluster.wait_for_flow(&opened_alone);
    }
}

fn start(atms: usize) -> Option<TestCluster> {
    let cluster = Spec::healthy(atms, 2).faulty_disks().try_start()?;
    cluster.watch();
    cluster.assert_serves();
    Some(cluster)
}

/// Makes all virtual hosts prefer `host`, and waits until it owns their addresses.
fn prefer(cluster: &TestCluster, host: &str) {
    let name = cluster.name_of(host);
    let text = with_host_option(&cluster.text, &format!("prefer={name}"));
    cluster.put_in_force(&text);
    wait_for(cluster, &cluster.atms(), host);
}

/// Waits until exactly `hosts` have leases, `owner` has the VIP, and old and new connections
/// work.
fn wait_for(cluster: &TestCluster, hosts: &[String], owner: &str) {
    let (vip, owner) = (cluster.vip().to_string(), cluster.name_of(owner));
    let names: Vec<_> = hosts.iter().map(|it| cluster.name_of(it)).collect();
    let holds = |status: &Status| {
        let wanted = |name: &String| if names.contains(name) { "open" } else { "none" };
        status.active.as_ref().is_some_and(|it| names.contains(it))
            && status
                .atms
                .iter()
                .all(|it| it.node_lease == wanted(&it.name))
            && (status.addresses.iter()).any(|it| it.address == vip && it.holder == owner)
    };
    let what = format!("leases of {hosts:?}, and the VIP on {owner}");
    cluster.wait_for_status(&what, hosts, holds);
    cluster.wait_for_all_flows();
    drop(cluster.lines(5));
}

/// Returns how often the ATM on `host` has lost its node lease since its start.
fn lapses(cluster: &TestCluster, host: &str) -> u64 {
    let metrics = cluster.exec_line(host, "curl -sf 127.0.0.1:9410/metrics");
    let mut lines = metrics.lines();
    let lapses = lines.find_map(|line| line.strip_prefix("atm_node_lease_lapses_total "));
    lapses.map_or(0, |lapses| lapses.parse().unwrap())
}
