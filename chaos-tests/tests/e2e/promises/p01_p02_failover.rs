//! Whatever happens to the active ATM, at most one ATM answers ARP for the VIP or forwards its
//! packets (P1). A client that got its SYN-ACK keeps its server, and every line (P2).

use std::collections::BTreeMap;
use std::time::Duration;

use chaos_tests::cluster::InjectedFault;
use chaos_tests::lab::{PortKind, heavy_load_lock};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Kind, Observation, Observer, Prober, active_periods};

use crate::common::{assert_unbroken, require_lab, slow_tests, tests, wait_for_openings};
use crate::fixture::{Spec, TestCluster};

/// Interval between ARP requests for the VIP.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);

const CONNECTIONS: usize = 60;

/// New connections per second during the fault. Each lasts `LINES` lines, 20 ms apart, so the fault
/// hits connections at every stage from SYN to FIN.
const OPENINGS: u32 = 150;
const LINES: u64 = 15;

/// Short connections opened before the fault, and after it.
const CHURNED: u64 = 100;

fn fail_over(spec: Spec, fault: Fault) {
    require_lab!();
    let _lock = heavy_load_lock();
    let cluster = spec.start();
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let lines = cluster.lines(CONNECTIONS);
    let (active, _) = cluster.active();
    let before = cluster.wait_for_records(&active, CONNECTIONS);
    let mut welcomed = BTreeMap::new();
    for server in before.values() {
        *welcomed.entry(server.clone()).or_insert(0) += 1;
    }
    assert_eq!(
        welcomed,
        lines.snapshot().servers,
        "the table and the servers' own names"
    );

    let churn = cluster.churn(OPENINGS, LINES);
    wait_for_openings(&churn, CHURNED);
    let injected = cluster.fail_over(fault.clone());
    cluster.wait_for_flow(&lines);
    cluster.heal(&injected);
    cluster.wait_for_flow(&lines);
    wait_for_openings(&churn, churn.snapshot().opened + CHURNED);

    let churned = churn.finish();
    let broken = (
        churned.refused,
        churned.talks_broken,
        churned.talks_unanswered,
    );
    assert_eq!(broken, (0, 0, 0), "{churned:?}");
    assert_eq!(churned.talks_ok, churned.opened, "{churned:?}");

    drop(prober);
    assert_one_owner_in_turn(&cluster, &injected, &observer.stop());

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

fn assert_one_owner_in_turn(
    cluster: &TestCluster,
    injected: &InjectedFault,
    observation: &Observation,
) {
    observation.assert_single_owner();
    let periods = active_periods(&observation.events);

    // The test is only meaningful if both ATMs were active, in this order, and both answered ARP
    // and forwarded packets. An extra failover caused by CPU starvation is acceptable.
    let mac = |host: &str| cluster.host(host).mac();
    let speakers = [mac(&injected.before), mac(&injected.after)];
    let first = |speaker| periods.iter().position(|period| period.mac == speaker);
    let last = |speaker| periods.iter().rposition(|period| period.mac == speaker);
    assert!(
        first(speakers[0]).is_some() && first(speakers[0]) < last(speakers[1]),
        "{periods:#?}"
    );
    for kind in [Kind::ArpReply, Kind::Tunnelled] {
        for speaker in &speakers {
            let was_sent = observation
                .events
                .iter()
                .any(|e| e.source == *speaker && e.kind == kind);
            assert!(was_sent, "{speaker:?} never said {kind:?}");
        }
    }
}

tests! {
    the_active_atm_is_killed_and_returns: fail_over(Spec::new(3, 3), Fault::KILL);
    the_active_atm_is_cut_off_from_the_others_and_sees_the_clients:
        fail_over(Spec::new(3, 3), Fault::CUT_PEERS);
}

slow_tests! {
    the_active_atm_is_stopped_and_continued: fail_over(Spec::new(3, 3), Fault::STOP);
    the_active_atm_is_cut_off_from_everybody: fail_over(Spec::new(3, 3), Fault::CUT);
    a_planned_switchover: fail_over(Spec::new(3, 3), Fault::SWITCHOVER);
    on_pnet_the_active_atm_is_stopped_and_continued:
        fail_over(Spec::new(3, 3).lab(|lab| lab.port(PortKind::Pnet)), Fault::STOP);
}
