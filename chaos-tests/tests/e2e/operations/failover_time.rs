//! Measures failover time and the hold time of first packets, with HeartBeatDelay 50 ms and
//! MaxLostHeartbeats 3.
//!
//! Only the medians are asserted; everything else is printed.

use std::time::{Duration, Instant};

use chaos_tests::clock::realtime_ns;
use chaos_tests::cluster::{SETTLE_MAX, fast_configuration, wait_until};
use chaos_tests::nemesis::Fault;
use chaos_tests::observer::{Kind, Observer};

use crate::common::{assert_unbroken, require_lab};
use crate::fixture::{Spec, TestCluster, start};

const KILLS: usize = 10;

/// Maximum median time from kill -9 to the first client packet through the new active ATM.
const FAILOVER_MS_MAX: f64 = 600.0;

/// New connections per second. Old connections only retransmit after 0.2 and 0.6 s, which is too
/// coarse to measure a failover.
const OPENINGS: u32 = 200;

const CONNECTS: usize = 200;

/// Maximum median connect time, which includes the time for which the first packet is held.
const CONNECT_MS_MAX: f64 = 5.0;

const PHASES: [&str; 6] = [
    "detected and elected",
    "BeginEpoch",
    "table",
    "lease-wait",
    "announced",
    "first packet",
];

#[test]
#[ignore = "slow: make test-full"]
fn a_failover_after_kill_takes_at_most_600_ms_at_the_median() {
    require_lab!();
    let cluster = Spec::file(fast_configuration(3, 3).unwrap()).start();
    let lines = cluster.lines(40);
    let churn = cluster.churn(OPENINGS, 1);
    let mut totals = Vec::new();
    let mut phases = PHASES.map(|_| Vec::new());
    for _ in 0..KILLS {
        cluster.wait_for_flow(&lines);
        let observer = Observer::start(cluster.lab()).unwrap();
        let killed = realtime_ns();
        let injected = cluster.fail_over(Fault::KILL);
        cluster.wait_for_flow(&lines);
        let mac = cluster.host(&injected.after).mac();
        let events = observer.stop().events;
        let first = events
            .iter()
            .find(|e| e.source == mac && e.kind == Kind::Tunnelled)
            .unwrap();
        let announced = events
            .iter()
            .find(|e| e.source == mac && e.kind == Kind::GratuitousArp)
            .unwrap();
        let timeline = injected.status.last_failover.unwrap();
        let timestamps = [
            timeline.elected_at_ns,
            timeline.committed_at_ns,
            timeline.table_at_ns,
            timeline.claimed_at_ns,
        ];
        let [leader, begun, table, claimed] = timestamps.map(|at| timeline.unix_ns(at));
        let ends = [leader, begun, table, claimed, announced.at, first.at];
        let mut before = killed;
        for (phase, end) in phases.iter_mut().zip(ends) {
            phase.push(ms(end.saturating_sub(before)));
            before = end;
        }
        totals.push(ms(first.at - killed));
        cluster.heal(&injected);
    }
    drop(churn);
    assert_unbroken(lines);

    println!(
        "failover after kill -9, {KILLS} times, ms: {}",
        spread(&totals)
    );
    for (name, phase) in PHASES.iter().zip(&phases) {
        println!("  {name:<22}{}", spread(phase));
    }
    assert!(percentile(&totals, 50) <= FAILOVER_MS_MAX, "{totals:?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_connect_takes_at_most_5_ms_at_the_median() {
    // With `wrr`, every connection waits for a commit.
    let cluster =
        start!(Spec::file(fast_configuration(3, 3).unwrap()).scheduler(conf::Scheduler::Wrr));
    // Retry until one series is fast. A busy machine slows only some series, whereas a fixed delay
    // in the daemon would slow all of them.
    wait_until("a series of quick connects", 3 * SETTLE_MAX, || {
        let median = median_connect_ms(&cluster);
        (median <= CONNECT_MS_MAX)
            .then_some(())
            .ok_or(format!("{median} ms"))
    })
    .unwrap();
}

fn median_connect_ms(cluster: &TestCluster) -> f64 {
    let connect = cluster.connector().unwrap();
    let connects = std::thread::spawn(move || {
        let mut took = Vec::new();
        for _ in 0..CONNECTS {
            let begun = Instant::now();
            drop(connect().unwrap());
            took.push(begun.elapsed().as_secs_f64() * 1e3);
        }
        took
    });
    let took = connects.join().unwrap();
    println!(
        "connect through three ATMs, {CONNECTS} times, ms: p50 {:.2} p95 {:.2} p99 {:.2}",
        percentile(&took, 50),
        percentile(&took, 95),
        percentile(&took, 99)
    );
    percentile(&took, 50)
}

fn ms(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64() * 1e3
}

/// Returns the given percentile of `values`.
fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)]
}

fn spread(values: &[f64]) -> String {
    format!(
        "min {:.1} median {:.1} max {:.1}",
        percentile(values, 0),
        percentile(values, 50),
        percentile(values, 100)
    )
}
