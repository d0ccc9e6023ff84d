//! P2: a client that got its SYN-ACK keeps its server, and every line of its connection, through
//! the loss of the active ATM.

use std::collections::BTreeMap;

use chaos_tests::cluster::Cluster;
use chaos_tests::lab::heavy_load_lock;
use chaos_tests::nemesis::Fault;

use crate::common::{assert_unbroken, require_lab, slow_tests, wait_for_flow, wait_for_openings};

const CONNECTIONS: usize = 60;

/// New connections per second during the fault. Each lasts `LINES` lines, 20 ms apart, so the fault
/// hits connections at every stage from SYN to FIN.
const OPENINGS: u32 = 150;
const LINES: u64 = 15;

/// Short connections opened before the fault, and after it.
const CHURNED: u64 = 100;

fn nothing_is_lost_under(fault: Fault) {
    require_lab!();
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
    wait_for_flow(&cluster, &lines);
    cluster.heal(&injected).unwrap();
    wait_for_flow(&cluster, &lines);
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
    let report = assert_unbroken(lines);
    assert_eq!((report.alive, report.unacknowledged), (CONNECTIONS, 0));
    println!(
        "{fault:?}: {} connections opened meanwhile, longest stall {} ms",
        churned.opened, report.longest_stall_ms
    );
}

#[test]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_killed_and_returns() {
    nothing_is_lost_under(Fault::KILL);
}

#[test]
fn nothing_acknowledged_is_lost_when_the_active_atm_is_cut_off_from_the_others() {
    nothing_is_lost_under(Fault::CUT_PEERS);
}

slow_tests! {
    nothing_acknowledged_is_lost_when_the_active_atm_is_stopped_and_continued:
        nothing_is_lost_under(Fault::STOP);
    nothing_acknowledged_is_lost_when_the_active_atm_is_cut_off_from_everybody:
        nothing_is_lost_under(Fault::CUT);
    nothing_acknowledged_is_lost_at_a_planned_switchover: nothing_is_lost_under(Fault::SWITCHOVER);
}
