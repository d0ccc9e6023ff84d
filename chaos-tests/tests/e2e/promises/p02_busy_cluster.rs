//! P2 and P8 while connections open and close at a high rate, and one backup lags.

use chaos_tests::cluster::{Cluster, SETTLE_MAX, steady_configuration, with_scheduler};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{Lab, heavy_load_lock};
use chaos_tests::lines::Churn;
use chaos_tests::nemesis::{DiskFault, Fault, Nemesis, Target};
use conf::Scheduler;

use crate::common::{
    ensure, require_lab, retry, start_injectable, wait_for_check, wait_for_openings,
};

/// New connections per second. Each sends `LINES` lines.
const OPENINGS: u32 = 600;
const LINES: u64 = 2;

/// Runs `fault` while connections open and close. `fault` is passed a function that waits for more
/// connections.
fn nothing_is_lost(configuration: String, fault: impl FnOnce(&Cluster, &dyn Fn())) {
    let _lock = heavy_load_lock();
    let injectors = Injectors {
        faulty_disk: true,
        ..Injectors::default()
    };
    let lab = Lab::builder().conf(configuration);
    let cluster = start_injectable(lab, &injectors);
    let churn = cluster.churn(OPENINGS, LINES).unwrap();
    wait_for_more(&churn);
    fault(&cluster, &|| wait_for_more(&churn));
    wait_for_more(&churn);
    let report = churn.finish();
    assert_eq!(
        (report.refused, report.talks_ok),
        (0, report.opened),
        "{report:?}"
    );
    // The last sync records must reach every backup, even though no further log entry follows them.
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}

/// Returns a configuration that keeps the log busy by making every connection wait for its record.
fn all_recorded() -> String {
    with_scheduler(&steady_configuration(3, 3).unwrap(), Scheduler::Wrr).unwrap()
}

fn slow_sync(ms: u32) -> Fault {
    Fault::Disk(DiskFault::SlowSync { ms, jitter_ms: 0 })
}

fn wait_for_more(churn: &Churn) {
    wait_for_openings(churn, churn.snapshot().opened + u64::from(OPENINGS));
}

#[test]
#[ignore = "slow: make test-full"]
fn either_backup_may_stop_or_slow_down() {
    require_lab!();
    nothing_is_lost(all_recorded(), |cluster, go_on| {
        wait_for_check(cluster, "atm1", "no ATM behind", |_, output| {
            output.contains("is active") && !output.contains("behind")
        });
        let nemesis = Nemesis::new(cluster);
        for backup in cluster.others(&cluster.active().unwrap().0) {
            cluster.lab().inject(Fault::STOP, &backup).unwrap();
            go_on();
            cluster.lab().resume(&backup).unwrap();
            let slow = slow_sync(100);
            let (_, mut undo) = nemesis.inject(Target::Host(backup), slow).unwrap();
            go_on();
            undo.run(&nemesis).unwrap();
        }
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn either_backup_takes_over() {
    require_lab!();
    nothing_is_lost(all_recorded(), |cluster, go_on| {
        for _ in 0..2 {
            // The backup with the slow disk falls behind the quorum.
            let (active, _) = cluster.active().unwrap();
            let (nemesis, late) = (Nemesis::new(cluster), cluster.others(&active).remove(0));
            let slow = slow_sync(10);
            let (_, mut undo) = nemesis.inject(Target::Host(late.clone()), slow).unwrap();
            go_on();
            undo.run(&nemesis).unwrap();
            let name = cluster.name_of(&late).unwrap();
            retry("the switchover", || {
                let answer = cluster.atmctl(&active, &["switchover", "--to", &name]);
                let is_done = cluster.active().is_ok_and(|(active, _)| active == late);
                ensure(is_done, format!("{answer:?}"))
            });
            go_on();
            let injected = cluster.fail_over(Fault::KILL).unwrap();
            go_on();
            cluster.heal(&injected).unwrap();
        }
    });
}

#[test]
fn a_backup_takes_over_beside_a_witness() {
    require_lab!();
    let configuration = steady_configuration(3, 3).unwrap();
    let with_witness = configuration.replace("AddAtm 10.1.0.3\n", "AddAtm 10.1.0.3 witness\n");
    assert_ne!(with_witness, configuration);
    nothing_is_lost(with_witness, |cluster, go_on| {
        let injected = cluster.fail_over(Fault::KILL).unwrap();
        go_on();
        cluster.heal(&injected).unwrap();
    });
}
