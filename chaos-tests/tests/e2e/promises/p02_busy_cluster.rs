//! P2 and P8 while connections open and close at a high rate, and one backup lags.

use chaos_tests::injectors::Injectors;
use chaos_tests::lab::heavy_load_lock;
use chaos_tests::lines::Churn;
use chaos_tests::nemesis::Fault;
use conf::Scheduler;

use crate::common::{require_lab, wait_for_openings};
use crate::fixture::{Spec, TestCluster};

/// New connections per second. Each sends `LINES` lines.
const OPENINGS: u32 = 600;
const LINES: u64 = 2;

/// Runs `fault` while connections open and close. `fault` is passed a function that waits for more
/// connections.
fn nothing_is_lost(spec: Spec, fault: impl FnOnce(&TestCluster, &dyn Fn())) {
    let _lock = heavy_load_lock();
    let injectors = Injectors {
        faulty_disk: true,
        ..Injectors::default()
    };
    let cluster = spec.injectors(injectors).start();
    let churn = cluster.churn(OPENINGS, LINES);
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
    cluster.wait_until_whole();
}

/// Returns a configuration that keeps the log busy by making every connection wait for its record.
fn all_recorded() -> Spec {
    Spec::new(3, 3).scheduler(Scheduler::Wrr)
}

fn wait_for_more(churn: &Churn) {
    wait_for_openings(churn, churn.snapshot().opened + u64::from(OPENINGS));
}

#[test]
#[ignore = "slow: make test-full"]
fn either_backup_may_stop_or_slow_down() {
    require_lab!();
    nothing_is_lost(all_recorded(), |cluster, go_on| {
        cluster.wait_for_check("atm1", "no ATM behind", |_, output| {
            output.contains("is active") && !output.contains("behind")
        });
        for backup in cluster.others(&cluster.active().0) {
            cluster.inject(Fault::STOP, &backup);
            go_on();
            cluster.lab().resume(&backup).unwrap();
            let ongoing = cluster.begin(Fault::slow_disk(100), &backup);
            go_on();
            ongoing.end();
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
            let (_, late) = cluster.active_and_backup();
            let ongoing = cluster.begin(Fault::slow_disk(10), &late);
            go_on();
            ongoing.end();
            cluster.switchover(&late);
            go_on();
            let injected = cluster.fail_over(Fault::KILL);
            go_on();
            cluster.heal(&injected);
        }
    });
}

#[test]
fn a_backup_takes_over_beside_a_witness() {
    require_lab!();
    nothing_is_lost(Spec::new(3, 3).witness(), |cluster, go_on| {
        let injected = cluster.fail_over(Fault::KILL);
        go_on();
        cluster.heal(&injected);
    });
}
