//! P2: a client that got its SYN-ACK keeps its server, and every line of its connection, through
//! the loss of the active ATM.

use std::collections::BTreeMap;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, wait_until};
use chaos_tests::lab::{heavy_load_lock, ready};
use chaos_tests::lines::Churn;
use chaos_tests::nemesis::Fault;

const CONNECTIONS: usize = 60;

/// New connections per second during the fault. Each lasts `LINES` lines, 20 ms apart, so the fault
/// hits connections at every stage from SYN to FIN.
const OPENINGS: u32 = 150;
const LINES: u64 = 15;

/// Short connections opened before the fault, and after it.
const CHURNED: u64 = 100;

fn nothing_is_lost_under(fault: Fault) {
    if !ready() {
        return;
    }
    let _lock = heavy_load_lock();
    let cluster = Cluster::start().unwrap();
    let lines = cluster.lines(CONNECTIONS).unwrap();
    let (active, _) = cluster.active().unwrap();
    let before = cluster.wait_for_records(&active, CONNECTIONS).unwrap();
    let mut welcomed = BTreeMap::new();
    for server in before.values() {
        *welcomed.entry(server.clone()).or_insert(0) += 1;
    }
    assert_eq!(
        welcomed,
        lines.snapshot().servers,
        "the table and the servers' own names"
    );

    let churn = cluster.churn(OPENINGS, LINES).unwrap();
    wait_for_openings(&churn, CHURNED);
    let injected = cluster.fail_over(fault.clone()).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    cluster.heal(&injected).unwrap();
    cluster.wait_until_all_flow(&lines, SETTLE_MAX).unwrap();
    wait_for_openings(&churn, churn.snapshot().opened + CHURNED);

    let churned = churn.finish();
    let broken = (
        churned.refused,
        churned.talks_broken,
        churned.talks_unanswered,
    );
    assert_eq!(broken, (0, 0, 0), "{churned:?}");
    assert_eq!(churned.talks_ok, churned.opened, "{churned:?}");

    let after = cluster.connections(&injected.after).unwrap();
    for (client, server) in &before {
        assert_eq!(after.get(client), Some(server), "{client}");
    }
    let report = lines.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
    assert_eq!((report.alive, report.unacknowledged), (CONNECTIONS, 0));
    println!(
        "{fault:?}: {} connections opened meanwhile, longest stall {} ms",
        churned.opened, report.longest_stall_ms
    );
}

fn wait_for_openings(churn: &Churn, number: u64) {
    wait_until("short connections", SETTLE_MAX, || match churn.snapshot() {
        report if report.opened >= number => Ok(()),
        report => Err(format!("{report:?}")),
    })
    .unwrap();
}

#[test]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_killed_and_returns() {
    nothing_is_lost_under(Fault::KILL);
}

#[test]
#[ignore = "slow: make test-full"]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_stopped_and_continued() {
    nothing_is_lost_under(Fault::STOP);
}

#[test]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_cut_off_from_the_others() {
    nothing_is_lost_under(Fault::CUT_PEERS);
}

#[test]
#[ignore = "slow: make test-full"]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_cut_off_from_everybody() {
    nothing_is_lost_under(Fault::CUT);
}

#[test]
#[ignore = "slow: make test-full"]
fn nothing_acknowledged_is_lost_at_a_planned_switchover() {
    nothing_is_lost_under(Fault::SWITCHOVER);
}
