//! P2 and P8 while connections open and close at a high rate, and one backup lags.

use chaos_tests::cluster::{Cluster, SETTLE_MAX, steady_configuration, wait_until, with_scheduler};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{ATMD, Lab, heavy_load_lock, program, ready};
use chaos_tests::lines::Churn;
use chaos_tests::nemesis::{DiskFault, Fault, Nemesis, Target};
use conf::Scheduler;

/// New connections per second. Each sends `LINES` lines.
const OPENINGS: u32 = 600;
const LINES: u64 = 2;

/// Runs `fault` while connections open and close. Its second argument waits for more connections.
fn nothing_is_lost(configuration: String, fault: impl FnOnce(&Cluster, &dyn Fn())) {
    let _lock = heavy_load_lock();
    let injectors = Injectors {
        faulty_disk: true,
        ..Injectors::default()
    };
    let (lab, atmd) = (Lab::builder().conf(configuration), program(ATMD).unwrap());
    let cluster = Cluster::start_with_injectors(lab, &atmd, &[], &injectors).unwrap();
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
    // The last sync records reach every backup, although no entry follows them.
    cluster.wait_until_whole(SETTLE_MAX).unwrap();
}

/// Returns a configuration with which every connection waits for its record, so the log is busy.
fn all_recorded() -> String {
    with_scheduler(&steady_configuration(3, 3).unwrap(), Scheduler::Wrr).unwrap()
}

fn wait_for_more(churn: &Churn) {
    let enough = churn.snapshot().opened + u64::from(OPENINGS);
    wait_until("more connections", SETTLE_MAX, || match churn.snapshot() {
        report if report.opened >= enough => Ok(()),
        report => Err(format!("{report:?}")),
    })
    .unwrap();
}

#[test]
#[ignore = "slow: make test-full"]
fn either_backup_may_stop_or_slow_down() {
    if !ready() {
        return;
    }
    nothing_is_lost(all_recorded(), |cluster, go_on| {
        wait_until("a check that finds no ATM behind", SETTLE_MAX, || {
            let output = cluster
                .atmctl("atm1", &["status", "--check"])
                .unwrap()
                .stdout;
            let is_well = output.contains("is active") && !output.contains("behind");
            is_well.then_some(()).ok_or(output)
        })
        .unwrap();
        let nemesis = Nemesis::new(cluster);
        for backup in cluster.others(&cluster.active().unwrap().0) {
            cluster.lab().inject(Fault::STOP, &backup).unwrap();
            go_on();
            cluster.lab().resume(&backup).unwrap();
            let slow = Fault::Disk(DiskFault::SlowSync {
                ms: 100,
                jitter_ms: 0,
            });
            let (_, mut undo) = nemesis.inject(Target::Host(backup), slow).unwrap();
            go_on();
            undo.run(&nemesis).unwrap();
        }
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn either_backup_takes_over() {
    if !ready() {
        return;
    }
    nothing_is_lost(all_recorded(), |cluster, go_on| {
        for _ in 0..2 {
            // The backup with the slow disk falls behind the quorum.
            let (active, _) = cluster.active().unwrap();
            let (nemesis, late) = (Nemesis::new(cluster), cluster.others(&active).remove(0));
            let slow = Fault::Disk(DiskFault::SlowSync {
                ms: 10,
                jitter_ms: 0,
            });
            let (_, mut undo) = nemesis.inject(Target::Host(late.clone()), slow).unwrap();
            go_on();
            undo.run(&nemesis).unwrap();
            let name = cluster.name_of(&late).unwrap();
            wait_until("the switchover", SETTLE_MAX, || {
                let answer = cluster.atmctl(&active, &["failover", "--to", &name]);
                let is_done = cluster.active().is_ok_and(|(active, _)| active == late);
                is_done.then_some(()).ok_or(format!("{answer:?}"))
            })
            .unwrap();
            go_on();
            let injected = cluster.fail_over(Fault::KILL).unwrap();
            go_on();
            cluster.heal(&injected).unwrap();
        }
    });
}

#[test]
fn a_backup_takes_over_beside_a_witness() {
    if !ready() {
        return;
    }
    let configuration = steady_configuration(3, 3).unwrap();
    let with_witness = configuration.replace("AddAtm 10.1.0.3\n", "AddAtm 10.1.0.3 witness\n");
    assert_ne!(with_witness, configuration);
    nothing_is_lost(with_witness, |cluster, go_on| {
        let injected = cluster.fail_over(Fault::KILL).unwrap();
        go_on();
        cluster.heal(&injected).unwrap();
    });
}
