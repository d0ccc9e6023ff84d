//! P1 for a paused virtual machine, whose clock stands still (ADR-0057). It ends its lease as soon
//! as it hears another ATM, and the successor announces the VIP again.

use std::time::{Duration, Instant};

use chaos_tests::cluster::eventually;
use chaos_tests::injectors::{Injectors, clock_page};
use chaos_tests::lab::skipped;
use chaos_tests::nemesis::Fault;

use crate::common::{assert_success, wait, with_host_option};
use crate::fixture::{Spec, TestCluster, start};

/// The first four announcements of a burst, each in two forms. Defences and periodic announcements
/// add up to less within [`REPAIR_MAX`].
const BURST: u64 = 8;
const REPAIR_MAX: Duration = Duration::from_secs(10);

#[test]
fn a_resumed_leader_stops_and_its_successor_announces() {
    let cluster = start!(spec(3));
    pause(&cluster, &cluster.active().0, || {});
}

#[test]
#[ignore = "slow: make test-full"]
fn the_resumed_leader_of_a_pair_does_not_displace_its_lone_successor() {
    let cluster = start!(spec(2));
    cluster.wait_until_whole();
    let (active, backup) = cluster.active_and_backup();
    pause(&cluster, &active, || {});
    let log = cluster.log(&backup);
    assert!(!log.contains("yielding to another ATM"), "{log}");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_resumed_owner_with_a_node_lease_stops() {
    let cluster = start!(spec(3));
    let (active, backup) = cluster.active_and_backup();
    let owner = cluster.name_of(&backup);
    cluster.put_in_force(&with_host_option(&cluster.text, &format!("prefer={owner}")));
    cluster.until("the preferred owner", |status| {
        status.placed_addresses().any(|it| it.holder == owner)
    });
    cluster.assert_serves();
    cluster.close_all();
    // Otherwise the VIP would return to its preferred owner in the middle of the repair.
    pause(&cluster, &backup, || {
        let disabled = cluster.atmctl(&active, &["atm", "disable", &owner]);
        assert_success(disabled);
    });
}

/// The lease is long, so that it cannot expire by itself while the test resumes the ATM.
fn spec(atms: usize) -> Spec {
    let injectors = Injectors {
        faulty_clock: true,
        ..Injectors::default()
    };
    Spec::healthy(atms, 2).patient().injectors(injectors)
}

/// Pauses the VIP's owner and its clock until another ATM has taken over.
fn pause(cluster: &TestCluster, owner: &str, after_takeover: impl FnOnce()) {
    let page = clock_page(cluster.lab(), owner).unwrap();
    if page.replaces_all().unwrap() != Some(true) {
        skipped("the vDSO cannot be changed");
        return;
    }
    let others = cluster.others(owner);
    let announced = || -> u64 {
        let counts = others
            .iter()
            .map(|it| cluster.counter(it, "gratuitous-arp"));
        counts.sum()
    };
    let stopped = cluster.begin(Fault::STOP, owner);
    let before = announced();
    let since = Instant::now();
    wait("the takeover", || announced() >= before + BURST);
    after_takeover();

    let before = announced();
    page.lose(since.elapsed()).unwrap();
    stopped.end();
    cluster.wait_for_log(owner, "lease ended before its deadline");
    eventually("the repair", REPAIR_MAX, || announced() >= before + BURST).unwrap();
}
