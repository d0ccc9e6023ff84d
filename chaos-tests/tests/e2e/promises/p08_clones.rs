//! A copy of an ATM on another host never harms the original, and an ATM can still move.

use std::fs;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, steady_configuration};
use chaos_tests::lab::{Lab, ROGUE_NAME, with_note};
use chaos_tests::nemesis::{CLONE, Fault, Nemesis, OperationFault, Target};
use trust::Authority;

use crate::common::{assert_success, host_file, require_lab, retry, wait_for_output};

const WAITS: &str = "this host does not have the address of its ATM";
const REFUSED: &str = "this host is a clone";

/// Returns a configuration in which the ATMs have names, so that their addresses can change.
fn named(atms: usize) -> String {
    let text = steady_configuration(atms, 1).unwrap();
    text.replace("AddAtm 10.1.0.", "AddAtm atm")
}

/// Starts a cluster with keys, so that a caller's address does not authenticate it.
fn start(atms: usize) -> Cluster {
    let builder = Lab::builder().conf(named(atms)).rogue();
    let keys = |lab: &Lab| lab.give_keys(&Authority::create().unwrap());
    let cluster = Cluster::start_prepared(builder, keys).unwrap();
    for host in cluster.atms() {
        let version = host_file(cluster.lab(), &host, "data/version");
        let is_saved = || version.exists().then_some(()).ok_or_else(String::new);
        retry("a saved version", is_saved);
    }
    cluster
}

fn clone(cluster: &Cluster, host: &str) {
    let (target, fault) = (Target::Host(host.into()), OperationFault::Clone);
    Nemesis::new(cluster)
        .inject(target, Fault::Operation(fault))
        .unwrap();
}

/// Waits until the clone has logged `text`, and returns its log.
fn wait_for_clone(cluster: &Cluster, text: &str) -> String {
    let path = cluster.lab().host(ROGUE_NAME).unwrap().log(CLONE);
    wait_for_output(text, || fs::read_to_string(&path).unwrap())
}

#[test]
fn a_clone_is_refused_even_if_it_starts_before_the_original() {
    require_lab!();
    let cluster = start(3);
    cluster.switchover("atm1").unwrap();
    cluster.lab().inject(Fault::KILL, "atm3").unwrap();
    clone(&cluster, "atm3");
    wait_for_clone(&cluster, WAITS);
    cluster.lab().inject(Fault::RESTART, "atm3").unwrap();
    let log = wait_for_clone(&cluster, REFUSED);
    assert!(!log.contains("Raft started"), "{log}");
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
    // The election needs the original's vote.
    cluster.fail_over(Fault::KILL).unwrap();
}

#[test]
fn the_clone_of_a_single_atm_yields_the_vip_to_the_original() {
    require_lab!();
    let cluster = start(1);
    cluster.lab().inject(Fault::KILL, "atm1").unwrap();
    clone(&cluster, "atm1");
    wait_for_clone(&cluster, "lease acquired");
    cluster.lab().inject(Fault::RESTART, "atm1").unwrap();
    wait_for_clone(&cluster, "this group has yielded");
    let log = cluster.log("atm1").unwrap();
    assert!(!log.contains("has yielded"), "{log}");
}

#[test]
fn an_atm_that_has_moved_takes_part_once_its_new_address_is_applied() {
    require_lab!();
    let cluster = start(3);
    let lab = cluster.lab();
    cluster.switchover("atm1").unwrap();
    let before = cluster.wait_until_whole(SETTLE_MAX).unwrap();
    lab.inject(Fault::KILL, "atm3").unwrap();
    clone(&cluster, "atm3");
    wait_for_clone(&cluster, WAITS);

    let line = |host| format!("{} atm3", lab.host(host).unwrap().address());
    let hosts = lab.dir().join("hosts");
    let text = fs::read_to_string(&hosts).unwrap();
    fs::write(&hosts, text.replace(&line("atm3"), &line(ROGUE_NAME))).unwrap();
    let moved = with_note(&named(3), "moved", "atm3");
    assert_success(cluster.apply("atm1", &moved, &[]).unwrap());
    wait_for_clone(&cluster, "Raft started");
    let after = cluster.wait_until_whole(SETTLE_MAX).unwrap();
    assert_eq!(
        after.atm("atm3").unwrap().node,
        before.atm("atm3").unwrap().node
    );
}
