//! P1: at every instant at most one ATM answers ARP for the VIP or forwards its packets, whatever
//! happens to the active one.

use std::time::Duration;

use chaos_tests::cluster::{Cluster, steady_configuration};
use chaos_tests::lab::{Builder, Lab, PortKind};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Kind, Observer, Prober, active_periods};

use crate::common::{require_lab, slow_tests, wait_for_flow};

/// Interval between ARP requests for the VIP.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);

const CONNECTIONS: usize = 40;

/// Injects `fault` on the active ATM under traffic, heals it, and checks all frames for split
/// brain.
fn single_owner_under(fault: Fault) {
    single_owner_in(Lab::builder(), fault);
}

fn single_owner_in(builder: Builder, fault: Fault) {
    require_lab!();
    let cluster = Cluster::start_with(builder.conf(steady_configuration(3, 3).unwrap())).unwrap();
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let lines = cluster.lines(CONNECTIONS).unwrap();
    let churn = cluster.churn(100, 2).unwrap();
    wait_for_flow(&cluster, &lines);

    let injected = cluster.fail_over(fault).unwrap();
    wait_for_flow(&cluster, &lines);
    cluster.heal(&injected).unwrap();
    wait_for_flow(&cluster, &lines);

    drop(churn);
    drop(prober);
    let observation = observer.stop();
    observation.assert_single_owner();
    let periods = active_periods(&observation.events);

    // The test is only meaningful if both ATMs were active, in this order, and both answered ARP
    // and forwarded packets. An extra failover caused by CPU starvation is acceptable.
    let mac = |host: &str| cluster.lab().host(host).unwrap().mac();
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

#[test]
fn single_owner_when_the_active_atm_is_killed_and_returns() {
    single_owner_under(Fault::KILL);
}

#[test]
fn single_owner_when_the_active_atm_is_stopped_and_continued() {
    single_owner_under(Fault::STOP);
}

#[test]
fn single_owner_when_the_active_atm_is_cut_off_from_the_others_and_sees_the_clients() {
    single_owner_under(Fault::CUT_PEERS);
}

slow_tests! {
    single_owner_when_the_active_atm_is_cut_off_from_everybody: single_owner_under(Fault::CUT);
    single_owner_at_a_planned_switchover: single_owner_under(Fault::SWITCHOVER);
    single_owner_on_pnet_when_the_active_atm_is_stopped_and_continued:
        single_owner_in(Lab::builder().port(PortKind::Pnet), Fault::STOP);
}
