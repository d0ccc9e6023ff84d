//! P1 with node leases (ADR-0036): an ATM keeps its lease whatever happens to another one, and
//! loses it when it is cut off itself.

use std::time::Duration;

use chaos_tests::cluster::{Cluster, Status, only_lines, pair_configuration, steady_configuration};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{Lab, ready};
use chaos_tests::lines::Client;
use chaos_tests::nemesis::{DiskFault, Fault, Nemesis, Target, Undo};
use chaos_tests::observer::{Observer, Prober};

use crate::common::{exec_line, start_injectable, wait_for_flow, wait_for_status};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster with connections to its VIP, and an observer of all frames.
struct Rig {
    lines: Client,
    prober: Prober,
    observer: Observer,
    /// The configuration without `prefer=`.
    plain: String,
    cluster: Cluster,
}

#[test]
#[ignore = "slow: make test-full"]
fn the_loss_of_another_atm_interrupts_no_lease() {
    let Some(rig) = Rig::start(3) else { return };
    let cluster = &rig.cluster;
    rig.prefer("atm3");
    for fault in [Fault::KILL, Fault::STOP, Fault::CUT, Fault::TERMINATE] {
        for victim in ["atm1", "atm2"] {
            // The first victim is the leader, and the second a follower.
            cluster.switchover("atm1").unwrap();
            let others = cluster.others(victim);
            let lapses = || others.iter().map(|it| rig.lapses(it)).collect::<Vec<_>>();
            let before = lapses();
            let mut undo = rig.inject(victim, fault.clone());
            rig.wait_for(&others, "atm3");
            undo.run(&Nemesis::new(cluster)).unwrap();
            rig.wait_for(&cluster.atms(), "atm3");
            assert_eq!(lapses(), before, "{fault:?} of {victim}");
        }
    }
    assert_eq!(rig.lapses("atm3"), 0);
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_that_is_cut_off_or_paused_loses_its_lease_and_gets_another() {
    let Some(rig) = Rig::start(3) else { return };
    rig.cluster.switchover("atm1").unwrap();
    rig.prefer("atm3");
    for fault in [Fault::CUT_PEERS, Fault::STOP] {
        let before = rig.lapses("atm3");
        let mut undo = rig.inject("atm3", fault);
        rig.wait_for(&rig.cluster.others("atm3"), "atm1");
        undo.run(&Nemesis::new(&rig.cluster)).unwrap();
        rig.wait_for(&rig.cluster.atms(), "atm3");
        assert!(rig.lapses("atm3") > before);
    }
    let events = rig.cluster.atmctl("atm1", &["events"]).unwrap();
    assert!(events.stdout.contains("lease-revoked"), "{events:?}");
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn hung_disks_of_a_majority_interrupt_no_lease() {
    let Some(rig) = Rig::start(3) else { return };
    rig.cluster.switchover("atm1").unwrap();
    rig.prefer("atm3");
    let hang = || Fault::Disk(DiskFault::HangSync);
    let undos = ["atm2", "atm3"].map(|host| rig.inject(host, hang()));
    // The ATMs write to their disks only if there is something to commit.
    let _timed_out = rig.cluster.atmctl("atm1", &["server", "drain", "serv1"]);
    std::thread::sleep(Duration::from_secs(4));
    wait_for_flow(&rig.cluster, &rig.lines);
    for mut undo in undos {
        undo.run(&Nemesis::new(&rig.cluster)).unwrap();
    }
    rig.wait_for(&rig.cluster.atms(), "atm3");
    assert_eq!(rig.lapses("atm3"), 0);
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_holder_whose_disk_hangs_loses_its_lease() {
    let Some(rig) = Rig::start(3) else { return };
    let cluster = &rig.cluster;
    cluster.switchover("atm1").unwrap();
    rig.prefer("atm3");
    let mut undo = rig.inject("atm3", Fault::Disk(DiskFault::HangSync));
    // Open connections to generate sync records. Without log writes, the owner's hung disk would go
    // unnoticed.
    let churn = cluster.churn(10, 2).unwrap();
    rig.wait_for(&cluster.others("atm3"), "atm1");
    drop(churn);
    undo.run(&Nemesis::new(cluster)).unwrap();
    rig.wait_for(&cluster.atms(), "atm3");
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_cluster_gets_node_leases_and_becomes_plain_again() {
    let Some(rig) = Rig::start(3) else { return };
    let cluster = &rig.cluster;
    for (active, holder) in [("atm1", "atm1"), ("atm1", "atm2"), ("atm2", "atm2")] {
        rig.prefer(holder);
        cluster.switchover(active).unwrap();
        cluster.put_in_force(&rig.plain).unwrap();
        let is_plain =
            |status: &Status| status.active.is_some() && status.placed_addresses().count() == 0;
        wait_for_status(cluster, "a plain cluster", &[active], is_plain);
        wait_for_flow(cluster, &rig.lines);
        drop(cluster.lines(5).unwrap());
        assert_eq!(rig.lapses(active), 0);
    }
    cluster.fail_over(Fault::KILL).unwrap();
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn the_survivor_of_a_pair_takes_the_address_and_gives_it_back() {
    let Some(rig) = Rig::start(2) else { return };
    let cluster = &rig.cluster;
    rig.prefer("atm2");
    for (active, fault) in [
        ("atm1", Fault::KILL),
        ("atm2", Fault::STOP),
        ("atm1", Fault::BLOCK_PEER_PORT),
    ] {
        cluster.switchover(active).unwrap();
        let mut undo = rig.inject("atm2", fault);
        let is_alone = |status: &Status| status.alone && status.placed_addresses().count() == 0;
        wait_for_status(cluster, "alone", &["atm1"], is_alone);
        wait_for_flow(cluster, &rig.lines);
        let opened_alone = cluster.lines(5).unwrap();
        undo.run(&Nemesis::new(cluster)).unwrap();
        rig.wait_for(&cluster.atms(), "atm2");
        wait_for_flow(cluster, &opened_alone);
    }
    rig.finish();
}

impl Rig {
    fn start(atms: usize) -> Option<Self> {
        if !ready() {
            return None;
        }
        let (builder, text) = if atms == 2 {
            (Lab::builder().gateway(), pair_configuration(2))
        } else {
            (Lab::builder(), steady_configuration(atms, 2))
        };
        let plain = only_lines(&text.unwrap()).unwrap();
        let builder = builder.conf(plain.clone());
        let cluster = start_injectable(builder, &Injectors::for_disk_faults());
        Some(Self {
            observer: Observer::start(cluster.lab()).unwrap(),
            prober: Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap(),
            lines: cluster.lines(10).unwrap(),
            plain,
            cluster,
        })
    }

    /// Makes all virtual hosts prefer `host`, and waits until it owns their addresses.
    fn prefer(&self, host: &str) {
        let name = self.cluster.name_of(host).unwrap();
        let line = |line: &str| match line.starts_with("VirtualHost ") {
            true => format!("{line} prefer={name}\n"),
            false => format!("{line}\n"),
        };
        let text: String = self.plain.lines().map(line).collect();
        self.cluster.put_in_force(&text).unwrap();
        self.wait_for(&self.cluster.atms(), host);
    }

    /// Waits until exactly `hosts` have leases, `holder` has the VIP, and old and new connections
    /// work.
    fn wait_for(&self, hosts: &[String], holder: &str) {
        let cluster = &self.cluster;
        let (vip, holder) = (cluster.vip().to_string(), cluster.name_of(holder).unwrap());
        let names: Vec<_> = hosts
            .iter()
            .map(|it| cluster.name_of(it).unwrap())
            .collect();
        let holds = |status: &Status| {
            let wanted = |name: &String| if names.contains(name) { "open" } else { "none" };
            status.active.as_ref().is_some_and(|it| names.contains(it))
                && status
                    .atms
                    .iter()
                    .all(|it| it.node_lease == wanted(&it.name))
                && (status.addresses.iter()).any(|it| it.address == vip && it.holder == holder)
        };
        let what = format!("leases of {hosts:?}, and the VIP on {holder}");
        wait_for_status(cluster, &what, hosts, holds);
        wait_for_flow(cluster, &self.lines);
        drop(cluster.lines(5).unwrap());
    }

    fn inject(&self, host: &str, fault: Fault) -> Undo {
        let injected = Nemesis::new(&self.cluster).inject(Target::Host(host.to_owned()), fault);
        injected.unwrap().1
    }

    /// Returns how often the ATM on `host` has lost its node lease since its start.
    fn lapses(&self, host: &str) -> u64 {
        let metrics = exec_line(&self.cluster, host, "curl -sf 127.0.0.1:9410/metrics");
        let mut lines = metrics.lines();
        let lapses = lines.find_map(|line| line.strip_prefix("atm_node_lease_lapses_total "));
        lapses.map_or(0, |lapses| lapses.parse().unwrap())
    }

    fn finish(self) {
        wait_for_flow(&self.cluster, &self.lines);
        drop(self.prober);
        self.observer.stop().assert_single_owner();
    }
}
