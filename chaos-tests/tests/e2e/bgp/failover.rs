//! The routes follow the active ATM, and open connections survive the move.

use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{Cluster, SETTLE_MAX};
use chaos_tests::lab::RoutingDaemon::{self, Bird, Frr};
use chaos_tests::nemesis::{Fault, Nemesis, Target};

use super::{Traffic, next_hops, start, wait_for_routes_to_active, wait_until_complete};
use crate::common::{slow_tests, wait_for_status};

/// One more round than there are ATMs, so that a recovered ATM has to announce its routes again
/// (metallb#485).
const ROUNDS: usize = 4;

/// The interval at which the router is polled while timing a route.
const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Injects each of `faults` into the currently active ATM, then heals the fault.
fn connections_survive(daemon: RoutingDaemon, faults: &[Fault]) {
    let Some(cluster) = start(daemon) else { return };
    let traffic = Traffic::start(&cluster);
    let nemesis = Nemesis::new(&cluster);
    for fault in faults {
        let active = wait_until_complete(&cluster);
        let mut undo = thread::scope(|scope| {
            let begun = Instant::now();
            let gone = scope.spawn(|| wait_until_withdrawn(&cluster, &active));
            let injected = nemesis.inject(Target::Host(active.clone()), fault.clone());
            let injecting = begun.elapsed();
            println!(
                "{daemon:?}, {fault:?}: the routes were gone {} ms after the injection began, \
                 which took {} ms",
                (gone.join().unwrap() - begun).as_millis(),
                injecting.as_millis()
            );
            injected.unwrap().1
        });
        let name = cluster.name_of(&active).unwrap();
        let others = cluster.others(&active);
        wait_for_status(&cluster, "another active ATM", &others, |status| {
            status.active.as_ref().is_some_and(|other| *other != name)
        });
        wait_for_routes_to_active(&cluster);
        traffic.wait_until_it_flows();
        undo.run(&nemesis).unwrap();
    }
    wait_until_complete(&cluster);
    traffic.finish();
    // New connections work, too.
    Traffic::start(&cluster).finish();
}

/// Returns the time at which the router's last route to `host` was withdrawn. The backoff of
/// `wait_until` is too coarse for this measurement.
fn wait_until_withdrawn(cluster: &Cluster, host: &str) -> Instant {
    let by = Instant::now() + SETTLE_MAX;
    while next_hops(cluster).concat().iter().any(|hop| hop == host) {
        assert!(Instant::now() < by, "the router keeps a route to {host}");
        thread::sleep(POLL_INTERVAL);
    }
    Instant::now()
}

slow_tests! {
    the_routes_move_when_the_active_atm_is_killed:
        connections_survive(Bird, &[Fault::KILL; ROUNDS]);
    the_routes_move_when_the_active_atm_is_stopped_and_continued:
        connections_survive(Bird, &[Fault::STOP; ROUNDS]);
    the_routes_move_when_the_active_atm_falls_silent:
        connections_survive(Bird, &[Fault::CUT, Fault::CUT, Fault::CRASH, Fault::CRASH]);
}

/// BGP and BFD stay up, so only the lease's expiry can withdraw the routes.
#[test]
#[ignore = "slow: make test-full"]
fn the_routes_move_when_the_active_atm_loses_the_others() {
    connections_survive(Bird, &[Fault::CUT_PEERS, Fault::BLOCK_PEER_PORT]);
}

/// kube-vip#942: after SIGTERM, the router kept the route for minutes.
#[test]
#[ignore = "slow: make test-full"]
fn the_routes_move_at_a_switchover_and_at_a_planned_stop() {
    let faults = [Fault::SWITCHOVER, Fault::TERMINATE];
    connections_survive(Bird, &[faults.clone(), faults].concat());
}

#[test]
#[ignore = "slow: make test-full"]
fn the_routes_move_with_frr_as_well() {
    let faults = [Fault::KILL, Fault::STOP, Fault::CRASH, Fault::SWITCHOVER];
    connections_survive(Frr, &faults);
}
