//! P3: a new active ATM sends for the VIP only after it has applied everything committed before its
//! term and loaded it into the forwarding table.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Kind, Observer, Prober, active_periods};

use crate::common::{slow_tests, tests};
use crate::fixture::{Spec, start};

const CONNECTIONS: usize = 80;

const PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// Tolerance for converting between two clocks: they are read at different moments, and one is
/// slewed.
const CLOCKS_AGREE_NS: u64 = 200_000;

fn barrier_holds_under(fault: Fault) {
    // Avoid extra failovers, because the checks assume exactly two successive active ATMs.
    let cluster = start!(Spec::new(3, 3).patient());
    let observer = Observer::start(cluster.lab()).unwrap();
    let prober = Prober::start(cluster.lab(), cluster.vip(), PROBE_INTERVAL).unwrap();
    let lines = cluster.flowing_lines(CONNECTIONS);
    let (active, _) = cluster.active();
    cluster.wait_for_records(&active, CONNECTIONS);
    // After a crash, an unknown packet is sent to its hashed server instead of being refused.
    let unknown = |host: &str| {
        let counters = ["no-connection", "connection-adopted", "packet-untracked"];
        counters.map(|name| cluster.counter(host, name))
    };
    let atms = cluster.atms();
    let unknown_before: BTreeMap<_, _> = atms.iter().map(|h| (h.clone(), unknown(h))).collect();

    let injected = cluster.fail_over(fault);
    let timeline = cluster.failover_times(&injected.after).unwrap();
    let timestamps = [
        timeline.committed_at_ns,
        timeline.table_at_ns,
        timeline.wait_until_ns,
        timeline.claimed_at_ns,
    ];
    let [begun, table, waited, claimed] = timestamps.map(|at| timeline.unix_ns(at));
    cluster.wait_for_flow(&lines);
    let unknown_after = unknown(&injected.after);
    assert!(lines.snapshot().is_unbroken(), "{:#?}", lines.snapshot());
    drop(prober);
    let observation = observer.stop();

    // Check the order of the failover steps, as reported by the new active ATM.
    assert_eq!(timeline.epoch, injected.status.epoch);
    assert!(
        timeline.elected_at_ns > 0 && timeline.elected_at_ns <= timeline.committed_at_ns,
        "{timeline:?}"
    );
    assert!(
        begun <= table && table <= claimed && waited <= claimed,
        "{timeline:?}"
    );
    assert!(
        timeline.first_arp_at_ns >= timeline.claimed_at_ns,
        "{timeline:?}"
    );

    // Check on the wire that the ATM sent no frame before its lease began.
    let mac = cluster.host(&injected.after).mac();
    let periods = active_periods(&observation.events);
    let period = periods.iter().rfind(|period| period.mac == mac).unwrap();
    assert!(
        period.first + CLOCKS_AGREE_NS >= claimed,
        "{} before {claimed}: {periods:#?}",
        period.first
    );
    assert_eq!(
        period.first_claim,
        Some(period.first),
        "its first frame announces it: {periods:#?}"
    );

    // Check that the new active ATM recognised every existing connection as soon as it began
    // forwarding.
    let flows = |source| -> BTreeSet<_> {
        let events = observation.events.iter();
        let forwarded = events.filter(|e| e.source == source && e.kind == Kind::Tunnelled);
        forwarded.filter_map(|e| e.flow).collect()
    };
    let old = flows(cluster.host(&injected.before).mac());
    assert_eq!(old.len(), CONNECTIONS);
    assert_eq!(flows(mac), old, "all of them, and no other");
    assert_eq!(
        unknown_before.get(&injected.after),
        Some(&unknown_after),
        "packets of unknown connections"
    );
}

tests! {
    the_catch_up_barrier_holds_when_the_active_atm_is_killed: barrier_holds_under(Fault::KILL);
}

slow_tests! {
    the_catch_up_barrier_holds_at_a_planned_switchover: barrier_holds_under(Fault::SWITCHOVER);
    the_catch_up_barrier_holds_when_the_active_atm_is_stopped: barrier_holds_under(Fault::STOP);
    the_catch_up_barrier_holds_when_the_active_atm_is_cut_off_from_the_others:
        barrier_holds_under(Fault::CUT_PEERS);
    the_catch_up_barrier_holds_when_the_active_atm_is_cut_off_from_everybody:
        barrier_holds_under(Fault::CUT);
}
