//! A copy of an ATM on another host never harms the original, and an ATM can still move.

use std::fs;

use chaos_tests::cluster::steady_configuration;
use chaos_tests::lab::{Lab, ROGUE_NAME, with_note};
use chaos_tests::nemesis::{CLONE, Fault, OperationFault, Target};
use trust::Authority;

use crate::common::{assert_success, require_lab, retry, wait, wait_for_output, without_lines};
use crate::fixture::{Spec, TestCluster};

const WAITS: &str = "this host does not have the address of its ATM";
const REFUSED: &str = "this host is a clone";

/// Returns a configuration in which the ATMs have names, so that their addresses can change.
fn named(atms: usize) -> String {
    let text = steady_configuration(atms, 1).unwrap();
    text.replace("AddAtm 10.1.0.", "AddAtm atm")
}

/// Starts a cluster with certificates, so that a caller's address does not authenticate it.
fn start(atms: usize) -> TestCluster {
    let keys = |lab: &Lab| lab.give_keys(&Authority::create().unwrap());
    let cluster = Spec::file(named(atms))
        .lab(|lab| lab.rogue())
        .start_after(keys);
    for host in cluster.atms() {
        let version = cluster.file(&host, "data/version");
        let is_saved = || version.exists().then_some(()).ok_or_else(String::new);
        retry("a saved version", is_saved);
    }
    cluster
}

fn clone(cluster: &TestCluster, host: &str) {
    let (target, fault) = (Target::Host(host.into()), OperationFault::Clone);
    cluster.begin(Fault::Operation(fault), target);
}

/// Waits until the clone has logged `text`, and returns its log.
fn wait_for_clone(cluster: &TestCluster, text: &str) -> String {
    let path = cluster.host(ROGUE_NAME).log(CLONE);
    wait_for_output(text, || fs::read_to_string(&path).unwrap())
}

#[test]
fn a_clone_is_refused_even_if_it_starts_before_the_original() {
    require_lab!();
    let cluster = start(3);
    cluster.switchover("atm1");
    cluster.inject(Fault::KILL, "atm3");
    clone(&cluster, "atm3");
    wait_for_clone(&cluster, WAITS);
    cluster.inject(Fault::RESTART, "atm3");
    let log = wait_for_clone(&cluster, REFUSED);
    assert!(!log.contains("Raft started"), "{log}");
    cluster.wait_until_whole();
    // The election needs the original's vote.
    cluster.fail_over(Fault::KILL);
}

#[test]
fn the_clone_of_a_single_atm_yields_the_vip_to_the_original() {
    require_lab!();
    let cluster = start(1);
    cluster.inject(Fault::KILL, "atm1");
    clone(&cluster, "atm1");
    wait_for_clone(&cluster, "lease acquired");
    cluster.inject(Fault::RESTART, "atm1");
    wait_for_clone(&cluster, "this group has yielded");
    let log = cluster.log("atm1");
    assert!(!log.contains("has yielded"), "{log}");
}

#[test]
fn an_atm_that_has_moved_takes_part_once_its_new_address_is_applied() {
    require_lab!();
    let cluster = start(3);
    let lab = cluster.lab();
    cluster.switchover("atm1");
    let before = cluster.wait_until_whole();
    lab.inject(Fault::KILL, "atm3").unwrap();
    clone(&cluster, "atm3");
    wait_for_clone(&cluster, WAITS);

    let line = |host| format!("{} atm3", lab.host(host).unwrap().address());
    let hosts = lab.dir().join("hosts");
    let text = fs::read_to_string(&hosts).unwrap();
    fs::write(&hosts, text.replace(&line("atm3"), &line(ROGUE_NAME))).unwrap();
    let moved = with_note(&named(3), "moved", "atm3");
    assert_success(cluster.apply("atm1", &moved, &[]));
    wait_for_clone(&cluster, "Raft started");
    let after = cluster.wait_until_whole();
    assert_eq!(
        after.atm("atm3").unwrap().node,
        before.atm("atm3").unwrap().node
    );
}

#[test]
fn one_command_brings_back_a_cluster_whose_hosts_all_have_new_addresses() {
    require_lab!();
    let keys = |lab: &Lab| lab.give_keys(&Authority::create().unwrap());
    let cluster = Spec::new(3, 1).start_after(keys);
    for host in cluster.atms() {
        wait("a saved version", || {
            cluster.file(&host, "data/version").exists()
        });
    }
    cluster
        .atms()
        .iter()
        .for_each(|host| cluster.inject(Fault::KILL, host));
    for (n, host) in (51..).zip(cluster.atms()) {
        cluster.run_script(
            &host,
            &format!("ip -4 address flush eth0; ip address add 10.1.0.{n}/24 dev eth0"),
        );
        // The package's settings name neither the host nor its address.
        cluster.edit_file(&host, "atmd.toml", |it| {
            without_lines(&without_lines(it, "peer_listen"), "name =")
        });
        cluster.spawn_atmd(&host);
        cluster.wait_for_log(&host, WAITS);
    }
    let moved = cluster.text.replace("AddAtm 10.1.0.", "AddAtm 10.1.0.5");
    for _ in 0..2 {
        assert_success(cluster.apply("atm2", &moved, &[]));
        let status = cluster.wait_until_whole();
        assert!(
            status
                .atm("10.1.0.3")
                .unwrap()
                .address
                .starts_with("10.1.0.53:")
        );
    }
}
